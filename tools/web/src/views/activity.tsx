// Tasks and events, by user and subject.

import type { ComponentChildren } from 'preact';
import { cancelAction } from '../actions/tasks';
import { useGet } from '../api/client';
import { capital, date, duration, matcher, shortDate } from '../format';
import { ActionButton } from '../forms/menu';
import { OpenTasks } from '../forms/open-tasks';
import { parameter, setParameter } from '../router';
import { isOpen, lastEvent, tasks } from '../state';
import type { Api, Task } from '../types';
import { Copyable } from '../ui/copyable';
import { openDialog } from '../ui/dialog';
import { Card, Empty, Facts, Filter, Loading, Page, Tabs } from '../ui/layout';
import { Badge, Notice, Prose, type Tone, When } from '../ui/marks';
import { TaskBadge, TaskProgress } from '../ui/progress';
import { type Column, Table } from '../ui/table';
import { readable } from './readable';

const userOf = (task: Task) =>
  task.user || (['scheduled-backup', 'standby-round'].includes(task.kind) ? 'Schedule' : 'API token');
const took = (task: Task) => task.ended && duration(Math.max(1, task.ended - task.time));
const opener = (text: string, title: string, body: ComponentChildren) => (
  <button type="button" class="link" title={text} onClick={() => openDialog(title, body)}>
    {text}
  </button>
);

function TaskDetail({ id }: { id: string }) {
  const task = tasks.value.find((one) => one.id === id);
  if (!task) return <p>This task is no longer kept.</p>;
  return (
    <div class="stack">
      <Facts
        of={{
          State: <TaskBadge task={task} />,
          User: userOf(task),
          Node: task.node,
          Submitted: date(task.time),
          Took: took(task),
          Attempts: task.attempt > 1 && task.attempt,
        }}
      />
      {isOpen(task) && <TaskProgress task={task} />}
      <Notice tone="warn" text={task.notes.join('\n')} />
      <Notice tone="bad" text={task.error} />
      <Copyable label="On the command line" text={`unibody task show ${id}`} />
      <ActionButton action={cancelAction(task)} />
    </div>
  );
}

const OF_TASKS: Column<Task>[] = [
  { title: 'Task', cell: (task) => opener(capital(task.title), capital(task.title), <TaskDetail id={task.id} />) },
  { title: 'State', width: 120, cell: (task) => <TaskBadge task={task} />, sort: (task) => task.state },
  { title: 'User', width: 130, from: 640, cell: userOf, sort: userOf },
  { title: 'Node', width: 110, from: 900, cell: (task) => task.node },
  { title: 'Submitted', width: 140, from: 500, cell: (task) => <When time={task.time} />, sort: (task) => task.number },
  { title: 'Took', width: 120, from: 780, kind: 'number', cell: took },
];

type Happening = Api['EventRecord'];
const TONES: Record<string, Tone> = {
  'node-lost': 'bad',
  'disk-failed': 'bad',
  diverged: 'bad',
  'cut-off': 'warn',
  'node-back': 'good',
  'disk-back': 'good',
  reconnected: 'good',
};

/** The address of a request has a column of its own, and success goes without saying. */
const gist = ({ kind, text }: Happening) =>
  readable(
    kind === 'request'
      ? capital(text.replace(/, asked from \S+(?=: )/, '').replace(/: done(?=$|\. Changed: )/, ''))
      : text.replace(/^(node|disk|volume|the) /, capital),
  );

const OF_EVENTS: Column<Happening>[] = [
  { title: 'Time', width: 130, cell: (one) => shortDate(one.time), sort: (one) => one.number },
  {
    title: 'Kind',
    width: 130,
    from: 760,
    cell: (one) => <Badge tone={TONES[one.kind]} state={one.kind.replace(/^vm/, 'VM')} />,
    sort: (one) => one.kind,
  },
  {
    title: 'Event',
    cell: (one) =>
      opener(
        gist(one),
        'Event',
        <Facts
          of={{
            What: <Prose text={one.text} />,
            Time: date(one.time),
            Subject: readable(one.subject),
            User: one.user,
            'Recorded by': one.node,
          }}
        />,
      ),
  },
  { title: 'Subject', width: 140, from: 940, cell: (one) => readable(one.subject), sort: (one) => one.subject },
  { title: 'User', width: 120, from: 620, cell: (one) => one.user, sort: (one) => one.user ?? '' },
];

function UserFilter({ users }: { users: (string | undefined)[] }) {
  return (
    <select
      aria-label="User"
      value={parameter('user')}
      onChange={(event) => setParameter('user', event.currentTarget.value)}
    >
      <option value="">All users</option>
      {[...new Set(users)]
        .filter(Boolean)
        .sort()
        .map((user) => (
          <option key={user}>{user}</option>
        ))}
    </select>
  );
}

const isByUser = (user?: string) => !parameter('user') || user === parameter('user');

export function Events({ about }: { about?: string }) {
  const { data, error } = useGet<Happening[]>('/v1/events', 60, lastEvent.value);
  if (!data) return <Loading error={error} />;
  const all = data
    .filter((one) => !about || one.subject === about || one.text.split(/[\s/:,"()]/).includes(about))
    .reverse();
  const matches = matcher(parameter('q'));
  return (
    <Card flush>
      {all.length ? (
        <>
          <div class="toolbar">
            <Filter label="Filter by subject or text" />
            <UserFilter users={all.map((one) => one.user)} />
          </div>
          <Table
            label="Events"
            rows={all.filter(
              (one) => isByUser(one.user) && matches(readable(`${one.subject} ${one.kind} ${one.text}`)),
            )}
            columns={OF_EVENTS}
            id={(one) => one.number}
          />
        </>
      ) : (
        <Empty icon="activity" title="Nothing has happened lately" />
      )}
    </Card>
  );
}

function Tasks() {
  const matches = matcher(parameter('q'));
  return (
    <>
      <OpenTasks where={() => true} />
      <Card flush>
        {tasks.value.length ? (
          <>
            <div class="toolbar">
              <Filter label="Filter by subject or state" />
              <UserFilter users={tasks.value.map(userOf)} />
            </div>
            <Table
              label="Tasks"
              rows={tasks.value.filter(
                (task) => isByUser(userOf(task)) && matches(`${task.title} ${task.subject} ${task.state}`),
              )}
              columns={OF_TASKS}
              id={(task) => task.id}
            />
          </>
        ) : (
          <Empty
            icon="activity"
            title="No tasks yet"
            text="Imports, backups and other long work appear here. They continue when you close the page."
          />
        )}
      </Card>
    </>
  );
}

export const Activity = ({ tab }: { tab: string }) => (
  <Page title="Activity">
    <Tabs
      root="#/activity"
      current={tab}
      tabs={[
        ['', 'Tasks'],
        ['events', 'Events'],
      ]}
    />
    {tab === 'events' ? <Events /> : <Tasks />}
  </Page>
);
