// The progress of tasks.

import { bytes, capital, sum } from '../format';
import { isOpen } from '../state';
import type { Task } from '../types';
import { Badge } from './marks';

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
    what: task.state === 'waiting' ? 'queued' : 'working',
    done: 0,
    total: 0,
  };
  return <ProgressBar label={capital(what) + (done && !total ? `: ${bytes(done)}` : '')} done={done} total={total} />;
}

export const TaskBadge = ({ task }: { task: Task }) => (
  <Badge state={isOpen(task) && task.cancelled ? 'cancelling' : task.state === 'running' ? 'working' : task.state} />
);
