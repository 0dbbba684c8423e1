// Standbys: copies of another site's VMs.

import { date, url, words } from '../format';
import { repositories, standbys, vms } from '../state';
import type { Api } from '../types';
import { type Action, type Field, flag, isVm, job, numberOf, type Values, type Word } from './action';
import { changedText, type Guard, guarded, same } from './guards';
import { NAME, namesOf, repositoryField } from './parts';

const role = 'admin';
const task = (action: Api['StandbyAction'], name: string, flags: Word = [], more: Partial<Api['StandbyWork']> = {}) =>
  job(['standby', action === 'remove' ? 'delete' : action, name || 'NAME', flags], {
    standby: { ...more, name, action },
  });

const lagField = (seconds = 3600): Field => ({
  key: 'lag',
  label: 'Minutes of lag that raise an alert',
  type: 'number',
  min: 1,
  value: String(Math.ceil(seconds / 60)),
  hint: 'Allow more than the time between two backups.',
});
const following = (action: Api['StandbyAction'], name: string, v: Values) =>
  task(
    action,
    name,
    [
      flag('repository', v.repository),
      '--lag-max',
      `${v.lag}m`,
      flag('copies', v.mirror),
      flag('timeout', v.timeout),
      !!v.replace && '--replace',
      !!v.force && '--force',
    ],
    {
      repository: v.repository,
      lag_max: Number(v.lag) * 60,
      mirror: numberOf(v.mirror),
      timeout: numberOf(v.timeout),
      replace: !!v.replace,
      force: !!v.force,
    },
  );

const networksField = (hint: string): Field => ({
  key: 'networks',
  label: 'Networks',
  optional: true,
  placeholder: 'office=lab',
  hint,
});
const pairsOf = (v: Values) => words(v.networks).map((pair) => pair.split('='));
const problem = (v: Values) =>
  pairsOf(v).some((pair) => pair.length !== 2) && 'Write the other site’s network, “=”, and this site’s.';
const starting = (action: Api['StandbyAction'], name: string, v: Values) =>
  task(
    action,
    name,
    [flag('name', v.clone), v.site === 'lost' && '--force', words(v.networks).map((pair) => ['--map-network', pair])],
    {
      clone: v.clone,
      force: v.site === 'lost',
      networks: Object.fromEntries(pairsOf(v)),
    },
  );

export const followAction = (): Action => ({
  label: 'Follow VM',
  title: 'Follow a VM of another site',
  role,
  ...same('vm', (v) => (v.replace ? [v.name] : [])),
  text: 'Its newest backup is copied now, and each later one is applied when it appears.',
  fields: [
    NAME,
    repositoryField(),
    lagField(),
    { key: 'mirror', label: 'Copies', optional: true, choices: [['', 'As at the other site'], '1', '2', '3'] },
    {
      key: 'replace',
      label: 'Replace this site’s stopped VM, and keep its disks as a snapshot',
      type: 'check',
      when: (v) => namesOf(vms.value).includes(v.name),
    },
  ],
  plan: (v) => following('follow', v.name, v),
});

export const handOverAction = (name: string): Action => ({
  label: 'Hand over',
  title: `Hand ${name} over to another site`,
  role,
  ...same('vm', [name]),
  applies: repositories.value.length > 0 && !standbys.value.some((one) => one.name === name && one.backup),
  danger: true,
  text: 'Once another site has shown that it is ready, the VM shuts down, is backed up, and becomes a standby. Then fail over there.',
  fields: [
    repositoryField(),
    lagField(),
    {
      key: 'timeout',
      label: 'Seconds to shut down',
      type: 'number',
      min: 1,
      max: 3600,
      value: '300',
      hint: 'After that the guest is powered off.',
    },
    { key: 'force', label: 'Do not wait for another site', type: 'check' },
  ],
  plan: (v) => following('hand-over', name, v),
  next: () => '#/backups',
});

const sameStandby = (name: string, repository: string): Guard => ({
  outdated: () =>
    !standbys.value.some((one) => one.name === name && one.repository === repository) &&
    changedText(`The standby ${name}`),
});

export const standbyActions = ({ name, ready, time, lag_max, repository, volumes }: Api['StandbySummary']) =>
  guarded(sameStandby(name, repository), {
    sync: { label: 'Update now', title: `Apply the newest backup of ${name}`, role, plan: () => task('sync', name) },
    lag: {
      label: 'Set allowed lag',
      title: `Set the allowed lag of ${name}`,
      role,
      fields: [lagField(lag_max)],
      plan: (v) => following('follow', name, v),
    },
    test: {
      label: 'Test',
      title: `Test the standby ${name}`,
      role,
      applies: ready,
      text: 'A clone starts, and the standby goes on following. Delete the clone afterwards.',
      fields: [
        { ...NAME, key: 'clone', value: `${name}-test` },
        networksField('The other site’s network, and the one to use here. The clone has no other interfaces.'),
      ],
      problem,
      isDone: (v) => isVm(v.clone, 'running'),
      plan: (v) => starting('test', name, v),
      next: (v) => url`#/vms/${v.clone}`,
    },
    failOver: {
      label: 'Fail over',
      title: `Start ${name} at this site`,
      role,
      // After the loss of the other site, a damaged standby may be all that is left.
      applies: !!time,
      isDone: () => isVm(name, 'running'),
      danger: true,
      confirm: name,
      fields: [
        {
          key: 'site',
          label: 'The other site',
          type: 'cards',
          choices: [
            ['planned', 'Has handed it over\nNothing is lost'],
            ['lost', 'Is lost\nMake sure that the VM does not run there'],
          ],
        },
        networksField('Only for networks that have another name here.'),
      ],
      note: (v) =>
        v.site === 'lost' && `All writes after ${date(time ?? 0)} are lost, unless a newer backup is in reach.`,
      problem,
      plan: (v) => starting('fail-over', name, v),
      next: () => url`#/vms/${name}`,
    },
    remove: {
      label: 'Delete',
      title: `Delete the standby ${name}`,
      role,
      danger: true,
      confirm: name,
      text: 'This also takes back a handover that no site has used.',
      ...same('volume', volumes),
      fields: [{ key: 'volumes', label: 'Delete its volumes', type: 'check', hint: volumes.join(', ') }],
      plan: (v) => task('remove', name, !!v.volumes && '--volumes', { volumes: !!v.volumes }),
    },
  });
