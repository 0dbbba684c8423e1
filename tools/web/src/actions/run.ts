// Carries out the steps of an action. A change is sent once: only the state of a task is asked for again.

import { get, hasStatus, request, revision, sleep } from '../api/client';
import { sendFiles } from '../api/uploads';
import { capital, messageOf, randomId, url } from '../format';
import { isOpen } from '../state';
import type { Task } from '../types';
import { toast } from '../ui/toasts';
import type { Step } from './action';

export class Cancelled extends Error {}

async function awaitTask(id: string) {
  for (;;) {
    const task = await get<Task>(url`/v1/tasks/${id}`, { seconds: 15 }).catch((error) => {
      if (hasStatus(error, 401, 403, 404)) throw error;
    });
    if (task?.state === 'done') {
      if (task.kind === 'restore' && task.notes.length) toast('warn', task.notes.map(capital).join('\n'));
      return task.result;
    }
    if (task?.state === 'cancelled') throw new Cancelled('The task was cancelled.');
    if (task && !isOpen(task)) throw new Error(task.error ?? 'The task has failed.');
    await sleep(700);
  }
}

async function runStep(step: Step, onTask?: (id: string) => void) {
  if ('path' in step) return request(step.method, step.path, step.body);
  const id = randomId();
  await request('PUT', url`/v1/tasks/${id}`, step.work);
  onTask?.(id);
  if (step.files.length) await sendFiles(id, step.files);
  return awaitTask(id);
}

/** For independent steps. Browsers open six connections to a node, and following it needs two. */
const AT_ONCE = 3;

export async function runSteps(plan: Step | Step[], inOrder: boolean, onTask: (id: string) => void): Promise<unknown> {
  const steps = [plan].flat();
  try {
    if (inOrder || steps.length === 1) {
      let answer: unknown;
      for (const step of steps) answer = await runStep(step, onTask);
      return answer;
    }
    const errors: string[] = [];
    const queue = steps.values();
    await Promise.all(
      Array.from({ length: AT_ONCE }, async () => {
        for (const step of queue) await runStep(step).catch((error) => errors.push(messageOf(error)));
      }),
    );
    if (errors.length)
      throw new Error([`${errors.length} of ${steps.length} have failed.`, ...errors.slice(0, 5)].join('\n'));
  } finally {
    revision.value++;
  }
}
