// Imports the VM of another hypervisor from an OVA.

import { url } from '../format';
import { may, networks } from '../state';
import type { Api } from '../types';
import { type Action, type Field, flag, job } from './action';
import { FORCE, layoutFields, layoutOf, NAME, namesOf, sourceFields, sourceOf } from './parts';

/** Without a plan, the networks of the VM are not known, and one choice stands for all. */
export function importAction(plan?: Api['ImportPlan'] | null): Action {
  const [olds, known] = [plan?.networks ?? ['*'], namesOf(networks.value)];
  return {
    label: 'Import VM',
    title: 'Import a VM',
    role: 'operator',
    fields: [
      {
        key: 'from',
        label: 'Source',
        type: 'cards',
        choices: [
          ['file', 'Upload'],
          ['url', 'Download'],
        ],
      },
      ...sourceFields().filter(({ key }) => key === 'url'),
      {
        key: 'file',
        label: 'File',
        type: 'file',
        placeholder: 'An OVA, as VMware and VirtualBox export it.',
        when: (v) => v.from === 'file',
      },
      FORCE,
      { ...NAME, value: plan?.vm },
      ...olds.map(
        (old): Field => ({
          key: `network ${old}`,
          label: plan ? `Network for “${old}”` : 'Network',
          choices: [['none', 'No network'], ...known],
        }),
      ),
      {
        key: 'macs',
        label: 'Keep its MAC addresses',
        type: 'check',
        value: 'on',
        hint: 'Turn this off if the original goes on running.',
        when: () => may('admin'),
      },
      ...layoutFields('Default', true),
    ],
    next: (v) => url`#/vms/${v.name}`,
    plan(v, files) {
      const [{ source, picked, word }, { body, flags }] = [sourceOf(v, files), layoutOf(v)];
      const pairs = olds.map((old) => [old, v[`network ${old}`]]);
      return job(
        [
          'vm',
          'import',
          word,
          flag('name', v.name),
          pairs.map((pair) => flag('map-network', pair.join('='))),
          !v.macs && '--new-macs',
          !!v.force && '--force',
          flags,
        ],
        {
          'import-vm': {
            from: source,
            force: v.force ? true : undefined,
            choices: { name: v.name, networks: Object.fromEntries(pairs), new_macs: !v.macs, ...body },
          },
        },
        [picked],
      );
    },
  };
}
