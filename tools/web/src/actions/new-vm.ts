// Creates a VM, with the definition that `unibody vm create` would make.

import { stringify } from 'smol-toml';
import { FULL_VMM } from '../api/vmms';
import { randomId, url, words } from '../format';
import { images, may, networks } from '../state';
import type { Spec } from '../types';
import { type Action, type Choice, type Field, type Files, flag, isVm, job, sizeOf, type Values } from './action';
import {
  addressesOf,
  addressFields,
  FORCE,
  isBridged,
  layoutFields,
  layoutOf,
  NAME,
  namesOf,
  sourceFields,
  sourceOf,
} from './parts';

const hasImage = (v: Values) => v.kind === 'image';
const needsLogin = (v: Values) => hasImage(v) && !v.own;
const isWindows11 = (v: Values) => v.guest === 'windows11';
const forWindows11 = (v: Values) => (isWindows11(v) ? 'on' : '');
const OPTION = { type: 'check', more: true } as const;

function fields(): Field[] {
  const known = namesOf(networks.value);
  return [
    NAME,
    {
      key: 'kind',
      section: 'System',
      label: 'Begin with',
      type: 'cards',
      choices: [
        ['image', 'Disk image\nA cloud image, or the disk of another VM'],
        ['iso', 'Installer\nAn ISO in the drive, and an empty disk'],
        ['empty', 'Empty disk\nNothing to boot yet'],
      ],
    },
    {
      key: 'from',
      label: 'Source',
      type: 'cards',
      choices: [
        ...(images.value.length ? [['image', 'In the cluster'] as Choice] : []),
        ['url', 'Download'],
        ['file', 'Upload'],
      ],
      when: (v) => v.kind !== 'empty',
    },
    ...sourceFields(),
    FORCE,
    {
      key: 'guest',
      label: 'Guest',
      optional: true,
      choices: [
        ['', 'Linux or other'],
        ['windows11', 'Windows 11 or Server, with TPM and Secure Boot'],
        ['windows', 'Older Windows'],
      ],
    },
    { key: 'cpus', section: 'Hardware', label: 'CPUs', type: 'number', value: '2', min: 1, max: 254, half: true },
    { key: 'memory', label: 'Memory', type: 'size', value: (v) => (isWindows11(v) ? '4G' : '2G'), half: true },
    {
      key: 'disk',
      label: 'Disk',
      type: 'size',
      value: (v) => (hasImage(v) ? '' : v.guest ? '64G' : '20G'),
      half: true,
      optional: true,
      hint: 'It takes only the space that is written. If empty, it has the size of its image.',
    },
    {
      key: 'network',
      label: 'Network',
      value: known.find((name) => name === 'default'),
      choices: [...known, ['none', 'No network']],
      half: true,
    },
    ...addressFields((v) => needsLogin(v) && isBridged(v.network)),
    {
      key: 'own',
      section: 'Login',
      label: 'The image has its own users',
      type: 'check',
      value: (v) => v.guest && 'on',
      when: hasImage,
    },
    { key: 'user', label: 'User', type: 'name', value: 'vm', half: true, when: needsLogin },
    { key: 'password', label: 'Password', type: 'password', optional: true, half: true, when: needsLogin },
    {
      key: 'keys',
      label: 'Public SSH keys',
      type: 'lines',
      optional: true,
      placeholder: 'ssh-ed25519 AAAA…',
      hint: 'One per line. A cloud image needs a key or a password.',
      when: needsLogin,
    },
    ...layoutFields('Default', true),
    {
      key: 'drivers',
      label: 'Second CD-ROM',
      more: true,
      optional: true,
      hint: 'For drivers, such as the virtio drivers for Windows.',
      choices: [['', 'None'], ...namesOf(images.value)],
      when: (v) => v.kind === 'iso',
    },
    {
      key: 'publish',
      label: 'Published ports',
      more: true,
      optional: true,
      placeholder: '2222:22',
      hint: 'Every node forwards the first port to the second port of the guest.',
      when: (v) => may('admin') && v.network !== 'none',
    },
    { key: 'data', label: 'User data for cloud-init', type: 'lines', more: true, optional: true, when: needsLogin },
    {
      key: 'config',
      label: 'Network configuration for cloud-init',
      type: 'lines',
      more: true,
      optional: true,
      hint: 'In the form of netplan, in place of static addresses.',
      when: (v) => needsLogin(v) && !v.ip,
    },
    {
      key: 'full',
      label: 'Always use QEMU',
      type: 'check',
      more: true,
      hint: 'Only QEMU gives it a screen.',
      when: (v) => v.kind !== 'iso',
    },
    { key: 'uefi', label: 'Boot by UEFI', ...OPTION, value: forWindows11 },
    { key: 'secure', label: 'Secure Boot', ...OPTION, value: forWindows11, when: (v) => v.uefi },
    { key: 'tpm', label: 'TPM 2.0', ...OPTION, value: forWindows11 },
    {
      key: 'sata',
      label: 'The guest has no virtio drivers',
      hint: 'It gets a SATA disk and an e1000e, which are slower.',
      ...OPTION,
      value: (v) => (v.guest && !v.drivers ? 'on' : ''),
    },
    { key: 'ha', label: 'Restart it on another node if its node dies', type: 'check', value: 'on', more: true },
    { key: 'start', label: 'Start it now', type: 'check', value: 'on', more: true },
  ];
}

function specOf(v: Values, isos: unknown[]): Spec {
  const volume = (ending: string) => v.name.slice(0, 64 - ending.length) + ending;
  return {
    name: v.name,
    vcpus: Number(v.cpus),
    memory: v.memory,
    vmm: isos.length || v.full ? FULL_VMM : undefined,
    ha: !!v.ha,
    display: true,
    free_page_reporting: !v.guest || undefined,
    cdroms: isos.map((_, index) => volume(`.iso${index + 1}`)),
    publish: words(v.publish),
    cdrom_drive: true,
    agent: !!(isos.length || v.full || v.guest),
    generation_id: !!v.guest,
    boot: {
      ...(v.uefi && { uefi: true, variables: volume('.uefi') }),
      secure: !!v.secure || undefined,
      tpm: v.tpm ? volume('.tpm') : undefined,
    },
    machine: { windows: !!v.guest },
    cloud_init: needsLogin(v)
      ? {
          instance: randomId(),
          user: v.user,
          ssh_keys: v.keys
            .split('\n')
            .map((key) => key.trim())
            .filter(Boolean),
          user_data: v.data || undefined,
          network_config: v.config || undefined,
        }
      : undefined,
    volumes: [{ name: v.name, queues: Math.min(4, Number(v.cpus)), bus: v.sata ? 'sata' : undefined }],
    networks:
      v.network === 'none'
        ? []
        : [{ network: v.network, model: v.sata ? 'e1000e' : undefined, ...addressesOf(v).body }],
  };
}

function plan(v: Values, files: Files) {
  const { source, picked, format, word } = sourceOf(v, files);
  const { body, flags } = layoutOf(v);
  const isos = v.kind === 'iso' ? [source, ...(v.drivers ? [{ image: v.drivers }] : [])] : [];
  return job(
    [
      ['vm', 'create', v.name || 'NAME'],
      hasImage(v) && ['--image', word, flag('format', format)],
      v.kind === 'iso' && ['--iso', word, flag('iso', v.drivers)],
      [flag('cpus', v.cpus), flag('memory', v.memory), flag('disk-size', v.disk), flag('network', v.network), flags],
      [flag('user', v.user), !!v.password && '--password', flag('ssh-key', v.keys && 'KEY_FILE')],
      flag('user-data', v.data && 'USER_DATA_FILE'),
      [addressesOf(v).flags, flag('network-config', v.config && 'NETWORK_FILE')],
      words(v.publish).map((ports) => flag('publish', ports)),
      flag('vmm', v.full && FULL_VMM),
      [flag('cloud-init', v.own && 'off'), flag('bus', v.sata ? 'sata' : v.guest && 'virtio')],
      [
        flag('tpm', v.tpm || (v.guest && v.uefi && 'off')),
        flag('secure-boot', v.secure || (v.guest && v.uefi && 'off')),
      ],
      [!!v.uefi && '--uefi', !!v.guest && '--windows', flag('ha', !v.ha && 'off'), !v.start && '--no-start'],
      !!v.force && '--force',
    ],
    {
      'create-vm': {
        name: v.name,
        definition: stringify(specOf(v, isos)),
        ...(hasImage(v) ? { image: source, format } : {}),
        isos,
        disk: sizeOf(v.disk),
        ...body,
        password: v.password || undefined,
        start: !!v.start,
        force: v.force ? true : undefined,
      },
    },
    [picked],
  );
}

export const newVmAction = (): Action => ({
  label: 'Create VM',
  title: 'Create a VM',
  isDone: (v) => !v.start || isVm(v.name, 'running'),
  role: 'operator',
  fields: fields(),
  plan,
  problem: (v) =>
    hasImage(v)
      ? !v.own &&
        !v.password &&
        !v.keys &&
        !v.data &&
        'Nobody could log in: give a password, an SSH key or user data, or say that the image has its own users.'
      : !v.disk && 'Give the size of the disk.',
  next: (v) => url`#/vms/${v.name}` + (!v.start ? '' : needsLogin(v) ? '/console' : '/screen'),
});
