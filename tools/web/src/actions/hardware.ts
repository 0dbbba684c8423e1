// What can be done with nodes, disks and networks.

import { bytes, sizeText, url, words } from '../format';
import { diskName, disks, isLeftOver, vms } from '../state';
import type { Api, Disk, Host } from '../types';
import {
  type Action,
  type Choice,
  call,
  type Field,
  flag,
  job,
  numberOf,
  sizeOf,
  table,
  UNSEEN,
  type Values,
} from './action';
import { guarded, same } from './guards';
import { NAME } from './parts';

const role = 'admin';

export function nodeActions(node: Host) {
  const { name } = node;
  const path = url`/v1/nodes/${name}`;
  const fields: Field[] = [
    {
      key: 'live',
      label: 'Never shut a VM down',
      type: 'check',
      value: 'on',
      hint: 'VMs that cannot be live-migrated then stay here.',
    },
  ];
  const force: Field = {
    key: 'force',
    label: 'Even if the cluster needs this node',
    type: 'check',
    more: true,
    hint: 'While it is off, the majority or the only copy of some data may then be missing.',
  };
  const isVacated = () => vms.value.every((vm) => vm.node !== name || vm.state === 'stopped');
  const vacate = (verb: string, on: boolean) => (v: Values) =>
    call<'Maintenance'>(
      ['node', verb, name, !on && '--off', !!v.live && '--live-only', !!v.force && '--force'],
      'POST',
      `${path}/${verb}`,
      { on, live_only: !!v.live, force: !!v.force || undefined },
    );
  return guarded(same('node', [name]), {
    maintain: {
      label: 'Begin maintenance',
      title: `Begin the maintenance of ${name}`,
      role,
      applies: !node.maintenance && node.alive,
      text: 'Its VMs migrate to other nodes, and its data stays. It can then be rebooted.',
      isDone: isVacated,
      fields: [...fields, force],
      plan: vacate('maintenance', true),
    },
    endMaintenance: {
      label: 'End maintenance',
      title: `End the maintenance of ${name}`,
      role,
      applies: !!node.maintenance,
      text: 'It takes VMs again.',
      plan: vacate('maintenance', false),
    },
    drain: {
      label: 'Drain',
      title: `Drain ${name}`,
      role,
      applies: !node.draining,
      text: 'Its data moves and its VMs migrate to other nodes, so that it can be removed.',
      isDone: () => isVacated() && disks.value.every((disk) => disk.node !== name || !disk.replicas),
      fields,
      plan: vacate('drain', true),
    },
    endDrain: {
      label: 'Stop draining',
      title: `Stop draining ${name}`,
      role,
      applies: node.draining,
      plan: vacate('drain', false),
    },
    memory: {
      label: 'Set memory',
      title: `Set the memory for VMs on ${name}`,
      role,
      applies: !node.witness,
      fields: [
        {
          key: 'size',
          label: 'Memory',
          type: 'size',
          optional: true,
          value: sizeText(node.memory),
          hint: 'If empty, the value in the node’s configuration applies.',
        },
      ],
      plan: (v) =>
        call<'NodeMemory'>(['node', 'set', name, '--memory', v.size || 'default'], 'POST', `${path}/memory`, {
          memory: sizeOf(v.size) ?? null,
        }),
    },
    failOver: {
      label: 'Fail over',
      title: `Start the VMs of ${name} elsewhere`,
      role,
      applies: !node.alive,
      confirm: name,
      text: 'First make sure that the machine is switched off. Otherwise its guests would run twice on the network.',
      isDone: UNSEEN,
      plan: () => call<'FailOver'>(['node', 'fail-over', name], 'POST', `${path}/fail-over`, {}),
    },
    remove: {
      label: 'Remove',
      title: `Remove ${name}`,
      role,
      confirm: name,
      text: 'It must have no data and no VMs: drain it first. It can join again only as a new node. It erases its secrets, and ends.',
      fields: [
        {
          key: 'force',
          label: 'Even if it does not answer',
          type: 'check',
          hint: 'Its system disk then gives full access until you run `unibody cluster rotate`.',
        },
      ],
      next: () => '#/nodes',
      plan: (v) =>
        call(['node', 'remove', name, !!v.force && '--force'], 'DELETE', v.force ? `${path}?force=true` : path),
    },
  });
}

export const addDiskAction = (node: Host, devices: Api['Device'][] = []): Action => ({
  label: 'Add disk',
  title: `Add a disk to ${node.name}`,
  role,
  ...same('node', [node.name]),
  applies: node.alive && !node.witness,
  text: 'It is formatted, and data spreads to it. A device that has any data is refused.',
  fields: [
    {
      key: 'device',
      label: 'Blank device',
      optional: true,
      choices: [
        ...devices
          .filter((one) => one.blank && !one.disk)
          .map(
            (one): Choice => [
              one.path,
              [one.model ?? one.path, bytes(one.size), one.serial].filter(Boolean).join(' · '),
            ],
          ),
        ['', 'Another path'],
      ],
    },
    { key: 'path', label: 'Path', placeholder: '/dev/disk/by-id/…', when: (v) => !v.device },
    {
      key: 'size',
      label: 'Size of a new file',
      type: 'size',
      optional: true,
      hint: 'Only for trials, with a file instead of a device.',
      when: (v) => !v.device,
    },
    {
      key: 'encrypt',
      label: 'Encrypt',
      type: 'check',
      hint: 'Otherwise it is encrypted only if another disk is, or the recovery key was exported. Without the control state or that key, its data is lost.',
    },
  ],
  plan: (v) =>
    job(
      [
        'disk',
        'add',
        v.device || v.path || 'PATH',
        '--format-first',
        flag('size', v.size),
        !!v.encrypt && '--encrypt',
        '--on',
        node.name,
      ],
      {
        'add-disk': {
          node: node.name,
          path: v.device || v.path,
          size: sizeOf(v.size),
          encrypt: v.encrypt ? true : undefined,
        },
      },
    ),
});

export function diskActions(disk: Disk) {
  const what = `${diskName(disk)} of ${disk.node}`;
  // A disk that could never be opened has no identity.
  const id = disk.uuid || disk.name || '';
  const path = url`/v1/disks/${id}`;
  const isOnline = disk.state === 'online';
  const local = (verb: 'fail' | 'return') => () =>
    call<'LocalRequest'>(
      ['disk', verb, disk.name || disk.uuid, '--on', disk.node],
      'POST',
      url`/v1/nodes/${disk.node}/command`,
      { command: `disk-${verb}`, disk: disk.name || disk.uuid },
    );
  return table({
    back: {
      label: 'Return to service',
      title: `Return ${what} to service`,
      role,
      applies: !isOnline || disk.leaving,
      text: 'The writes that it has missed are resynced.',
      isDone: UNSEEN,
      plan: local('return'),
    },
    fail: {
      label: 'Take out of service',
      title: `Take ${what} out of service`,
      role,
      applies: isOnline,
      danger: true,
      text: 'It stops at once, as if it had failed. Its data then has one copy less.',
      plan: local('fail'),
    },
    remove: {
      label: 'Remove disk',
      title: `Remove ${what}`,
      role,
      applies: !disk.leaving && !isLeftOver(disk),
      danger: true,
      text: 'Its data is copied to other disks, and the cluster then forgets it. This is refused if anything would be lost.',
      isDone: () => disks.value.every((one) => one.uuid !== disk.uuid || isLeftOver(one)),
      plan: () => call(['disk', 'remove', disk.uuid], 'DELETE', path),
    },
    forget: {
      label: 'Forget disk',
      title: `Forget ${what}`,
      role,
      applies: isLeftOver(disk),
      text: 'The cluster has no data on it. Its node stops listing it, and the warning is cleared.',
      plan: () => call(['disk', 'remove', id], 'DELETE', path),
    },
    giveUp: {
      label: 'Give up its data',
      title: `Give up ${what}`,
      role,
      applies: !isOnline && !isLeftOver(disk),
      confirm: diskName(disk),
      text: 'Only for a disk that is permanently lost. Data that has no other copy is lost. Older copies are kept for a salvage.',
      plan: () => call(['disk', 'remove', disk.uuid, '--lost'], 'POST', `${path}/give-up`),
      result: ({ unreadable }: Api['GivenUp']) =>
        Object.keys(unreadable).length
          ? `Parts of these volumes cannot be read: ${Object.keys(unreadable).join(', ')}. The page of each says what can be salvaged.`
          : 'All data has another copy.',
    },
  });
}

const natFields = (when: Field['when']): Field[] => [
  { key: 'subnet', label: 'Subnet', optional: true, half: true, placeholder: '10.200.0.0/20', when },
  { key: 'mtu', label: 'MTU', type: 'number', optional: true, half: true, min: 1280, max: 9000, when },
];
const exceptionField = (when: Field['when']): Field => ({
  key: 'exceptions',
  label: 'Nodes with another interface',
  optional: true,
  placeholder: 'n2:eth1, n3:bond0',
  when,
});
const networkFlags = (v: Values) => [
  flag('subnet', v.subnet),
  flag('mtu', v.mtu),
  words(v.exceptions).map((on) => flag('interface', on)),
];
const networkBody = (v: Values) => ({
  subnet: v.subnet || undefined,
  mtu: numberOf(v.mtu),
  exceptions: Object.fromEntries(words(v.exceptions).map((on) => on.split(':'))),
});
const badException = (v: Values) =>
  words(v.exceptions).some((on) => !/^[^:]+:[^:]+$/.test(on)) && 'Write each node with its interface, as in n2:eth1.';
const isBridged = (v: Values) => v.kind === 'bridge';

export const newNetworkAction = (): Action => ({
  label: 'Create network',
  title: 'Create a network',
  role,
  problem: badException,
  fields: [
    NAME,
    {
      key: 'kind',
      label: 'Kind',
      type: 'cards',
      choices: [
        ['nat', 'Private (NAT)\nThe cluster assigns addresses by DHCP'],
        ['bridge', 'Bridged\nGuests are in your own network'],
      ],
    },
    ...natFields((v) => !isBridged(v)),
    { key: 'on', label: 'Interface of the nodes', half: true, placeholder: 'eth1', when: isBridged },
    { key: 'vlan', label: 'VLAN', type: 'number', min: 1, max: 4094, optional: true, half: true, when: isBridged },
    exceptionField(isBridged),
  ],
  plan: (v) =>
    call<'NewNetwork'>(
      ['network', 'create', v.name || 'NAME', flag('interface', v.on), flag('vlan', v.vlan), networkFlags(v)],
      'POST',
      '/v1/networks',
      { name: v.name, interface: v.on || undefined, vlan: numberOf(v.vlan), ...networkBody(v) },
    ),
});

const right = (key: string, label: string): Field => ({
  key,
  label,
  optional: true,
  choices: [
    ['', 'Unchanged'],
    ['on', 'Yes'],
    ['off', 'No'],
  ],
});
const isOn = (choice: string) => (choice ? choice === 'on' : undefined);

export const networkActions = ({ name, kind, strict }: Api['NetworkSummary']) =>
  guarded(same('network', [name]), {
    edit: {
      label: 'Change',
      title: `Change the network ${name}`,
      role,
      text: `Empty fields keep their values.${kind === 'nat' ? ' None of its VMs may run. A new subnet gives them new addresses.' : ''}`,
      fields: [...natFields(() => kind === 'nat'), exceptionField(() => kind !== 'nat')],
      problem: (v) => (Object.values(v).some(Boolean) ? badException(v) : 'Enter what to change.'),
      plan: (v) =>
        call<'NetworkEdit'>(
          ['network', 'set', name, networkFlags(v)],
          'POST',
          url`/v1/networks/${name}/edit`,
          networkBody(v),
        ),
    },
    strict: {
      label: strict ? 'Turn strict off' : 'Turn strict on',
      title: `Turn strict ${strict ? 'off' : 'on'} for the network ${name}`,
      role,
      text:
        kind === 'nat'
          ? 'In a strict network, a guest can send only from its own MAC and address. Guests that route need it off.'
          : 'In a strict network, a guest can send only from its own MAC, without VLAN tags, and cannot act as a DHCP server or an IPv6 router.',
      plan: () =>
        call<'NetworkEdit'>(
          ['network', 'set', name, '--strict', strict ? 'off' : 'on'],
          'POST',
          url`/v1/networks/${name}/edit`,
          { strict: !strict },
        ),
    },
    rights: {
      label: 'Set rights',
      title: `Set what the network ${name} may do`,
      role,
      applies: kind === 'nat',
      fields: [
        right('storage', 'Guests reach the storage network'),
        right('plain_tunnel', 'The tunnel between nodes may be unencrypted'),
      ],
      problem: (v) => !v.storage && !v.plain_tunnel && 'Choose what to change.',
      plan: (v) =>
        call<'NetworkRights'>(
          ['network', 'set', name, flag('storage', v.storage), flag('plain-tunnel', v.plain_tunnel)],
          'POST',
          url`/v1/networks/${name}/rights`,
          { storage: isOn(v.storage), plain_tunnel: isOn(v.plain_tunnel) },
        ),
    },
    remove: {
      label: 'Delete',
      title: `Delete the network ${name}`,
      role,
      danger: true,
      text: 'No VM may use it.',
      plan: () => call(['network', 'delete', name], 'DELETE', url`/v1/networks/${name}`),
    },
  });
