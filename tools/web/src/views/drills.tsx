// Drills: the one that runs, and the certificates of earlier ones.

import { useEffect, useMemo, useState } from 'preact/hooks';
import { cancelAction, drillAction } from '../actions/tasks';
import { useGet } from '../api/client';
import { bytes, capital, date, figure, latency, MIB, url } from '../format';
import { ActionButton } from '../forms/menu';
import { allVolumes, isOpen, live, loadOf, tasks } from '../state';
import type { DrillResult, Task } from '../types';
import { Charts, type Curve } from '../ui/chart';
import { Icon } from '../ui/icon';
import { Card, Empty, Item, Loading, Missing, Page } from '../ui/layout';
import { Badge, download, Notice, type Tone } from '../ui/marks';
import { TaskBadge } from '../ui/progress';
import { readable } from './readable';
import { iopsOf } from './vms/list';

interface Point {
  time: number;
  iops: number;
  us: number;
  exposed: number;
}
const CHUNK = 64 * MIB;
const curves = (latencyTitle: string): Curve<Point>[] => [
  { title: latencyTitle, format: latency, lines: { Latency: (at) => at.us } },
  { title: 'IOPS', format: figure, lines: { IOPS: (at) => at.iops } },
  { title: 'Data with one copy', format: bytes, least: CHUNK, lines: { 'One copy': (at) => at.exposed } },
];
const [LIVE, MEASURED] = [curves('Mean latency'), curves('Latency, 99th percentile')];

function LogLine({ step }: { step: string }) {
  const [, time, text = step] = /^\[\s*(.*?)\]\s*(.*)/.exec(step) ?? [];
  return (
    <p class="spread">
      {capital(readable(text).replace(/volume drill-\w+/, 'its volume'))}
      <small>{time}</small>
    </p>
  );
}

function Running({ task }: { task: Task }) {
  const [points, setPoints] = useState<Point[]>([]);
  const time = (live.value?.time_ms ?? 0) / 1000;
  useEffect(() => {
    const volume = allVolumes.value.find((one) => /^drill-[0-9a-f]+$/.test(one.name));
    const load = loadOf(`volume/${volume?.name}`);
    setPoints((old) => [
      ...old.slice(-3600),
      { time, iops: iopsOf(load), us: load?.latency_us ?? 0, exposed: (volume?.chunks_with_one_copy ?? 0) * CHUNK },
    ]);
  }, [time]);
  return (
    <Card
      title={capital(task.title)}
      tools={
        <>
          <TaskBadge task={task} />
          <ActionButton action={{ ...cancelAction(task), label: 'End drill' }} />
        </>
      }
    >
      <Charts curves={LIVE} points={points} step={5} />
      <div class="log" role="log">
        {task.steps.map((step, index) => (
          <LogLine key={index} step={step} />
        ))}
      </div>
    </Card>
  );
}

function Certificate({ task }: { task: Task }) {
  const { data, error } = useGet<{ result?: DrillResult }>(url`/v1/tasks/${task.id}`, 3600);
  const points = useMemo(
    () =>
      data?.result?.certificate?.curve.map((at) => ({
        time: task.time + at.at,
        iops: at.iops,
        us: at.p99_us,
        exposed: at.bytes_with_one_copy,
      })) ?? [],
    [data],
  );
  if (!data) return <Loading error={error} />;
  if (!data.result?.certificate)
    return (
      <Notice
        tone={task.error ? 'bad' : 'plain'}
        text={
          task.error ??
          (task.state === 'done' ? 'Only the last five certificates are kept.' : 'This drill was interrupted.')
        }
      />
    );
  const { certificate, html, status } = data.result;
  const [tone, verdict]: [Tone, string] =
    status === 0
      ? ['good', 'All checks passed']
      : status === 1
        ? ['bad', 'A check failed']
        : ['warn', 'Some checks were inconclusive'];
  return (
    <>
      <section class={`verdict ${tone}`}>
        <Icon name={tone} />
        <div>
          <h2>{verdict}</h2>
          <p>
            {readable(certificate.title).replace(/drill-[0-9a-f]+/, 'its own volume')} · {date(task.time)}
          </p>
        </div>
      </section>
      <Notice tone="warn" text={certificate.interrupted} />
      <Card
        flush
        title="Certificate"
        tools={
          <button
            type="button"
            onClick={() => download(`drill-${new Date(task.time * 1000).toISOString().slice(0, 10)}.html`, html)}
          >
            Download
          </button>
        }
      >
        {certificate.rows.map((row) => (
          <Item key={row.name} title={capital(row.name)} text={readable(row.text).replace(/; drill-\w+ is \w+/, '')}>
            <Badge state={row.verdict} />
          </Item>
        ))}
      </Card>
      {points.length > 1 && (
        <Card title="During the drill">
          <Charts isOver curves={MEASURED} points={points} step={Infinity} />
        </Card>
      )}
    </>
  );
}

export function Drills({ id }: { id: string }) {
  const all = tasks.value.filter((task) => task.kind === 'drill');
  const shown = id ? all.find((task) => task.id === id) : all[0];
  const start = <ActionButton primary action={drillAction()} />;
  if (id && !shown) return <Missing name="Drill" up={['#/drills', 'Drills']} />;
  return (
    <Page title="Drills" tools={start}>
      {!shown ? (
        <Card flush>
          <Empty
            icon="drill"
            title="Test a failure before it happens"
            text="A drill fails a disk or a node for a volume of its own, checks every write, and gives you a certificate."
          >
            {start}
          </Empty>
        </Card>
      ) : isOpen(shown) ? (
        <Running key={shown.id} task={shown} />
      ) : (
        <Certificate task={shown} />
      )}
      {all.length > 1 && (
        <Card flush title="Other drills">
          {all
            .filter((task) => task !== shown)
            .slice(0, 10)
            .map((task) => (
              <Item
                key={task.id}
                icon="drill"
                title={<a href={url`#/drills/${task.id}`}>{capital(task.title)}</a>}
                text={date(task.time)}
              >
                {task.state !== 'done' && <TaskBadge task={task} />}
              </Item>
            ))}
        </Card>
      )}
    </Page>
  );
}
