// Deletes one VM or several, with exactly the volumes that the user ticks.

import { get } from '../api/client';
import { bytes, count, url, words } from '../format';
import { vms as presentVms, volumesByName } from '../state';
import type { Api, Vm, Volume } from '../types';
import { type Action, call, type Field, job, type Step, type Values } from './action';
import { allOf, changedText, type Guard, same } from './guards';
import { namesOf } from './parts';

/** The volumes that can go with a VM. Images never do, and the cluster itself deletes the clones of inserted ones. */
const volumesOf = (vm: Vm, all: Map<string, Volume>) =>
  vm.volumes.flatMap((name) => all.get(name) ?? []).filter(({ past }) => !past?.image && !past?.temporary);

/** The cluster does not record for which VM a volume was made. These are the names that it gives to a VM's own. */
const isNamedAfter = (vm: Vm, { name }: Volume) =>
  name.startsWith(vm.name) && /^([.-]disk\d+|\.uefi|\.tpm)?$/.test(name.slice(vm.name.length));

function volumesField(vms: Vm[], known: Map<string, Volume>): Field[] {
  const all = vms.flatMap((vm) => volumesOf(vm, known).map((volume) => ({ vm, volume })));
  if (!all.length) return [];
  const own = all.filter(({ vm, volume }) => isNamedAfter(vm, volume));
  const others = all.filter(({ vm, volume }) => !isNamedAfter(vm, volume));
  const describe = ({ vm, volume }: (typeof all)[number]) =>
    [
      bytes(volume.size),
      volume.past?.snapshots && count(volume.past.snapshots, 'snapshot'),
      isNamedAfter(vm, volume) ? vms.length > 1 && `of ${vm.name}` : `attached to ${vm.name}`,
    ]
      .filter(Boolean)
      .join(', ');
  return [
    {
      key: 'volumes',
      label: 'Volumes to delete too',
      type: 'checks',
      value: '',
      // Those that most likely hold data of their own come first, where they are seen without scrolling.
      choices: [...others, ...own].map((one) => [one.volume.name, `${one.volume.name}\n${describe(one)}`]),
      shortcut:
        own.length > 1
          ? {
              label: `The ${own.length} volumes that are named after their VM`,
              keys: own.map(({ volume }) => volume.name),
            }
          : undefined,
    },
  ];
}

/** A node deletes all volumes that a VM has at that moment, so these must still be the ones that the dialog shows. */
function sameVolumes(vms: Vm[], known: Map<string, Volume>): Guard {
  const marksOf = (vm: Vm, volumes: Map<string, Volume>) =>
    String(volumesOf(vm, volumes).map(({ name, number }) => `${name}/${number}`));
  function objection(present: Vm[], volumes: Map<string, Volume>) {
    const marks = new Map(present.map((vm) => [vm.name, marksOf(vm, volumes)]));
    const changed = vms.find((vm) => marks.get(vm.name) !== marksOf(vm, known));
    return !!changed && changedText(`The VM ${changed.name}`);
  }
  return {
    outdated: () => objection(presentVms.value, volumesByName.value),
    // The live state can be seconds old.
    async recheck() {
      const status = await get<Api['ClusterStatus']>('/v1/status');
      return objection(status.vms, new Map(status.volumes.map((volume) => [volume.name, volume])));
    },
  };
}

function deleteWhole(vms: Vm[], volumes: boolean): Step[] {
  const commandOf = (name: string) => ['vm', 'delete', name, volumes && ['--volumes', '--snapshots']];
  const names = namesOf(vms);
  if (names.length > 1)
    return [
      { commands: names.map(commandOf), work: { 'each-vm': { vms: names, verb: 'delete', volumes } }, files: [] },
    ];
  return names.map((name) => job(commandOf(name), { 'delete-vm': { name, volumes, snapshots: volumes } }));
}

/** A node deletes a VM with all its volumes or with none. Where only some are ticked, they follow one by one. */
function planOf(vms: Vm[], known: Map<string, Volume>, values: Values): Step[] {
  const ticked = new Set(words(values.volumes ?? ''));
  const isTicked = (volume: Volume) => ticked.has(volume.name);
  const goesWhole = (vm: Vm) => volumesOf(vm, known).some(isTicked) && volumesOf(vm, known).every(isTicked);
  const others = vms.filter((vm) => !goesWhole(vm));
  return [
    ...deleteWhole(vms.filter(goesWhole), true),
    ...deleteWhole(others, false),
    ...others
      .flatMap((vm) => volumesOf(vm, known).filter(isTicked))
      .map(({ name }) =>
        call(['volume', 'delete', name, '--snapshots'], 'DELETE', url`/v1/volumes/${name}/with-snapshots`),
      ),
  ];
}

/** What the deletion of one VM and that of a selection have in common. */
export function deletionOf(vms: Vm[]): Omit<Action, 'title'> {
  const known = volumesByName.value;
  const total = vms.flatMap((vm) => volumesOf(vm, known)).length;
  return {
    label: 'Delete',
    role: 'operator',
    ...allOf(same('vm', namesOf(vms)), sameVolumes(vms, known)),
    fields: volumesField(vms, known),
    inOrder: true,
    note(values) {
      const ticked = words(values.volumes ?? '').length;
      return [
        ticked > 0 && `This deletes ${count(ticked, 'volume')} with all snapshots.`,
        ticked < total && `${count(total - ticked, 'volume stays', 'volumes stay')} in the cluster.`,
        planOf(vms, known, values).length > 1 && 'Keep this page open until it is done.',
      ]
        .filter(Boolean)
        .join(' ');
    },
    plan: (values) => planOf(vms, known, values),
  };
}
