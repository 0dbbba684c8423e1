// Schedules of backups: for one VM or volume, and for all VMs.

import { capital, KEPT, words } from '../format';
import type { Api, Subject } from '../types';
import { type Action, call, type Field, flag, type Values } from './action';
import { sameSubject } from './guards';
import { repositoryField } from './parts';

type Policy = { keep: Api['Retention']; when?: Api['Timing'] };

const USUAL: Policy = { keep: { daily: 7, weekly: 4 }, when: { at: '02:00' } };
const ENDING = 'Set all numbers to zero to remove the schedule. Its backups stay.';

function fields(location: string | undefined, { keep, when }: Policy = USUAL): Field[] {
  const isDaily = (v: Values) => v.runs === 'at';
  const localZone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  return [
    { ...repositoryField(), value: location },
    {
      key: 'runs',
      label: 'Runs',
      value: when?.at ? 'at' : when?.every ? 'every' : 'period',
      choices: [
        ['at', 'Daily at a given time'],
        ['every', 'At an interval'],
        ['period', 'Once in the shortest period that keeps any'],
      ],
    },
    { key: 'at', label: 'Time', half: true, value: when?.at ?? '02:00', when: isDaily },
    {
      key: 'minutes',
      label: 'Interval in minutes',
      type: 'number',
      half: true,
      min: 1,
      max: 7 * 24 * 60,
      value: String(Math.round((when?.every ?? 900) / 60)),
      when: (v) => v.runs === 'every',
    },
    {
      key: 'zone',
      label: 'Time zone',
      half: true,
      value: when?.zone ?? (location && when?.at ? 'UTC' : localZone),
      when: (v) => isDaily(v) || when?.zone,
    },
    ...KEPT.map(
      (key): Field => ({
        key,
        label: `${key === 'last' ? 'Newest' : capital(key)} ones to keep`,
        type: 'number',
        half: true,
        max: 65535,
        value: String(keep[key] ?? 0),
        when: (v) => !(key === 'hourly' && isDaily(v)),
      }),
    ),
  ];
}

function policyOf(v: Values) {
  const keep: Api['Retention'] = Object.fromEntries(KEPT.map((key) => [key, Number(v[key]) || undefined]));
  const isOn = Object.values(keep).some(Boolean);
  const when = {
    at: v.at.trim() || undefined,
    every: Number(v.minutes) * 60 || undefined,
    zone: v.zone.trim() || undefined,
  };
  const timing = when.at
    ? ['--at', when.at]
    : when.every
      ? ['--every', `${v.minutes}m`]
      : ['--at', 'off', '--every', 'off'];
  return {
    isOn,
    body: { keep, when: isOn && Object.values(when).some(Boolean) ? when : undefined },
    flags: [
      flag('repository', v.repository),
      isOn ? [timing, flag('zone', when.zone), KEPT.map((key) => flag(key, v[key] || '0'))] : '--off',
    ],
  };
}

export const backupScheduleAction = (of: Subject, old?: Api['BackupSchedule']): Action => ({
  label: 'Schedule backups',
  title: `Schedule backups of ${of.name}`,
  role: 'admin',
  ...sameSubject(of),
  text: `${old?.inherited ? 'This overrides the schedule for all VMs. ' : ''}${ENDING}`,
  fields: fields(old?.job.location, old),
  plan: (v) =>
    call<'NewBackupSchedule'>(
      ['backup', 'schedule', of.name, policyOf(v).flags, of.kind === 'volume' && '--is-volume'],
      'PUT',
      '/v1/backups/schedules',
      { job: { name: of.name, vm: of.kind === 'vm', location: v.repository }, ...policyOf(v).body },
    ),
});

export const backupRuleAction = (location: string, old?: Api['BackupRule']): Action => ({
  label: 'Schedule all VMs',
  title: 'Schedule backups of all VMs',
  role: 'admin',
  text: `This includes VMs that are created later. A VM's own schedule overrides it. ${ENDING}`,
  fields: [
    ...fields(old?.location, old).filter((field) => field.key !== 'repository'),
    { key: 'except', label: 'VMs to leave out', optional: true, value: old?.except?.join(' ') },
  ],
  plan(v) {
    const { isOn, body, flags } = policyOf({ ...v, repository: location });
    const except = isOn ? words(v.except) : [];
    const command = ['backup', 'schedule', '--all', flags, isOn && ['--except', except.join(',')]];
    return call<'BackupRule'>(command, 'PUT', '/v1/backups/rules', { location, except, ...body });
  },
});
