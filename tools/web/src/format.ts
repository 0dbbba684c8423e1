// Numbers, sizes and times as people read them.

import type { Api } from './types';

const numbers = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
const dates = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'short' });
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
export const MIB = 2 ** 20;
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;

export const figure = (value: number) => numbers.format(value >= 100 ? Math.round(value) : value);
export const count = (n: number, one: string, many = `${one}s`) => `${figure(n)} ${n === 1 ? one : many}`;
export const sum = <T>(all: T[], of: (one: T) => number | null | undefined) =>
  all.reduce((total, one) => total + (of(one) ?? 0), 0);
export const capital = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);
export const words = (text: string) => text.split(/[\s,]+/).filter(Boolean);
export const now = () => Math.floor(Date.now() / 1000);
export const date = (seconds: number) => dates.format(seconds * 1000);
/** For columns: with the time within half a year, and with the year otherwise. */
export const shortDate = (seconds: number) =>
  date(seconds).replace(Math.abs(now() - seconds) < 182 * 86400 ? / \d{4}/ : /(?<=\d{4}).*/, '');
export const rate = (value: number) => `${bytes(value)}/s`;
export const cores = (thousandths: number) =>
  `${Number((thousandths / 1000).toFixed(2))} cores`.replace(/^1 cores/, '1 core');
export const latency = (us: number) => (us < 1000 ? `${figure(us)} µs` : `${figure(us / 1000)} ms`);
export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

export function bytes(value: number) {
  const unit = Math.min(UNITS.length - 1, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${figure(value / 1024 ** unit)} ${UNITS[unit]}`;
}

/** The bytes of a size as the command line writes it, such as `20G`. */
export function parseSize(text: string | number) {
  const [, digits, unit] = /^(\d*)\s*([KMGT]?)/.exec(String(text).toUpperCase()) ?? [];
  return Number(digits) * 1024 ** (unit ? 'KMGT'.indexOf(unit) + 1 : 0);
}

/** The reverse, rounded up to whole MiB. */
export const sizeText = (value: number) => (value % 2 ** 30 ? `${Math.ceil(value / MIB)}M` : `${value / 2 ** 30}G`);

export function duration(seconds: number) {
  if (seconds < 60) return count(Math.round(seconds), 'second');
  if (seconds < 3570) return count(Math.round(seconds / 60), 'minute');
  return seconds < 172800 ? count(Math.round(seconds / 3600), 'hour') : count(Math.round(seconds / 86400), 'day');
}

export const ago = (time: number) => (now() - time < 60 ? 'just now' : `${duration(now() - time)} ago`);

/** The first names of a list, and how many follow. */
export const some = (names: string[], most = 3) =>
  names.slice(0, most).join(', ') + (names.length > most ? ` and ${figure(names.length - most)} more` : '');

/** A test whether a text has all words of a filter. */
export function matcher(filter: string) {
  const wanted = words(filter.toLowerCase());
  return (text: string) => wanted.every((word) => text.toLowerCase().includes(word));
}

export const hex = (data: Uint8Array) => Array.from(data, (byte) => byte.toString(16).padStart(2, '0')).join('');
export const randomId = () => hex(crypto.getRandomValues(new Uint8Array(10)));

/** A template whose values are escaped for a URL. */
export const url = (parts: TemplateStringsArray, ...values: (string | number)[]) =>
  String.raw(parts, ...values.map(encodeURIComponent));

export const KEPT = ['last', 'hourly', 'daily', 'weekly', 'monthly'] as const;
export const scheduleText = (keep: Api['Retention']) =>
  KEPT.filter((kind) => keep[kind])
    .map((kind) => `${keep[kind]} ${kind === 'last' ? 'newest' : kind}`)
    .join(', ');

/** When a schedule of backups runs. */
export function timingText({ keep, when }: { keep: Api['Retention']; when?: Api['Timing'] }) {
  if (when?.at) return `at ${when.at} ${when.zone ?? 'UTC'}`;
  if (when?.every)
    return `every ${when.every % 3600 ? `${Math.round(when.every / 60)} min` : `${when.every / 3600} h`}`;
  return KEPT.slice(1).find((period) => keep[period]) ?? '';
}
