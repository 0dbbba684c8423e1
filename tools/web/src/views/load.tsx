// The load of the cluster, a node or a VM over time.

import { useGet } from '../api/client';
import { bytes, cores, figure, latency, rate, some, url } from '../format';
import { parameter } from '../router';
import type { Api } from '../types';
import { Charts, type Curve } from '../ui/chart';
import { Card, Loading, UrlSwitch } from '../ui/layout';

const CURVES: Curve<Api['Sample']>[] = [
  { title: 'CPU', format: cores, least: 200, lines: { CPU: (at) => at.cpu } },
  { title: 'Memory', format: bytes, lines: { Memory: (at) => at.memory } },
  {
    title: 'Throughput',
    format: rate,
    least: 65536,
    lines: { Read: (at) => at.bytes_read, Written: (at) => at.bytes_written },
  },
  { title: 'IOPS', format: figure, lines: { Reads: (at) => at.reads, Writes: (at) => at.writes } },
  { title: 'Latency', format: latency, lines: { Latency: (at) => at.latency_us } },
  { title: 'Stored', format: bytes, lines: { Stored: (at) => at.stored } },
];

export function LoadCard({ of }: { of: string }) {
  const seconds = { day: 86400, week: 604800 }[parameter('range')] ?? 3600;
  const { data, error } = useGet<Api['History']>(
    url`/v1/history?of=${of}&seconds=${seconds}`,
    seconds > 3600 ? 150 : 10,
  );
  return (
    <Card
      title="Load"
      tools={
        <UrlSwitch
          name="range"
          choices={[
            ['', 'Hour'],
            ['day', 'Day'],
            ['week', 'Week'],
          ]}
        />
      }
    >
      {data ? (
        <Charts curves={of.startsWith('vm/') ? CURVES.slice(0, -1) : CURVES} points={data.samples} step={data.step} />
      ) : (
        <Loading error={error} />
      )}
      {!!data?.missing.length && <small>What {some(data.missing)} measured may be missing.</small>}
    </Card>
  );
}
