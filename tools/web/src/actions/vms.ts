// What can be done with a VM.

import { figure, parseSize, url } from '../format';
import { images, vms, volumes } from '../state';
import type { Api, Vm } from '../types';
import { type Action, call, flag, isVm } from './action';
import { deletionOf } from './delete-vms';
import { allOf, guarded, same } from './guards';
import { cloneAction, historyActions } from './history';
import { NAME, namesOf, nodeField } from './parts';
import { limitAction } from './volumes';

/** Bytes of a megabit. */
const MBIT = 125_000;
const CAP = { type: 'number', optional: true, half: true } as const;

export const capOf = ({ limit }: Vm) =>
  [
    limit?.cpu_percent && `${figure(limit.cpu_percent)} % of a core`,
    limit?.network && `${figure(limit.network / MBIT)} Mbit/s`,
  ]
    .filter(Boolean)
    .join(' and ');

const power = (name: string, verb: string) => call(['vm', verb, name], 'POST', url`/v1/vms/${name}/${verb}`);
const start = (name: string, node?: string) =>
  call<'OnNode'>(['vm', 'start', name, flag('on', node)], 'POST', url`/v1/vms/${name}/start`, { node });
const SHUTDOWN = 'The guest is asked to shut down, and may take as long as it needs.';
const role = 'operator';

export function vmActions(vm: Vm) {
  const { name, state } = vm;
  const path = url`/v1/vms/${name}`;
  const [runs, isOff] = [state === 'running', state === 'stopped'];
  const limited = volumes.value.find((volume) => volume.limit && vm.volumes.includes(volume.name));
  const { snapshot, backUp } = historyActions({ kind: 'vm', name });
  return guarded(same('vm', [name]), {
    start: {
      label: 'Start',
      title: `Start ${name}`,
      role,
      applies: isOff && !vm.standby,
      isDone: () => isVm(name, 'running'),
      fields: [nodeField()],
      plan: (v) => start(name, v.node || undefined),
    },
    stop: {
      label: 'Shut down',
      title: `Shut down ${name}`,
      role,
      applies: !isOff,
      text: SHUTDOWN,
      isDone: () => isVm(name, 'stopped'),
      background: true,
      plan: () => power(name, 'stop'),
    },
    reboot: {
      label: 'Restart',
      title: `Restart ${name}`,
      role,
      applies: runs,
      text: `${SHUTDOWN} It then starts with its current definition.`,
      background: true,
      plan: () => power(name, 'reboot'),
    },
    pause: {
      label: 'Pause',
      title: `Pause ${name}`,
      role,
      applies: runs,
      text: 'Its CPUs are paused. It keeps its memory.',
      plan: () => power(name, 'pause'),
    },
    resume: {
      label: 'Resume',
      title: `Resume ${name}`,
      role,
      applies: state === 'paused',
      plan: () => power(name, 'resume'),
    },
    move: {
      label: 'Migrate',
      title: `Migrate ${name}`,
      role,
      applies: runs && !vm.moving && !vm.lacks_migration,
      background: true,
      text: `The VM is live-migrated, with a short pause at the end. If the migration fails, it stays on ${vm.node}.`,
      fields: [nodeField(vm.node)],
      plan: (v) =>
        call<'NewMove'>(['vm', 'migrate', name, flag('to', v.node)], 'POST', `${path}/move`, {
          to: v.node || undefined,
        }),
    },
    cancelMove: {
      label: 'End the migration',
      title: `End the migration of ${name}`,
      role,
      applies: !!vm.moving,
      text: `It stays on ${vm.node}.`,
      isDone: () => vms.value.some((one) => one.name === name && !one.moving && one.node === vm.node),
      plan: () => call(['vm', 'migrate', name, '--cancel'], 'DELETE', `${path}/move`),
    },
    snapshot,
    backUp,
    clone: cloneAction({ kind: 'vm', name }),
    rename: {
      label: 'Rename',
      title: `Rename ${name}`,
      role,
      text: `${isOff ? '' : 'It has to be shut down first. '}It keeps its volumes, addresses, schedules and backups.`,
      fields: [{ ...NAME, value: name }],
      next: (v) => url`#/vms/${v.name}`,
      plan: (v) => call<'Renaming'>(['vm', 'rename', name, v.name], 'POST', `${path}/rename`, { to: v.name }),
    },
    limit: { ...limitAction({ kind: 'vm', name }, limited?.limit), applies: vm.volumes.length > 0 },
    cap: {
      label: 'Cap CPU and network',
      title: `Cap the CPU and network of ${name}`,
      role,
      text: 'This applies at once. Each interface gets the rate in each direction. An empty field means no limit.',
      fields: [
        { ...CAP, key: 'percent', label: 'CPU in % of one core', min: 10, value: String(vm.limit?.cpu_percent || '') },
        {
          ...CAP,
          key: 'mbit',
          label: 'Network in Mbit/s',
          min: 2,
          value: String(Math.ceil((vm.limit?.network ?? 0) / MBIT) || ''),
        },
      ],
      plan(v) {
        const [percent, mbit] = [Number(v.percent), Number(v.mbit)];
        // The field shows a rounded rate, which must not replace the exact one.
        const isSame = mbit === Math.ceil((vm.limit?.network ?? 0) / MBIT);
        return call<'VmLimitChange'>(
          ['vm', 'limit', name, '--cpu', `${percent}%`, flag('traffic', !isSame && `${mbit}Mbit`)],
          'POST',
          url`/v1/vms/${name}/limit`,
          { cpu_percent: percent, network: isSame ? undefined : mbit * MBIT },
        );
      },
    },
    kill: {
      label: 'Power off',
      title: `Power off ${name}`,
      role,
      applies: !isOff,
      danger: true,
      text: 'This is like pulling the plug: the guest loses what it has not saved.',
      isDone: () => isVm(name, 'stopped'),
      plan: () => power(name, 'kill'),
    },
    remove: {
      ...deletionOf([vm]),
      title: `Delete ${name}`,
      applies: !vm.standby,
      confirm: name,
      text: `${isOff ? '' : 'It has to be shut down first. '}This cannot be undone. Its backups stay.`,
      problem: () =>
        vm.protected ? 'It is protected. Turn that off in its definition first.' : !isOff && 'Shut it down first.',
      next: () => '#/vms',
    },
  });
}

export const insertAction = ({ name }: Vm): Action => ({
  label: 'Insert ISO',
  title: `Insert an ISO into ${name}`,
  role,
  ...allOf(
    same('vm', [name]),
    same('volume', (v) => [v.image]),
  ),
  text: 'Any number of VMs can have the same image. To boot it, set “Boots first” in the definition, and restart the VM.',
  fields: [
    { key: 'image', label: 'Image', choices: namesOf(images.value), hint: 'Create others under Images.' },
    { key: 'add', label: 'Use another drive, and eject nothing', type: 'check' },
  ],
  plan: (v) =>
    call<'Insertion'>(
      ['vm', 'insert', name, v.image || 'IMAGE', !!v.add && '--add'],
      'POST',
      url`/v1/vms/${name}/insert`,
      { image: v.image, add: !!v.add },
    ),
});

export const addVolumeAction = ({ name, volumes: present }: Vm): Action => ({
  label: 'Add volume',
  title: `Add a volume to ${name}`,
  role,
  ...allOf(
    same('vm', [name]),
    same('volume', (v) => [v.volume]),
  ),
  text: 'It is hot-plugged if the VM is running.',
  inOrder: true,
  fields: [
    {
      key: 'volume',
      label: 'Volume',
      optional: true,
      choices: [['', 'A new one'], ...namesOf(volumes.value.filter((volume) => !volume.vm))],
    },
    { ...NAME, value: `${name}-disk${present.length + 1}`, half: true, when: (v) => !v.volume },
    { key: 'size', label: 'Size', type: 'size', value: '10G', half: true, when: (v) => !v.volume },
    { key: 'readonly', label: 'Read-only', type: 'check', when: (v) => v.volume },
  ],
  plan(v) {
    const volume = v.volume || v.name;
    const create = call<'NewVolume'>(['volume', 'create', volume, '--size', v.size], 'POST', '/v1/volumes', {
      name: volume,
      size: parseSize(v.size),
    });
    const add = call<'VmVolume'>(
      ['vm', 'add-volume', name, volume, !!v.readonly && '--read-only'],
      'POST',
      url`/v1/vms/${name}/volumes`,
      { volume, readonly: !!v.readonly },
    );
    return v.volume ? add : [create, add];
  },
});

export const removeVolumeAction = ({ name }: Vm, volume: string, isCdrom: boolean): Action => ({
  label: isCdrom ? 'Eject' : 'Remove from VM',
  title: `${isCdrom ? 'Eject' : 'Remove'} ${volume} from ${name}`,
  role,
  ...allOf(same('vm', [name]), same('volume', [volume])),
  text: isCdrom ? 'The ISO stays in the cluster.' : 'The volume and its data stay in the cluster.',
  plan: () =>
    call<'VolumeOff'>(['vm', 'remove-volume', name, volume], 'POST', url`/v1/vms/${name}/volumes/remove`, { volume }),
});

export const defineAction = ({ name }: Vm, definition: string, replaces: unknown): Action => ({
  label: 'Save',
  title: `Change the definition of ${name}`,
  role,
  ...same('vm', [name]),
  plan: () =>
    call<'VmDefinition'>(['vm', 'edit', name], 'PUT', url`/v1/vms/${name}`, {
      definition,
      replaces: replaces as Api['VmDefinition']['replaces'],
    }),
});
