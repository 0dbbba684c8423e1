// What can be done with several VMs at once. What takes time is one task, which goes on without the page.

import { count } from '../format';
import type { Api, Vm } from '../types';
import { type Action, type Step, table, type Values } from './action';
import { backupScheduleAction } from './backup-schedules';
import { deletionOf } from './delete-vms';
import { same } from './guards';
import { historyActions, keepOf } from './history';
import { namesOf, repositoryField } from './parts';
import { vmActions } from './vms';

/** The action of one VM gives the fields, and the command for each. */
function each(
  label: string,
  all: Vm[],
  one: (vm: Vm) => Action,
  work?: (v: Values) => Omit<Api['EachVm'], 'vms'>,
): Action {
  const [vms, first] = [all.map((vm) => vm.name), all[0] && one(all[0])];
  return {
    label,
    title: `${label}: ${count(vms.length, 'VM')}`,
    role: first?.role ?? 'operator',
    applies: vms.length > 0,
    ...same('vm', vms),
    text: `${label.startsWith('Schedule') ? 'This replaces the schedule of each VM. ' : ''}${first?.text ?? ''}`,
    lists: [{ label: 'VMs', names: vms }],
    fields: first?.fields,
    background: !!work,
    plan(v): Step | Step[] {
      const steps = all.flatMap((vm) => one(vm).plan(v, {}));
      return work
        ? { commands: steps.flatMap((step) => step.commands), work: { 'each-vm': { vms, ...work(v) } }, files: [] }
        : steps;
    },
  };
}

/** Adds the selected VMs that an action does not apply to, so that its dialog accounts for all. */
const leaving = (why: string, left: Vm[], action: Action): Action => ({
  ...action,
  lists: [...(action.lists ?? []), { label: `Left out, because they ${why}`, names: namesOf(left) }],
});

export function selectionActions(all: Vm[]) {
  const [off, on] = [all.filter((vm) => vm.state === 'stopped'), all.filter((vm) => vm.state !== 'stopped')];
  const history = ({ name }: Vm) => historyActions({ kind: 'vm', name }, { daily: 7 });
  const isDeletable = (vm: Vm) => vm.state === 'stopped' && !vm.protected && !vm.standby;
  const deletable = all.filter(isDeletable);
  return table({
    start: leaving('are not stopped', on, {
      ...each(
        'Start',
        off,
        (vm) => vmActions(vm).start,
        () => ({ verb: 'start' }),
      ),
      fields: [],
    }),
    stop: leaving(
      'are stopped',
      off,
      each(
        'Shut down',
        on,
        (vm) => vmActions(vm).stop,
        () => ({ verb: 'stop' }),
      ),
    ),
    snapshot: each(
      'Snapshot',
      all,
      (vm) => history(vm).snapshot,
      (v) => ({ verb: 'snapshot', snapshot: v.name }),
    ),
    backUp: {
      ...each(
        'Back up',
        all,
        (vm) => history(vm).backUp,
        (v) => ({ verb: 'backup', repository: v.repository }),
      ),
      fields: [repositoryField()],
    },
    reboot: leaving(
      'are stopped',
      off,
      each(
        'Restart',
        on,
        (vm) => vmActions(vm).reboot,
        () => ({ verb: 'reboot' }),
      ),
    ),
    schedule: each(
      'Schedule snapshots',
      all,
      (vm) => history(vm).schedule,
      (v) => ({ verb: 'schedule', schedule: keepOf(v) }),
    ),
    scheduleBackups: each('Schedule backups', all, ({ name }) => backupScheduleAction({ kind: 'vm', name })),
    remove: leaving(
      'run, are protected or are standbys',
      all.filter((vm) => !isDeletable(vm)),
      {
        ...deletionOf(deletable),
        title: `Delete: ${count(deletable.length, 'VM')}`,
        applies: deletable.length > 0,
        text: 'This cannot be undone. Their backups stay.',
        lists: [{ label: 'VMs', names: namesOf(deletable) }],
        confirm: `delete ${deletable.length}`,
      },
    ),
  });
}
