// An action is a form whose values make both the requests and the commands that do the same.

import type { ComponentChildren } from 'preact';
import type { Picked } from '../api/uploads';
import { parseSize } from '../format';
import { may, vms } from '../state';
import type { Api, Role } from '../types';

/**
 * A checkbox is `on` or empty, `checks` are the ticked keys with spaces between them, and a size is as on the command
 * line. Fields that are not shown are empty.
 */
export type Values = Record<string, string>;
export type Files = Record<string, Picked | undefined>;
export type Choice = string | [value: string, label: string];

export interface Field {
  key: string;
  label: string;
  /** A `file` is uploaded in pieces. The value of an `attachment`, which is small, is its content as Base64. */
  type?:
    | 'attachment'
    | 'name'
    | 'number'
    | 'size'
    | 'password'
    | 'url'
    | 'email'
    | 'lines'
    | 'check'
    | 'checks'
    | 'file'
    | 'cards';
  /** The default. It may depend on the fields before it. */
  value?: string | ((values: Values) => string);
  choices?: Choice[];
  /** For `checks`: one more checkbox, which ticks several choices. */
  shortcut?: { label: string; keys: string[] };
  hint?: string;
  placeholder?: string;
  optional?: boolean;
  min?: number;
  max?: number;
  /** It shares its row with another. */
  half?: boolean;
  /** It is folded away at first. */
  more?: boolean;
  /** A heading above it. */
  section?: string;
  when?: (values: Values) => unknown;
}

export type Word = string | number | false | null | undefined | Word[];

export type Step = { commands: Word[][] } & (
  | { method: string; path: string; body?: unknown }
  | { work: Api['Work']; files: File[] }
);

export interface Action {
  /** On buttons and in menus. */
  label: string;
  title: string;
  role: Role;
  /** False if it makes no sense at present. */
  applies?: boolean;
  text?: ComponentChildren;
  /** Lists that name each object of a selection. */
  lists?: { label: string; names: string[] }[];
  fields?: Field[];
  /** What to know about these values. */
  note?: (values: Values) => ComponentChildren;
  /** Why these values cannot be sent. */
  problem?: (values: Values) => string | false;
  /** Why the live state no longer has what the user chose. The form then sends nothing. */
  outdated?: (values: Values) => string | false;
  /** The same, but it asks the node just before the first request. */
  recheck?: (values: Values) => Promise<string | false>;
  danger?: boolean;
  /** What has to be typed, because data is destroyed. */
  confirm?: string;
  /** The dialog does not wait for the end. */
  background?: boolean;
  /** For work that goes on after the last answer: whether the live state shows its end. It must not hold before the work. */
  isDone?: (values: Values) => boolean;
  /** Each step needs the one before it. */
  inOrder?: boolean;
  plan: (values: Values, files: Files) => Step | Step[];
  /** Is told which file is picked. */
  onPick?: (picked?: Picked) => void;
  /** The view that it opens in place of a form. */
  opens?: string;
  /** The view to open afterwards. */
  next?: (values: Values) => string;
  /** Takes the last answer. What it returns replaces the form. */
  result?: (answer: never) => ComponentChildren;
  /** Takes the last answer. The form of the action that it returns replaces this one. */
  followUp?: (answer: never) => Action;
}

/** For `isDone`: the live state does not show the end. */
export const UNSEEN = () => false;
export const isVm = (name: string, state: string) => vms.value.some((vm) => vm.name === name && vm.state === state);

export const table = <K extends string>(actions: Record<K, Action>) => actions;
export const isOffered = (action: Action) => may(action.role) && action.applies !== false;

/** A request. Its body needs the name of its schema, so that it is checked. */
export const call = <K extends keyof Api = never>(
  command: Word[],
  method: string,
  path: string,
  body?: NoInfer<Api[K]>,
): Step => ({ commands: [command], method, path, body });
export const job = (command: Word[], work: Api['Work'], files: (Picked | undefined)[] = []): Step => ({
  commands: [command],
  work,
  files: files.flatMap((picked) => picked?.file ?? []),
});
export const flag = (name: string, value: string | number | false | undefined): Word =>
  value ? [`--${name}`, value] : [];
export const numberOf = (text: string) => (text ? Number(text) : undefined);
export const sizeOf = (text: string) => (text ? parseSize(text) : undefined);

function quoted(word: Word): string[] {
  if (Array.isArray(word)) return word.flatMap(quoted);
  if (typeof word !== 'string' && typeof word !== 'number') return [];
  return [/^[\w@%+=:,./-]+$/.test(String(word)) ? String(word) : `'${String(word).replaceAll("'", "'\\''")}'`];
}

/** The commands for a shell, one a line. */
export const commandsOf = (steps: Step | Step[]) =>
  [steps]
    .flat()
    .flatMap((step) => step.commands)
    .filter((command) => command.length)
    .map((command) => ['unibody', ...quoted(command)].join(' '))
    .join('\n');

export const pairOf = (choice: Choice) => (typeof choice === 'string' ? [choice, choice] : choice);
export const isShown = (field: Field, values: Values) => !field.when || !!field.when(values);

/** What was typed, or else each field's default. A field may depend on those before it. */
export function valuesOf(fields: Field[], typed: Values) {
  const values: Values = {};
  for (const field of fields)
    values[field.key] = isShown(field, values)
      ? (typed[field.key] ??
        (typeof field.value === 'function' ? field.value(values) : field.value) ??
        pairOf(field.choices?.[0] ?? '')[0])
      : '';
  return values;
}
