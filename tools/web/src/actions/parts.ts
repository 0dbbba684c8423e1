// Fields that several actions have, and what they add to requests and commands.

import { bytes, words } from '../format';
import { disks, images, networks, repositories, servers } from '../state';
import type { Api } from '../types';
import { type Choice, type Field, type Files, flag, type Values } from './action';

export const NAME: Field = { key: 'name', label: 'Name', type: 'name' };
export const CODES: Choice[] = [
  ['2+1', 'Erasure code 2+1 (1.5× the space)'],
  ['4+1', 'Erasure code 4+1 (1.25× the space)'],
  ['4+2', 'Erasure code 4+2 (1.5× the space)'],
];
export const namesOf = (all: { name: string }[]) => all.map((one) => one.name);
export const nodeField = (but?: string | null): Field => ({
  key: 'node',
  label: 'Node',
  optional: true,
  choices: [
    ['', 'Let the cluster choose'],
    ...servers.value
      .filter((node) => node.name !== but)
      .map((node): Choice => [node.name, `${node.name} (${bytes(node.memory_free)} free)`]),
  ],
});
export const repositoryField = (): Field => ({
  key: 'repository',
  label: 'Repository',
  choices: repositories.value,
  hint: repositories.value.length ? undefined : 'There is none yet. An admin can connect one in Settings.',
});

export const isBridged = (name?: string | null) =>
  networks.value.some((one) => one.name === name && one.kind !== 'nat');

/** The static addresses of one interface. Their keys end in `suffix`. */
export const addressFields = (when: Field['when'], suffix = '', nic?: Api['NetworkSpec']): Field[] => [
  {
    key: `ip${suffix}`,
    label: nic ? `Static addresses in ${nic.network ?? nic.tap}` : 'Static addresses',
    optional: true,
    value: nic?.ip?.join(', '),
    placeholder: '192.0.2.10/24, 2001:db8::10/64',
    hint: 'cloud-init sets them. Without one of IPv4, the guest uses DHCP.',
    when,
  },
  ...(['gateway', 'dns'] as const).map((key) => ({
    key: key + suffix,
    label: key === 'dns' ? 'DNS servers and search domains' : 'Gateway',
    optional: true,
    half: true,
    value: nic?.[key]?.join(', '),
    when: (v: Values) => when?.(v) && (v[`ip${suffix}`] || nic?.[key]?.length),
  })),
];

export function addressesOf(v: Values) {
  const body = { ip: words(v.ip), gateway: words(v.gateway ?? ''), dns: words(v.dns ?? '') };
  return { body: v.ip ? body : undefined, flags: Object.entries(body).map(([key, all]) => flag(key, all.join(','))) };
}

export function layoutFields(unset: string, more = false): Field[] {
  const classes = [...new Set(disks.value.flatMap((disk) => disk.class || []))];
  const ofClass = { more, half: true, optional: true, choices: [['', unset], ['any', 'Any'], ...classes] as Choice[] };
  return [
    {
      key: 'redundancy',
      label: 'Redundancy',
      more,
      half: true,
      optional: true,
      choices: [['', unset], ['2', '2 copies'], ['3', '3 copies'], ...CODES, ['1', '1 copy (lost with its disk)']],
    },
    { key: 'class', label: 'Disk class', ...ofClass },
    { key: 'cold', label: 'Class for cold data', ...ofClass, when: (v) => v.redundancy.includes('+') },
  ];
}

/** `isCoded`: a number of copies has to end the present code. */
export function layoutOf(v: Values, isCoded = false) {
  const mirror = /^\d$/.test(v.redundancy) ? Number(v.redundancy) : undefined;
  const code = ((mirror ? isCoded && 'off' : v.redundancy) || undefined) as Api['Code'] | undefined;
  return {
    body: { mirror, layout: { code, class: v.class || undefined, cold_class: v.cold || undefined } },
    flags: [flag('copies', mirror), flag('code', code), flag('class', v.class), flag('cold-class', v.cold)],
  };
}

/** The fields that follow a choice `from` of `image`, `url` or `file`. */
export const sourceFields = (): Field[] => [
  { key: 'image', label: 'Image', choices: namesOf(images.value), when: (v) => v.from === 'image' },
  {
    key: 'url',
    label: 'URL',
    type: 'url',
    placeholder: 'https://',
    hint: 'A node downloads it.',
    when: (v) => v.from === 'url',
  },
  { key: 'file', label: 'File', type: 'file', when: (v) => v.from === 'file' },
  {
    key: 'format',
    label: 'Format',
    optional: true,
    hint: 'Cloud images that end in .img are usually qcow2.',
    choices: [['', 'Automatic'], 'raw', 'qcow2', 'vmdk', 'vhd', 'vhdx', 'vdi', 'ova'],
    when: (v) => v.kind !== 'iso' && ['url', 'file'].includes(v.from),
  },
];

export const FORCE: Field = {
  key: 'force',
  label: 'Take it even if it seems to be cut off or broken',
  type: 'check',
  when: (v) => ['url', 'file'].includes(v.from),
};

export function sourceOf(v: Values, files: Files) {
  const picked = v.from === 'file' ? files.file : undefined;
  const source: Api['Source'] = picked
    ? { upload: picked.upload }
    : v.from === 'image'
      ? { image: v.image }
      : { url: v.url };
  // A login or a signature in a URL is a secret.
  const address = /^[^/]*\/\/[^/]*@|\?/.test(v.url) ? 'URL' : v.url;
  return {
    source,
    picked,
    format: v.format || picked?.format.replace('iso', 'raw') || undefined,
    word: picked ? `./${picked.upload.file}` : v.image || address || v.from.toUpperCase(),
  };
}
