// Edits the definition of a VM, as a form or as TOML. It replaces only the definition from which the edit began.

import { useState } from 'preact/hooks';
import { parse, stringify } from 'smol-toml';
import { type Choice, type Field, numberOf, type Values, valuesOf } from '../../actions/action';
import { addressFields, isBridged, namesOf } from '../../actions/parts';
import { defineAction } from '../../actions/vms';
import { useVmms, vmmLabel } from '../../api/vmms';
import { messageOf, parseSize, randomId, sizeText, some, words } from '../../format';
import { Fields } from '../../forms/fields';
import { openAction } from '../../forms/form';
import { parameter } from '../../router';
import { may, networks } from '../../state';
import type { Api, Spec, Vm, VmDetail } from '../../types';
import { Copyable } from '../../ui/copyable';
import { Card, UrlSwitch } from '../../ui/layout';
import { Notice } from '../../ui/marks';
import { Diff } from './diff';

export const firmwareOf = ({ boot }: Spec) =>
  [boot?.kernel ? 'A kernel' : boot?.uefi ? 'UEFI' : 'BIOS', boot?.secure && 'Secure Boot', boot?.tpm && 'TPM 2.0']
    .filter(Boolean)
    .join(', ');

const WHEN = 'Changes of the hardware apply at the next start.';

/** A choice that also offers what the definition has, such as different buses for its disks. */
function choice(key: string, label: string, present: string[], known: Record<string, string>): Field {
  const value = [...new Set(present)].join(', ');
  return {
    key,
    label,
    value,
    half: true,
    choices: Object.entries({ ...known, [value]: known[value] ?? value }),
    when: () => value,
  };
}

type Stored = VmDetail['definition'];
/** The form's values lie over the text. */
interface Draft {
  from: Stored;
  text: string;
  typed: Values;
  /** For cloud-init, if it has to repeat its first boot. */
  instance: string;
}

const textOf = ({ spec, vmm }: Stored) =>
  stringify({ ...spec, vmm: vmm ?? spec.vmm, volumes: spec.volumes?.map((one) => ({ ...one, socket: undefined })) });

const fieldsOf = (spec: Spec, vmms: string[], nics: Spec['networks']): Field[] => [
  { key: 'notes', label: 'Notes', type: 'lines', optional: true, value: spec.notes },
  { key: 'tags', label: 'Tags', optional: true, value: spec.tags?.join(', ') },
  {
    key: 'protected',
    label: 'Protect it from deletion, from restores, and from losing a disk',
    type: 'check',
    value: spec.protected ? 'on' : '',
  },
  {
    key: 'vcpus',
    section: 'Hardware',
    label: 'CPUs',
    type: 'number',
    min: 1,
    max: 254,
    half: true,
    value: String(spec.vcpus ?? 1),
  },
  { key: 'memory', label: 'Memory', type: 'size', half: true, value: sizeText(parseSize(spec.memory)) },
  {
    key: 'networks',
    label: 'Networks',
    optional: true,
    half: true,
    value: spec.networks?.flatMap((nic) => nic.network ?? []).join(', '),
    hint: `One for each interface. There are: ${some(namesOf(networks.value), 6) || 'none yet'}.`,
  },
  {
    key: 'vmm',
    label: 'VMM',
    optional: true,
    half: true,
    value: spec.vmm ?? '',
    choices: [
      ['', 'Let the node choose'],
      ...[...new Set(vmms.concat(spec.vmm ?? []))].map((name): Choice => [name, vmmLabel(name)]),
    ],
  },
  ...(nics ?? []).flatMap((nic, at) =>
    addressFields(
      () => spec.cloud_init && !spec.cloud_init.network_config && (!nic.network || isBridged(nic.network)),
      `:${at}`,
      nic,
    ),
  ),
  {
    key: 'publish',
    label: 'Published ports',
    optional: true,
    value: spec.publish?.join(', '),
    hint: 'With `2222:22`, port 2222 of every node is forwarded to port 22 of the guest.',
    when: () => may('admin'),
  },
  choice('boot', 'Boots first', [spec.boot?.order?.[0]?.split(':')[0] ?? 'disk'], {
    disk: 'Disk',
    cdrom: 'CD-ROM',
    network: 'Network',
  }),
  choice(
    'bus',
    'Disk bus',
    (spec.volumes ?? []).map((one) => one.bus ?? 'virtio'),
    { virtio: 'virtio (needs a driver)', sata: 'SATA (slower)' },
  ),
  choice(
    'model',
    'Network card',
    (spec.networks ?? []).map((one) => one.model ?? 'virtio'),
    { virtio: 'virtio (needs a driver)', e1000e: 'e1000e', vmxnet3: 'vmxnet3' },
  ),
  { key: 'agent', label: 'It has a port for the QEMU guest agent', type: 'check', value: spec.agent ? 'on' : '' },
  {
    key: 'freeze',
    label: 'Freeze its file systems for snapshots and backups',
    type: 'check',
    value: spec.freeze === false ? '' : 'on',
    when: (v) => v.agent,
  },
  { key: 'display', label: 'It has a screen', type: 'check', value: spec.display ? 'on' : '' },
  { key: 'nodes', section: 'Placement', label: 'Only on these nodes', optional: true, value: spec.nodes?.join(', ') },
  {
    key: 'apart',
    label: 'Keep apart',
    type: 'name',
    optional: true,
    half: true,
    value: spec.apart ?? '',
    hint: 'Anti-affinity: VMs with the same value run in different failure domains.',
  },
  {
    key: 'order',
    label: 'Start order',
    type: 'number',
    optional: true,
    half: true,
    value: spec.order?.toString(),
    hint: 'Lower numbers are placed first.',
  },
  {
    key: 'ha',
    label: 'Restart it on another node if its node dies',
    type: 'check',
    value: spec.ha === false ? '' : 'on',
  },
  { key: 'balance', label: 'The balancer may migrate it', type: 'check', value: spec.balance === false ? '' : 'on' },
];

function changeOf(spec: Spec, key: string, value: string): Partial<Spec> {
  const [part, place] = key.split(':');
  if (place) {
    const change = value
      ? { [part]: words(value) }
      : { [part]: undefined, ...(part === 'ip' && { gateway: undefined }) };
    return { networks: spec.networks?.map((nic, at) => (at === Number(place) ? { ...nic, ...change } : nic)) };
  }
  switch (key) {
    // A volume has at most one queue for each CPU.
    case 'vcpus':
      return {
        vcpus: Number(value),
        volumes: spec.volumes?.map((one) => ({ ...one, queues: Math.min(one.queues ?? 1, Number(value)) })),
      };
    case 'networks': {
      // An interface that stays keeps its place and its settings. One that moves to another network keeps its card.
      const [wanted, present] = [words(value), spec.networks ?? []];
      const stays = present.map(
        ({ network }) => !network || (wanted.includes(network) && wanted.splice(wanted.indexOf(network), 1)),
      );
      const kept = present.flatMap((nic, at) =>
        stays[at]
          ? [nic]
          : wanted.splice(0, 1).map((network) => ({
              network,
              model: nic.model,
              mac: may('admin') ? nic.mac : undefined,
              allow: nic.allow,
            })),
      );
      return { networks: [...kept, ...wanted.map((network) => ({ network, model: present[0]?.model }))] };
    }
    case 'boot': {
      const order = [
        ...(value === 'disk' ? [] : [value]),
        ...(spec.boot?.order ?? []).filter((one) => one.startsWith('disk:')),
      ];
      return { boot: { ...spec.boot, order: order.length ? order : undefined } };
    }
    case 'bus':
      return value.includes(',')
        ? {}
        : { volumes: spec.volumes?.map((one) => ({ ...one, bus: value === 'sata' ? value : undefined })) };
    case 'model':
      return value.includes(',')
        ? {}
        : {
            networks: spec.networks?.map((one) => ({
              ...one,
              model: value === 'virtio' ? undefined : (value as Api['NicModel']),
            })),
          };
    case 'tags':
    case 'publish':
    case 'nodes':
      return { [key]: value ? words(value) : undefined };
    case 'ha':
    case 'freeze':
    case 'balance':
      return { [key]: value ? undefined : false };
    case 'agent':
    case 'protected':
    case 'display':
      return { [key]: !!value || undefined };
    case 'order':
      return { order: numberOf(value) };
    default:
      return { [key]: value || undefined };
  }
}

const isStatic = ({ networks, cloud_init }: Spec) =>
  !!(cloud_init?.network_config || networks?.some((nic) => nic.ip?.length || nic.dns?.length));
const linksOf = (spec: Spec) => String(spec.networks?.map((nic) => nic.network ?? nic.tap));

/** A guest that sets its network only at its first boot has to repeat that. */
function followNetwork(old: Spec, changed: Spec, instance: string) {
  const { cloud_init } = changed;
  if (!cloud_init || cloud_init.update_network) return;
  if (isStatic(old)) changed.cloud_init = { ...cloud_init, update_network: true };
  else if (isStatic(changed) || linksOf(old) !== linksOf(changed))
    changed.cloud_init = { ...cloud_init, update_network: true, instance };
}

function read({ text, typed, instance }: Draft, vmms: string[]) {
  try {
    const spec = parse(text) as unknown as Spec;
    const changed = { ...spec };
    // The fields of addresses belong to the interfaces after a change of the networks.
    const entries = Object.entries(typed).sort(([a], [b]) => Number(a.includes(':')) - Number(b.includes(':')));
    for (const [key, value] of entries) Object.assign(changed, changeOf(changed, key, value));
    followNetwork(spec, changed, instance);
    const { networks } = 'networks' in typed ? changeOf(spec, 'networks', typed.networks) : spec;
    return { fields: fieldsOf(spec, vmms, networks), text: Object.keys(typed).length ? stringify(changed) : text };
  } catch (error) {
    return { fields: [], text, error: messageOf(error) };
  }
}

export function Definition({ vm, stored }: { vm: Vm; stored: Stored }) {
  const [edited, setDraft] = useState<Draft>();
  const draft = edited ?? { from: stored, text: textOf(stored), typed: {}, instance: randomId() };
  const { fields, text, error } = read(draft, useVmms());
  const old = textOf(draft.from);
  if (!may('operator'))
    return (
      <Card>
        <Copyable label="The definition, without what may be secret" text={old} />
      </Card>
    );
  function review(event: Event) {
    event.preventDefault();
    openAction({
      ...defineAction(vm, text, draft.from),
      text: WHEN,
      note: () => <Diff old={old} next={text} />,
      result: () => void setDraft(undefined),
    });
  }
  return (
    <form class="narrow" onSubmit={review}>
      <Card
        title="Definition"
        tools={
          <UrlSwitch
            name="view"
            choices={[
              ['', 'Form'],
              ['toml', 'TOML'],
            ]}
          />
        }
      >
        {parameter('view') ? (
          <textarea
            aria-label="The definition as TOML"
            rows={22}
            spellcheck={false}
            value={text}
            onInput={(event) => setDraft({ ...draft, text: event.currentTarget.value, typed: {} })}
          />
        ) : (
          <Fields
            fields={fields}
            values={valuesOf(fields, draft.typed)}
            onChange={(key, value) => setDraft({ ...draft, typed: { ...draft.typed, [key]: value } })}
          />
        )}
        <Notice tone="warn" text={error} />
        <Notice
          tone="warn"
          text={
            old !== textOf(stored) &&
            'The definition was changed meanwhile. Discard your changes to begin from the new one.'
          }
        />
        <footer>
          <small class="grow">{WHEN}</small>
          <button type="button" disabled={!edited} onClick={() => setDraft(undefined)}>
            Discard
          </button>
          <button type="submit" class="primary" disabled={text === old}>
            Review changes
          </button>
        </footer>
      </Card>
    </form>
  );
}
