// Snapshots, clones and backups of VMs and volumes.

import { bytes, capital, date, scheduleText, url, words } from '../format';
import { vms, volumes } from '../state';
import type { Api, Backup, Subject } from '../types';
import { type Action, call, type Field, flag, isVm, job, numberOf, table, type Values } from './action';
import { allOf, guarded, same, sameSubject, stillListed } from './guards';
import { addressesOf, isBridged, layoutFields, layoutOf, NAME, namesOf, repositoryField } from './parts';

const role = 'operator';
const PERIODS = ['hourly', 'daily', 'weekly'] as const;
const ofVolume = ({ kind }: Subject) => kind === 'volume' && '--is-volume';
export const snapshotsPath = ({ kind, name }: Subject) => url`/v1/snapshots/${kind}/${name}`;

function snapshotName(): Field {
  const local = new Date(Date.now() - new Date().getTimezoneOffset() * 60_000);
  return { ...NAME, value: local.toISOString().slice(0, 19).replace('T', '-').replaceAll(':', '') };
}

const snapshotStep = (of: Subject, v: Values) =>
  call<'NewSnapshot'>(['snapshot', 'create', of.name, v.name, ofVolume(of)], 'POST', snapshotsPath(of), {
    name: v.name,
  });
const backupStep = (of: Subject, v: Values) =>
  job(['backup', 'create', of.name, flag('repository', v.repository), ofVolume(of), !!v.full && '--full'], {
    backup: { name: of.name, repository: v.repository, volume: of.kind === 'volume', full: !!v.full },
  });

const keepFields = (keep: Api['Schedule']) =>
  PERIODS.map(
    (key): Field => ({
      key,
      label: `${capital(key)} ones to keep`,
      type: 'number',
      max: 200,
      value: String(keep[key] ?? 0),
    }),
  );
export const keepOf = (v: Values) => ({ hourly: Number(v.hourly), daily: Number(v.daily), weekly: Number(v.weekly) });
const keepFlags = (v: Values) => (scheduleText(keepOf(v)) ? PERIODS.map((period) => flag(period, v[period])) : '--off');
const KEEPING =
  'One is taken in each period that keeps any, and older ones are deleted. Set all to zero to remove the schedule.';

export const historyActions = (of: Subject, schedule: Api['Schedule'] = {}) =>
  guarded(sameSubject(of), {
    snapshot: {
      label: 'Create snapshot',
      title: `Create a snapshot of ${of.name}`,
      role,
      text: 'It captures one point in time, and takes no space until data changes.',
      fields: [snapshotName()],
      plan: (v) => snapshotStep(of, v),
    },
    backUp: {
      label: 'Back up',
      title: `Back up ${of.name}`,
      role,
      fields: [repositoryField(), { key: 'full', label: 'Read all data, not only what has changed', type: 'check' }],
      plan: (v) => backupStep(of, v),
      result: ({ backup }: { backup: Backup }) =>
        backup.lost_bytes
          ? `The backup is incomplete: ${bytes(backup.lost_bytes)} could not be read. The overview says what is damaged.`
          : undefined,
    },
    schedule: {
      label: 'Schedule snapshots',
      title: `Schedule snapshots of ${of.name}`,
      role,
      text: KEEPING,
      fields: keepFields(schedule),
      plan: (v) =>
        call<'Schedule'>(
          ['snapshot', 'schedule', of.name, keepFlags(v), ofVolume(of)],
          'PUT',
          url`/v1/schedules/${of.kind}/${of.name}`,
          keepOf(v),
        ),
    },
  });

export const cloneAction = ({ kind, name }: Subject, snapshot?: string): Action => ({
  label: 'Clone',
  title: `Clone ${name}${snapshot ? ` as of ${snapshot}` : ''}`,
  role,
  ...same(kind, [name]),
  text: 'A clone is ready at once, and takes space only for what it changes.',
  fields: [
    { key: 'names', label: 'Name of the clone', value: `${name}-copy`, hint: 'Several names make several clones.' },
    {
      key: 'ip',
      label: 'Static address',
      optional: true,
      placeholder: '192.0.2.20/24',
      hint: 'Further clones get the next ones. They keep the gateway and the DNS servers. If empty, they use DHCP.',
      when: () =>
        kind === 'vm' && vms.value.some((vm) => vm.name === name && vm.nics?.some((nic) => isBridged(nic.network))),
    },
    { key: 'start', label: 'Start it', type: 'check', when: () => kind === 'vm' },
    {
      key: 'tpm',
      label: 'TPM',
      optional: true,
      choices: [
        ['', 'The VM has none'],
        ['new', 'A blank one'],
        ['copy', 'A copy, with the same keys'],
      ],
      hint: 'With a blank one, disks that the old TPM unlocks need their recovery keys.',
      when: () => kind === 'vm',
    },
  ],
  isDone: (v) => !v.start || words(v.names).every((clone) => isVm(clone, 'running')),
  plan(v) {
    const names = words(v.names);
    const command = [
      kind,
      'clone',
      name,
      names,
      flag('snapshot', snapshot),
      addressesOf(v).flags,
      !!v.start && '--start',
      !!v.tpm && `--${v.tpm}-tpm`,
    ];
    return kind === 'vm'
      ? job(command, {
          'clone-vm': {
            name,
            clones: names,
            snapshot,
            start: !!v.start,
            new_tpm: v.tpm ? v.tpm === 'new' : undefined,
            addresses: addressesOf(v).body,
          },
        })
      : call<'NewClones'>(command, 'POST', url`/v1/volumes/${name}/clone`, { names, snapshot });
  },
});

const browse = ({ kind, name }: Subject, at: string, repository = ''): Action => ({
  label: 'Browse files',
  title: `Browse the files of ${name}`,
  role,
  opens: url`#/files/${kind}/${name}/${at}?repository=${repository}`,
  plan: () => [],
});

export function snapshotActions(of: Subject, { name: snapshot, time }: Api['SnapshotSummary']) {
  const path = snapshotsPath(of) + url`/${snapshot}`;
  const isListed = stillListed<Api['SnapshotList']>(`The snapshot ${snapshot}`, snapshotsPath(of), (list) =>
    list.snapshots.some((one) => one.name === snapshot && one.time === time),
  );
  return guarded(allOf(sameSubject(of), isListed), {
    restore: {
      label: 'Restore',
      title: `Restore ${of.name} to ${snapshot}`,
      role,
      danger: true,
      text: `${of.kind === 'vm' ? 'The VM has to be stopped' : 'The volume must not be in use'}. The current state becomes the snapshot before-restore, so you can undo this.`,
      plan: () =>
        call<'Restore'>(['snapshot', 'restore', of.name, snapshot, ofVolume(of)], 'POST', `${path}/restore`, {}),
    },
    clone: cloneAction(of, snapshot),
    files: browse(of, snapshot),
    remove: {
      label: 'Delete',
      title: `Delete the snapshot ${snapshot}`,
      role,
      confirm: snapshot,
      text: 'This cannot be undone.',
      plan: () => call(['snapshot', 'delete', of.name, snapshot, ofVolume(of)], 'DELETE', path),
    },
  });
}

export function backupActions({ name, id, vm, repository, time, belongs_to, lost_bytes }: Backup) {
  const choice = { repository, backup: `${name}@${id.slice(0, 12)}`, volume: !vm };
  const command = (verb: string) => ['backup', verb, choice.backup, '--repository', repository, !vm && '--is-volume'];
  const exists = (vm ? vms : volumes).value.some((one) => one.name === name);
  return table({
    restore: {
      label: 'Restore',
      title: `Restore a backup of ${name}`,
      role,
      text: `The state of ${date(time)} becomes a new ${vm ? 'VM' : 'volume'}. Nothing is overwritten.${lost_bytes ? ` The backup is incomplete: ${bytes(lost_bytes)} will read as zeros.` : ''}`,
      fields: [{ ...NAME, value: exists ? `${name}-restored` : name }, ...layoutFields('As it was', true)],
      next: (v) => url`#/${vm ? 'vms' : 'volumes'}/${v.name}`,
      plan: (v) =>
        job([command('restore'), flag('name', v.name), layoutOf(v).flags, !!lost_bytes && '--salvage'], {
          restore: { ...choice, name: v.name, salvage: lost_bytes ? true : undefined, ...layoutOf(v).body },
        }),
    },
    replace: {
      label: 'Restore over the VM',
      title: `Restore a backup over ${belongs_to ?? name}`,
      role,
      applies: vm && !lost_bytes,
      ...same('vm', (v) => [belongs_to ?? v.vm]),
      fields: [
        { key: 'vm', label: 'The VM to overwrite', choices: ['', ...namesOf(vms.value)], when: () => !belongs_to },
        { key: 'force', label: 'Also if the backup is of another site’s copy', type: 'check' },
      ],
      confirm: belongs_to ?? name,
      text: `The VM has to be stopped. Its disks go back to ${date(time)}, and it keeps its definition and addresses. Its current state stays as a snapshot for 7 days.`,
      next: (v) => url`#/vms/${v.vm || belongs_to || name}/history`,
      plan: (v) =>
        job(
          [
            'backup',
            'restore',
            choice.backup,
            '--repository',
            repository,
            '--replace',
            flag('name', v.vm || belongs_to),
            !!v.force && '--force',
          ],
          {
            restore: { ...choice, replace: true, name: v.vm || belongs_to, force: !!v.force },
          },
        ),
    },
    files: browse({ kind: vm ? 'vm' : 'volume', name }, id, repository),
    verify: {
      label: 'Verify',
      title: `Verify a backup of ${name}`,
      role,
      text: 'All of its data is read and checked.',
      plan: () => job(command('verify'), { 'verify-backups': choice }),
    },
    forget: {
      label: 'Delete',
      title: `Delete a backup of ${name}`,
      role: 'admin',
      confirm: name,
      text: `The backup of ${date(time)} is deleted permanently.`,
      plan: () => job(command('delete'), { 'forget-backup': choice }),
    },
  });
}

export const repositoryActions = (repository: string) =>
  table({
    verify: {
      label: 'Verify',
      title: 'Verify all backups',
      role,
      fields: [{ key: 'sample', label: 'Percent of the data to read', type: 'number', value: '100', min: 1, max: 100 }],
      plan: (v) =>
        job(['backup', 'verify', '--repository', repository, flag('sample', v.sample)], {
          'verify-backups': { repository, sample: numberOf(v.sample) },
        }),
    },
    claim: {
      label: 'Claim',
      title: 'Declare this site’s copy of a VM the real one',
      role: 'admin',
      danger: true,
      ...same('vm', (v) => [v.name]),
      text: 'It is backed up, and replaces all other copies: standbys follow it, and its schedule forgets earlier backups. What was written to other copies is given up. Make sure that none is in use.',
      fields: [{ key: 'name', label: 'VM', choices: namesOf(vms.value) }],
      plan: (v) =>
        job(['backup', 'claim', v.name, '--repository', repository, '--force'], {
          backup: { repository, name: v.name, claim: true },
        }),
    },
    prune: {
      label: 'Free space',
      title: 'Free the space that no backup needs',
      role: 'admin',
      plan: () => job(['backup', 'prune', '--repository', repository], { 'forget-backup': { repository } }),
    },
    disconnect: {
      label: 'Disconnect',
      title: 'Disconnect the repository',
      role: 'admin',
      confirm: 'disconnect',
      text: 'The cluster forgets its password and its schedules. The backups stay, but nobody can read them without the password.',
      plan: () =>
        call(
          ['backup', 'disconnect', '--repository', repository],
          'DELETE',
          url`/v1/backups/repositories/${repository}`,
        ),
    },
  });

const PASSWORD_MIN = 12;
const isShort = (v: Values) => !!v.again && v.password.length < PASSWORD_MIN;
const isS3 = (v: Values) => v.location.startsWith('s3:');
const isSftp = (v: Values) => v.location.startsWith('sftp:');

export const connectAction = (): Action => ({
  label: 'Connect repository',
  title: 'Connect a repository',
  role: 'admin',
  text: 'Backups are encrypted, in the format of restic. An empty location becomes a new repository.',
  fields: [
    {
      key: 'location',
      label: 'Location',
      hint: '`s3:HOST/BUCKET`, `sftp:USER@HOST:PATH`, or a directory that every node has mounted.',
    },
    {
      key: 'password',
      label: 'Password',
      type: 'password',
      hint: 'Keep it outside the cluster too. Without it nothing can be restored.',
    },
    { key: 'again', label: 'Password again', type: 'password' },
    { key: 'exists', label: 'The repository exists, and has this short password', type: 'check', when: isShort },
    { key: 'id', label: 'Access key', half: true, when: isS3 },
    { key: 'secret', label: 'Secret key', type: 'password', half: true, when: isS3 },
    { key: 'key', label: 'Private SSH key', type: 'lines', when: isSftp },
    {
      key: 'hosts',
      label: 'Keys of the server',
      type: 'lines',
      hint: 'All that `ssh-keyscan HOST` prints.',
      when: isSftp,
    },
  ],
  problem: (v) =>
    v.password !== v.again
      ? 'The two passwords differ.'
      : isShort(v) && !v.exists && `A new repository needs a password of at least ${PASSWORD_MIN} characters.`,
  plan: (v) =>
    job(
      [
        'backup',
        'connect',
        '--repository',
        v.location.replace(/(\/\/[^/:]*):[^/]*@/, '$1:PASSWORD@') || 'LOCATION',
        '--password-file',
        'PASSWORD_FILE',
        isSftp(v) && ['--sftp-key', 'KEY_FILE', '--known-hosts', 'HOSTS_FILE'],
      ],
      {
        'connect-repository': {
          location: v.location,
          password: v.password,
          variables: isS3(v) ? { AWS_ACCESS_KEY_ID: v.id, AWS_SECRET_ACCESS_KEY: v.secret } : {},
          ssh_key: v.key ? `${v.key.trim()}\n` : undefined,
          known_hosts: v.hosts || undefined,
        },
      },
    ),
});
