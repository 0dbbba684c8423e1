// What the page knows about the cluster. A list changes its identity only when one of its members has changed.

import { batch, computed, signal } from '@preact/signals';
import { bytes, compareNames } from './format';
import { identify, type VmIdentity } from './identity';
import type { Api, Disk, Role, Task, Vm, Volume } from './types';

export const me = signal<Api['UserSummary'] | undefined>(undefined);
export const live = signal<Api['Live'] | undefined>(undefined);
/** Whether the data may no longer be true. */
export const isOld = signal(false);
export const vms = signal<Vm[]>([]);
export const allVolumes = signal<Volume[]>([]);
export const vmIdentities = signal(new Map<string, VmIdentity>());
/** The newest first. */
export const tasks = signal<Task[]>([]);
export const backupSettings = signal<Api['BackupSettings'] | undefined>(undefined);
/** Bytes a second that healing writes, by the identity of the disk. */
export const healRates = signal(new Map<string, number>());

export const hasData = computed(() => !!live.value);
export const volumesByName = computed(() => new Map(allVolumes.value.map((volume) => [volume.name, volume])));
export const nodes = computed(() => (live.value?.status.nodes ?? []).toSorted((a, b) => compareNames(a.name, b.name)));
export const disks = computed(() => live.value?.status.disks ?? []);
export const networks = computed(() => live.value?.status.networks ?? []);
export const shutdown = computed(() => live.value?.status.shutdown);
export const standbys = computed(() => live.value?.status.standbys ?? []);
export const unprotected = computed(() => live.value?.status.unprotected ?? []);
export const conditions = computed(() => live.value?.conditions ?? []);
/** The conditions that need a person, without their effects. */
export const problems = computed(() => conditions.value.filter((one) => one.severity !== 'notice' && !one.parent));
export const lastEvent = computed(() => live.value?.last_event);
export const repositories = computed(() => backupSettings.value?.repositories ?? []);
export const isOpen = (task: Task) => ['uploading', 'waiting', 'running'].includes(task.state);
export const openTasks = computed(() => tasks.value.filter(isOpen));

/** Without what is unfinished, temporary, or only kept for clones. */
const finished = computed(() => {
  const unfinished = new Set(openTasks.value.flatMap((task) => [...task.volumes, `task-${task.id}`]));
  return allVolumes.value.filter(
    ({ name, past }) => !unfinished.has(name) && !past?.temporary && !/^#|\.read-[0-9a-f]{16}$/.test(name),
  );
});
export const volumes = computed(() => finished.value.filter((volume) => !volume.past?.image));
export const images = computed(() => finished.value.filter((volume) => volume.past?.image));
export const servers = computed(() =>
  nodes.value.filter((node) => node.alive && !node.witness && !node.draining && !node.maintenance),
);

export const ROLES: Role[] = ['viewer', 'operator', 'admin'];
export const may = (role: Role) => !!me.value && ROLES.indexOf(me.value.role) >= ROLES.indexOf(role);
export const loadOf = (subject: string): Api['Load'] | undefined => live.value?.loads[subject];
export const usedOf = (disk: Disk) => disk.capacity - (disk.free ?? disk.capacity);
/** The cluster does not know it, or no longer, but its node lists it. */
export const isLeftOver = (disk: Disk) => disk.state === 'failed' && !disk.capacity && !disk.replicas;
export const diskName = (disk: Disk) => disk.name?.split('/').pop() || `${bytes(disk.capacity)} disk`;

function merge<T>(
  old: T[],
  changed: T[],
  update: Api['Live'],
  kind: string,
  key: (one: T) => string,
  order: (a: T, b: T) => number,
) {
  if (update.whole) return changed.sort(order);
  const gone = update.gone.filter((name) => name.startsWith(kind));
  if (!changed.length && !gone.length) return old;
  const all = new Map<string, T>();
  for (const one of old.concat(changed)) all.set(key(one), one);
  const hasNew = all.size > old.length;
  for (const name of gone) all.delete(name.slice(kind.length));
  return hasNew ? [...all.values()].sort(order) : [...all.values()];
}

function measureHealing(before: Api['Live'], after: Api['Live']) {
  const installs = new Map(before.status.disks.map((disk) => [disk.uuid, disk.counters?.installs]));
  const seconds = (after.time_ms - before.time_ms) / 1000;
  healRates.value = new Map(
    after.status.disks.map(({ uuid, counters }) => {
      const total = counters?.installs ?? 0;
      return [uuid, (Math.max(0, total - (installs.get(uuid) ?? total)) * 65536) / seconds];
    }),
  );
}

export function applyUpdate(update: Api['Live']) {
  const nameOf = (one: { name: string }) => one.name;
  const byName = (a: { name: string }, b: { name: string }) => compareNames(a.name, b.name);
  batch(() => {
    if (live.value && update.time_ms > live.value.time_ms) measureHealing(live.value, update);
    const [oldVms, oldVolumes] = [vms.value, allVolumes.value];
    vms.value = merge<Vm>(vms.value, update.vms, update, 'vm/', nameOf, byName);
    allVolumes.value = merge<Volume>(allVolumes.value, update.volumes, update, 'volume/', nameOf, byName);
    if (vms.value !== oldVms || allVolumes.value !== oldVolumes)
      vmIdentities.value = identify(vmIdentities.value, vms.value, volumesByName.value);
    tasks.value = merge(
      tasks.value,
      update.tasks,
      update,
      'task/',
      (task) => task.id,
      (a, b) => b.number - a.number,
    );
    live.value = update;
    isOld.value = update.age_ms > 20_000;
  });
}
