// The progress of tasks, and the way to go on with an upload after a reload.

import { cancelAction } from '../actions/tasks';
import type { Task } from '../api/types';
import { resumeUpload, sending } from '../api/uploads';
import { bytes, capital, some, sum } from '../format';
import { isOpen, me, openTasks } from '../state';
import { Card, Item } from './layout';
import { Badge } from './marks';
import { ActionButton } from './menu';
import { complain } from './toasts';

export const ProgressBar = ({ label, done, total }: { label: string; done: number; total: number }) => (
  <div class="progress">
    <div class="spread">
      <small>{label}</small>
      {total > 0 && <small>{Math.min(100, Math.floor((100 * done) / total))} %</small>}
    </div>
    <progress aria-label={label} value={total ? done : 0} max={total || 1} />
  </div>
);

export function TaskProgress({ task }: { task: Task }) {
  if (task.state === 'uploading') {
    const total = sum(task.uploads, (upload) => upload.size);
    return (
      <ProgressBar label={`${bytes(task.received)} of ${bytes(total)} uploaded`} done={task.received} total={total} />
    );
  }
  const { what, done, total } = task.progress ?? {
    what: task.state === 'waiting' ? 'waiting for its turn' : 'working',
    done: 0,
    total: 0,
  };
  return <ProgressBar label={capital(what) + (done && !total ? `: ${bytes(done)}` : '')} done={done} total={total} />;
}

export const TaskBadge = ({ task }: { task: Task }) => (
  <Badge state={isOpen(task) && task.cancelled ? 'cancelling' : task.state === 'running' ? 'working' : task.state} />
);

function Resume({ task }: { task: Task }) {
  if (task.state !== 'uploading' || task.user !== me.value?.name || sending.value.includes(task.id)) return null;
  return (
    <label class="button primary">
      Pick {some(task.uploads.map((upload) => upload.file))} to resume
      <input
        class="unseen"
        type="file"
        multiple={task.uploads.length > 1}
        onChange={({ currentTarget }) => {
          resumeUpload(task, [...(currentTarget.files ?? [])]).catch(complain);
          currentTarget.value = '';
        }}
      />
    </label>
  );
}

export function OpenTasks({ where }: { where: (task: Task) => boolean }) {
  const all = openTasks.value.filter(where).slice(-5);
  return all.length ? (
    <Card flush>
      {all.map((task) => (
        <Item key={task.id} tone="busy" title={capital(task.title)} text={<TaskProgress task={task} />}>
          <Resume task={task} />
          <ActionButton action={cancelAction(task)} />
        </Item>
      ))}
    </Card>
  ) : null;
}
