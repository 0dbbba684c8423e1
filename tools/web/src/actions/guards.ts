// Requests name their objects, and a name can pass to a new object while a dialog is open. A guard keeps the dialog
// from acting on that one.

import { computed } from '@preact/signals';
import { get } from '../api/client';
import { some } from '../format';
import { networks, nodes, vmIdentities, volumesByName } from '../state';
import type { Subject } from '../types';
import type { Action, Values } from './action';

export type Guard = Pick<Action, 'outdated' | 'recheck'>;

const AGAIN = 'Close this dialog, and choose again.';
export const changedText = (what: string) => `${what} has changed since you chose it. ${AGAIN}`;
const goneText = (what: string) => `${what} was deleted, renamed or replaced since you chose it. ${AGAIN}`;

const idsOf = (all: { name: string; id: number }[]) => new Map(all.map((one) => [one.name, one.id]));
const nodeIds = computed(() => idsOf(nodes.value));
const networkIds = computed(() => idsOf(networks.value));

/** Each returns a function that gives the identity which a name has now, even if it is called later. */
const KINDS = {
  vm() {
    const all = vmIdentities.value;
    return (name: string) => all.get(name)?.serial;
  },
  volume() {
    const all = volumesByName.value;
    return (name: string) => all.has(name) && all.get(name)?.number;
  },
  node() {
    const all = nodeIds.value;
    return (name: string) => all.get(name);
  },
  network() {
    const all = networkIds.value;
    return (name: string) => all.get(name);
  },
};

/** For objects that the live state has. The names may depend on what is chosen in the form. */
export function same(kind: keyof typeof KINDS, names: string[] | ((values: Values) => string[])): Guard {
  const before = KINDS[kind]();
  return {
    outdated(values) {
      const present = KINDS[kind]();
      const gone = (Array.isArray(names) ? names : names(values)).filter((name) => before(name) !== present(name));
      const noun = kind === 'vm' ? 'VM' : kind;
      if (gone.length > 1) return `The ${noun}s ${some(gone)} were deleted, renamed or replaced. ${AGAIN}`;
      return gone.length > 0 && goneText(`The ${noun} ${gone[0]}`);
    },
  };
}

export const sameSubject = ({ kind, name }: Subject) => same(kind, [name]);

/** For objects that the live state lacks: their list is read again before anything is sent. */
export const stillListed = <List>(what: string, path: string, hasIt: (list: List) => boolean): Guard => ({
  recheck: async () => !hasIt(await get<List>(path)) && goneText(what),
});

/** A guard that objects if one of these does. */
export const allOf = (...guards: Guard[]): Guard => ({
  outdated: (values) => guards.map((guard) => guard.outdated?.(values)).find(Boolean) ?? false,
  async recheck(values) {
    const objections = await Promise.all(guards.map((guard) => guard.recheck?.(values)));
    return objections.find(Boolean) ?? false;
  },
});

/** A table of actions that all have this guard, besides their own. */
export function guarded<K extends string>(guard: Guard, actions: Record<K, Action>) {
  const entries = Object.entries<Action>(actions).map(([key, action]) => [key, { ...action, ...allOf(guard, action) }]);
  return Object.fromEntries(entries) as Record<K, Action>;
}
