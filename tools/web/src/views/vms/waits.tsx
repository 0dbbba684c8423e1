// What the requests of a running VM are waiting for.

import { useGet } from '../../api/client';
import { capital, url } from '../../format';
import type { Api } from '../../types';
import { Card } from '../../ui/layout';
import { ProgressBar } from '../../ui/progress';

const SHARES_MAX = 5;

export function WaitsCard({ vm }: { vm: string }) {
  const { data, error } = useGet<Api['Explanation']>(url`/v1/vms/${vm}/waits`, 3);
  return (
    <Card title="Disk waits">
      {data ? (
        <>
          <p>In the last two seconds, {data.verdict}.</p>
          {data.shares
            .filter((share) => share.percent >= 1)
            .slice(0, SHARES_MAX)
            .map((share) => (
              <ProgressBar key={share.what} label={capital(share.what)} done={Math.round(share.percent)} total={100} />
            ))}
          {data.notes.map((note) => (
            <small key={note}>{capital(note)}.</small>
          ))}
        </>
      ) : (
        <p>{error ?? 'Watching its requests…'}</p>
      )}
    </Card>
  );
}
