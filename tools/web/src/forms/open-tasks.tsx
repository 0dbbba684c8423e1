// Unfinished tasks, with controls to cancel one or to resume its upload after a reload.

import { cancelAction } from '../actions/tasks';
import { resumeUpload, sending } from '../api/uploads';
import { capital, some } from '../format';
import { me, openTasks } from '../state';
import type { Task } from '../types';
import { Card, Item } from '../ui/layout';
import { TaskProgress } from '../ui/progress';
import { complain } from '../ui/toasts';
import { ActionButton } from './menu';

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
