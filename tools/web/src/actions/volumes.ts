// What can be done with volumes and images.

import { bytes, count, figure, MIB, parseSize, rate, sizeText, url } from '../format';
import { allVolumes } from '../state';
import type { Api, Subject, Volume } from '../types';
import { type Action, type Choice, call, flag, job, table, UNSEEN } from './action';
import { guarded, same, stillListed } from './guards';
import { cloneAction } from './history';
import { FORCE, layoutFields, layoutOf, NAME, sourceFields, sourceOf } from './parts';

const role = 'operator';
const FROM: Choice[] = [
  ['file', 'Upload'],
  ['url', 'Download'],
];

export const storageActions = () =>
  table({
    volume: {
      label: 'Create volume',
      title: 'Create a volume',
      role,
      fields: [
        NAME,
        { key: 'from', label: 'Content', type: 'cards', choices: [['empty', 'Empty'], ...FROM] },
        ...sourceFields(),
        FORCE,
        {
          key: 'size',
          label: 'Size',
          type: 'size',
          value: '10G',
          hint: 'It takes only the space that is written.',
          when: (v) => v.from === 'empty',
        },
        ...layoutFields('Default'),
      ],
      plan(v, files) {
        const { body, flags } = layoutOf(v);
        const command = ['volume', 'create', v.name || 'NAME', flag('size', v.size), flags];
        if (v.from === 'empty')
          return call<'NewVolume'>(command, 'POST', '/v1/volumes', { name: v.name, size: parseSize(v.size), ...body });
        const { source, picked, format, word } = sourceOf(v, files);
        return job(
          [command, '--from', word, flag('format', format), !!v.force && '--force'],
          { import: { name: v.name, from: source, format, force: v.force ? true : undefined, ...body } },
          [picked],
        );
      },
    },
    image: {
      label: 'Create image',
      title: 'Create an image',
      role,
      text: 'A cloud image or an ISO from which VMs are made at once, without a copy.',
      fields: [NAME, { key: 'from', label: 'Source', type: 'cards', choices: FROM }, ...sourceFields(), FORCE],
      plan(v, files) {
        const { source, picked, format, word } = sourceOf(v, files);
        return job(
          ['image', 'create', v.name || 'NAME', '--from', word, flag('format', format), !!v.force && '--force'],
          { import: { name: v.name, from: source, format, force: v.force ? true : undefined, image: true } },
          [picked],
        );
      },
    },
  });

/** The state in one word, with the trouble that `state` does not have. */
export function stateOf({ state, unreadable, damage, unfinished, restoring }: Volume) {
  if (unreadable) return 'unavailable';
  if (unfinished || restoring) return 'unfinished';
  return damage && state === 'healthy' ? 'damaged' : state;
}

export function salvageActions({ name, damage }: Volume, plan: Api['SalvagePlan']) {
  const hasData = plan.parts.some((part) => part.source !== 'nothing');
  const decide = (action: Api['SalvageAction'], flags: string[]) => () =>
    call<'SalvageRequest'>(['volume', 'salvage', name, flags], 'POST', url`/v1/volumes/${name}/salvage`, {
      action,
      plan: plan.id,
    });
  return guarded(same('volume', [name]), {
    serve: {
      label: 'Salvage',
      title: `Salvage ${name}`,
      role: 'admin',
      applies: hasData,
      confirm: name,
      text: plan.lines.join(' '),
      isDone: () => allVolumes.value.some((one) => one.name === name && !one.unreadable),
      plan: decide('serve', ['--yes']),
    },
    acknowledge: {
      label: 'Acknowledge the loss',
      title: `Acknowledge the loss in ${name}`,
      role: 'admin',
      applies: !!damage && !hasData,
      text: 'The notice is cleared. Lost blocks stay I/O errors until they are written.',
      plan: decide('acknowledge', ['--acknowledge']),
    },
  });
}

export const codeOf = (volume: Volume) => (volume.layout?.code === 'off' ? undefined : volume.layout?.code);
export const redundancyOf = (volume: Volume) =>
  codeOf(volume) ? `Erasure code ${codeOf(volume)}` : count(volume.mirror, 'copy', 'copies');
export const limitOf = ({ limit }: Volume) =>
  [limit?.iops && `${figure(limit.iops)} IOPS`, limit?.bandwidth && rate(limit.bandwidth)]
    .filter(Boolean)
    .join(' and ');

export function limitAction({ kind, name }: Subject, present?: Api['Rates'] | null): Action {
  const vm = kind === 'vm';
  const common = { type: 'number', optional: true, half: true } as const;
  return {
    label: 'Limit',
    title: `Limit the ${vm ? 'volumes of' : 'volume'} ${name}`,
    role,
    text: `${vm ? 'This replaces the limit of each of its volumes, except images. ' : ''}Reads and writes count together. An empty field means no limit.`,
    fields: [
      { ...common, key: 'iops', label: 'IOPS', min: 100, value: String(present?.iops || '') },
      {
        ...common,
        key: 'mib',
        label: 'Bandwidth in MiB/s',
        min: 1,
        value: String(Math.ceil((present?.bandwidth ?? 0) / MIB) || ''),
      },
    ],
    plan(v) {
      const [iops, mib] = [Number(v.iops), Number(v.mib)];
      return call<'LimitChange'>(
        [kind, 'limit', name, '--iops', iops, '--bandwidth', mib && `${mib}M`],
        'POST',
        url`/v1/volumes/${name}/limit`,
        { iops, bandwidth: mib * MIB, vm },
      );
    },
  };
}

export function volumeActions(volume: Volume) {
  const { name } = volume;
  const path = url`/v1/volumes/${name}`;
  const isImage = !!volume.past?.image;
  return guarded(same('volume', [name]), {
    grow: {
      label: 'Grow',
      title: `Grow ${name}`,
      role,
      applies: !isImage,
      text: `It has ${bytes(volume.size)}, and can never shrink. Grow the file system in the guest afterwards.`,
      fields: [{ key: 'size', label: 'New size', type: 'size', value: sizeText(volume.size) }],
      plan: (v) =>
        call<'Resize'>(['volume', 'resize', name, '--size', v.size], 'POST', `${path}/resize`, {
          size: parseSize(v.size),
        }),
    },
    clone: cloneAction({ kind: 'volume', name }),
    rename: {
      label: 'Rename',
      title: `Rename ${name}`,
      role,
      text: `${volume.vm ? `VM ${volume.vm} has to be shut down. ` : ''}Its snapshots, clones, schedules and backups follow.`,
      fields: [{ ...NAME, value: name }],
      next: (v) => url`#/volumes/${v.name}`,
      plan: (v) => call<'Renaming'>(['volume', 'rename', name, v.name], 'POST', `${path}/rename`, { to: v.name }),
    },
    layout: {
      label: 'Change redundancy',
      title: `Change the redundancy of ${name}`,
      role,
      text: `Currently: ${redundancyOf(volume).toLowerCase()}. The data is rearranged while it is in use.`,
      isDone: UNSEEN,
      fields: layoutFields('As it is'),
      problem: (v) => !v.redundancy && !v.class && 'Choose what to change.',
      plan(v) {
        const { body, flags } = layoutOf(v, !!codeOf(volume));
        return call<'LayoutChange'>(['volume', 'set', name, flags], 'POST', `${path}/layout`, body);
      },
    },
    limit: limitAction({ kind: 'volume', name }, volume.limit),
    verify: {
      label: 'Compare copies',
      title: `Compare the copies of ${name}`,
      isDone: UNSEEN,
      role,
      applies: volume.mirror > 1,
      text: 'All bytes are read in the background. Differences appear in the overview.',
      plan: () =>
        call<'VerifyRequest'>(['volume', 'verify', name, '--no-wait'], 'POST', `${path}/verify`, { action: 'begin' }),
    },
    remove: {
      label: 'Delete',
      title: `Delete ${name}`,
      role,
      applies: !volume.vm,
      // The live state can be seconds old.
      ...stillListed<Volume[]>(`The volume ${name}`, '/v1/volumes', (all) =>
        all.some((one) => one.name === name && one.number === volume.number),
      ),
      confirm: name,
      text: 'Its data and its snapshots are deleted permanently. Clones and backups stay.',
      next: () => (isImage ? '#/images' : '#/volumes'),
      plan: () =>
        call(
          isImage ? ['image', 'delete', name] : ['volume', 'delete', name, '--snapshots'],
          'DELETE',
          `${path}/with-snapshots`,
        ),
    },
  });
}
