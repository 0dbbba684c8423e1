// Requests to the node that the page uses at present. Nothing is repeated here.

import { signal } from '@preact/signals';
import { useEffect, useState } from 'preact/hooks';
import { messageOf } from '../format';

/** The origin of that node. It is empty while it is the page's own. */
export const base = signal('');
export const token = signal('');
/** Grows after each change that this page has made, so that views load their data again. */
export const revision = signal(0);

export class ApiError extends Error {
  /** `status` is zero if no answer came. */
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message);
  }
}

export const hasStatus = (error: unknown, ...all: number[]) => error instanceof ApiError && all.includes(error.status);
export const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

const UNKNOWN =
  'The node did not answer, so it is not known whether this was done. Look at Activity before you try again.';

interface Options {
  origin?: string;
  seconds?: number;
  anonymous?: boolean;
  /** The token to send in place of the present one. */
  session?: string;
}

export async function request<T>(method: string, path: string, body?: unknown, options: Options = {}): Promise<T> {
  const isRaw = body instanceof Blob;
  const headers: Record<string, string> = options.anonymous
    ? {}
    : { authorization: `Bearer ${options.session ?? token.peek()}` };
  if (body !== undefined) headers['content-type'] = isRaw ? 'application/octet-stream' : 'application/json';
  let answer: Response;
  let text: string;
  try {
    answer = await fetch((options.origin ?? base.peek()) + path, {
      method,
      headers,
      body: isRaw ? body : JSON.stringify(body),
      signal: AbortSignal.timeout((options.seconds ?? 180) * 1000),
    });
    text = await answer.text();
  } catch {
    throw new ApiError(method === 'GET' || options.anonymous ? 'The node does not answer.' : UNKNOWN, 0);
  }
  const value = text && answer.headers.get('content-type')?.includes('json') ? JSON.parse(text) : undefined;
  if (!answer.ok)
    throw new ApiError(value?.error ?? (text || `The node answered with ${answer.status}.`), answer.status);
  return value;
}

export const get = <T>(path: string, options?: Options) => request<T>('GET', path, undefined, options);

/** Gets a file of any size, without a time limit. A transfer that breaks is an error. */
export async function getFile(path: string, signal: AbortSignal) {
  const answer = await fetch(base.peek() + path, { signal, headers: { authorization: `Bearer ${token.peek()}` } });
  if (!answer.ok) throw new ApiError((await answer.json()).error, answer.status);
  return answer.blob();
}

export function openSocket(path: string) {
  const socket = new WebSocket((base.peek() || location.origin).replace(/^http/, 'ws') + path, [
    'unibody',
    token.peek(),
  ]);
  socket.binaryType = 'arraybuffer';
  return socket;
}

/** Loads a path, and again after each change by this page, when `key` changes, and every so many seconds. */
export function useGet<T>(path: string | undefined, seconds = 30, key?: unknown): { data?: T; error?: string } {
  const [result, setResult] = useState<{ path?: string; data?: T; error?: string }>({});
  useEffect(() => {
    let isWanted = true;
    (async () => {
      while (isWanted && path) {
        try {
          const data = await get<T>(path);
          if (isWanted) setResult({ path, data });
          await sleep(seconds * 1000);
        } catch (error) {
          if (isWanted)
            setResult((old) => ({ path, data: old.path === path ? old.data : undefined, error: messageOf(error) }));
          await sleep(3000);
        }
        while (isWanted && document.hidden) await sleep(500);
      }
    })();
    return () => {
      isWanted = false;
    };
  }, [path, seconds, key, revision.value, base.value]);
  return result.path === path ? result : {};
}
