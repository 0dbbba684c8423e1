// The snapshots and backups of a VM or volume on one time axis, and their schedules.

import { Fragment } from 'preact';
import type { Action } from '../actions/action';
import { backupScheduleAction } from '../actions/backup-schedules';
import { backupActions, historyActions, snapshotActions, snapshotsPath } from '../actions/history';
import { useBackups } from '../api/backups';
import { useGet } from '../api/client';
import { bytes, capital, date, duration, now, scheduleText, shortDate, timingText } from '../format';
import { ActionButton, menuColumn } from '../forms/menu';
import { backupSettings } from '../state';
import type { Api, Subject } from '../types';
import { Icon } from '../ui/icon';
import { Card, Empty, Item, Loading } from '../ui/layout';
import { Notice } from '../ui/marks';
import { type Column, Table } from '../ui/table';

interface Moment {
  id: string;
  kind: 'snapshot' | 'backup';
  name: string;
  time: number;
  kept: string;
  added?: number | null;
  frees?: number | null;
  actions: () => Record<string, Action>;
}

const keptText = (keep: Api['Keep']) =>
  keep === 'forever' ? 'Until deleted' : 'until' in keep ? `Until ${shortDate(keep.until)}` : 'By schedule';
/** A backup keeps its snapshot, so that the next one reads only what has changed. */
const isBase = (name: string) => /^backup-[0-9a-f]{8}-/.test(name);
const amount = (value?: number | null) => typeof value === 'number' && bytes(value);

const COLUMNS: Column<Moment>[] = [
  {
    title: 'Name',
    cell: (one) => (
      <span class="named" title={one.name}>
        <Icon name={one.kind} />
        {one.name}
      </span>
    ),
  },
  { title: 'Kind', width: 100, from: 560, cell: (one) => capital(one.kind), sort: (one) => one.kind },
  { title: 'Taken', width: 130, cell: (one) => shortDate(one.time), sort: (one) => one.time },
  { title: 'Kept', width: 190, from: 950, cell: (one) => one.kept },
  {
    title: 'Added',
    width: 100,
    from: 720,
    kind: 'number',
    cell: (one) => amount(one.added),
    sort: (one) => one.added ?? 0,
  },
  {
    title: 'Frees',
    width: 100,
    from: 720,
    kind: 'number',
    cell: (one) => amount(one.frees),
    sort: (one) => one.frees ?? 0,
  },
  menuColumn(
    (one) => one.name,
    (one) => one.actions(),
  ),
];

/** The table below has the same facts. */
function Axis({ moments }: { moments: Moment[] }) {
  const span = Math.max(60, now() - moments[moments.length - 1].time);
  return (
    <div class="axis" aria-hidden="true">
      {['snapshot', 'backup'].map((kind) => (
        <Fragment key={kind}>
          <small>{capital(kind)}s</small>
          <div class={`lane ${kind}`}>
            {moments
              .filter((one) => one.kind === kind)
              .map((one) => (
                <i
                  key={one.id}
                  title={`${one.name}, ${date(one.time)}`}
                  style={{ right: `${(100 * Math.max(0, now() - one.time)) / span}%` }}
                />
              ))}
          </div>
        </Fragment>
      ))}
      <span />
      <div class="spread">
        <small>{duration(span)} ago</small>
        <small>now</small>
      </div>
    </div>
  );
}

export function Timeline({ of }: { of: Subject }) {
  const { data, error } = useGet<Api['SnapshotList']>(snapshotsPath(of), 15);
  const { backups, errors } = useBackups();
  const isMine = (one: { name: string; vm: boolean }) => one.name === of.name && one.vm === (of.kind === 'vm');
  const schedules = backupSettings.value?.schedules.filter(({ job }) => isMine(job)) ?? [];
  const { snapshot, backUp, schedule } = historyActions(of, data?.schedule);
  const moments = [
    ...(data?.snapshots ?? []).toReversed().map(
      (one): Moment => ({
        ...one,
        id: one.name,
        kind: 'snapshot',
        name:
          (isBase(one.name) ? 'Base of the next backup' : one.name) +
          (one.mixed ? ' (not crash-consistent)' : '') +
          (one.doubtful ? ' (doubtful)' : ''),
        kept: isBase(one.name) ? 'Until the next backup' : keptText(one.keep),
        actions: () => snapshotActions(of, one),
      }),
    ),
    ...(backups ?? [])
      .filter(({ belongs_to, vm }) => isMine({ name: belongs_to ?? '', vm }))
      .map(
        (one): Moment => ({
          ...one,
          kind: 'backup',
          name: `Backup in ${one.repository}`,
          kept: one.scheduled && !one.orphaned ? 'By schedule' : 'Until deleted',
          actions: () => backupActions(one),
        }),
      ),
  ].sort((a, b) => b.time - a.time);
  const keeps = (keep: Api['Retention'] = {}) => (scheduleText(keep) ? `Keeps ${scheduleText(keep)}` : 'No schedule');
  return (
    <>
      <Notice tone="warn" text={[error ?? [], errors].flat().join('\n')} />
      <div class="columns">
        <Card flush>
          <Item icon="snapshot" title="Snapshots" text={keeps(data?.schedule)}>
            {data && <ActionButton action={schedule} />}
          </Item>
        </Card>
        <Card flush>
          {(schedules.length ? schedules : [undefined]).map((one) => (
            <Item
              key={one?.job.location}
              icon="backup"
              tone={one?.last?.error ? 'bad' : undefined}
              title="Backups"
              text={one?.last?.error ?? keeps(one?.keep) + (one ? `; runs ${timingText(one)}` : '')}
            >
              <ActionButton action={backupScheduleAction(of, one)} />
            </Item>
          ))}
        </Card>
      </div>
      <Card
        flush
        title="Points in time"
        tools={
          <>
            <ActionButton action={backUp} />
            <ActionButton primary action={snapshot} />
          </>
        }
      >
        {moments.length ? (
          <>
            <Axis moments={moments} />
            <Table label="Snapshots and backups" rows={moments} columns={COLUMNS} id={(one) => one.id} />
          </>
        ) : (data || error) && backups ? (
          <Empty
            icon="snapshot"
            title="No snapshots or backups yet"
            text="A snapshot undoes a mistake in a moment. A backup survives the loss of the whole cluster."
          />
        ) : (
          <Loading />
        )}
      </Card>
    </>
  );
}
