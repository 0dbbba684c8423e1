// The files inside a backup or a snapshot.

import { useEffect, useState } from 'preact/hooks';
import { get, getFile } from '../api/client';
import { bytes, count, matcher, messageOf, shortDate, url } from '../format';
import { go, parameter } from '../router';
import type { Api } from '../types';
import { Icon } from '../ui/icon';
import { Card, Empty, Filter, Page } from '../ui/layout';
import { download, Notice } from '../ui/marks';
import { type Column, Table } from '../ui/table';
import { toast } from '../ui/toasts';

/** Without KVM it takes minutes to open the disks. */
const OPEN_SECONDS = 900;
const query = (all: Record<string, string>) => new URLSearchParams(Object.entries(all).filter(([, value]) => value));

function useListing(address: string) {
  const [result, setResult] = useState<{ address?: string; data?: Api['FileListing']; error?: string }>({});
  useEffect(() => {
    let isWanted = true;
    get<Api['FileListing']>(address, { seconds: OPEN_SECONDS })
      .then(
        (data) => ({ data, error: undefined }),
        (error) => ({ error: messageOf(error) }),
      )
      .then((answer) => isWanted && setResult((old) => ({ ...old, ...answer, address })));
    return () => {
      isWanted = false;
    };
  }, [address]);
  return { ...result, isLoading: result.address !== address };
}

/** One download at a time, since its node answers one question after the other. */
function useDownload() {
  const [current, setCurrent] = useState<{ name: string; abort: AbortController }>();
  async function save(address: string, name: string) {
    const abort = new AbortController();
    setCurrent({ name, abort });
    try {
      download(name, await getFile(address, abort.signal));
    } catch (error) {
      if (!abort.signal.aborted) toast('bad', `${name} was not saved: ${messageOf(error)}`);
    }
    setCurrent(undefined);
  }
  return { current, save };
}

export function GuestFiles({ kind, name, at }: { kind: string; name: string; at: string }) {
  const repository = parameter('repository');
  const { current, save } = useDownload();
  const source = { name, at, repository, volume: String(kind === 'volume') };
  const { data, error, isLoading } = useListing(
    `/v1/files?${query({ ...source, file_system: parameter('device'), path: parameter('path') })}`,
  );
  const link = (path: string[], device = data?.file_system ?? '') =>
    url`#/files/${kind}/${name}/${at}?` + query({ repository, device, path: `/${path.join('/')}` });
  const parts = (data?.path ?? '')
    .split('/')
    .filter(Boolean)
    .slice(0, data?.directory ? undefined : -1);
  const content = (file: string) =>
    `/v1/files/content?${query({ ...source, file_system: data?.file_system ?? '', path: `/${[...parts, file].join('/')}` })}`;
  const columns: Column<Api['GuestFile']>[] = [
    {
      title: 'Name',
      sort: (file) => file.name,
      cell: (file) => (
        <span class="named" title={file.name}>
          <Icon name={file.kind === 'directory' ? 'directory' : file.kind === 'link' ? 'out' : 'file'} />
          {['directory', 'link'].includes(file.kind) ? (
            <a href={link([...parts, file.name])}>{file.name}</a>
          ) : (
            file.name
          )}
        </span>
      ),
    },
    {
      title: 'Size',
      width: 110,
      from: 480,
      kind: 'number',
      cell: (file) => file.kind === 'file' && bytes(file.size),
      sort: (file) => file.size,
    },
    {
      title: 'Changed',
      width: 150,
      from: 640,
      kind: 'number',
      cell: (file) => shortDate(Math.min(file.time, 2 ** 37)),
      sort: (file) => file.time,
    },
    {
      title: 'Download',
      head: <span class="unseen">Download</span>,
      width: 120,
      kind: 'control',
      cell: (file) =>
        ['file', 'directory'].includes(file.kind) && (
          <button
            type="button"
            class="quiet"
            disabled={!!current}
            aria-label={`Download ${file.name}`}
            onClick={() => save(content(file.name), file.name + (file.kind === 'file' ? '' : '.tar'))}
          >
            Download
          </button>
        ),
    },
  ];
  const matches = matcher(parameter('q'));
  return (
    <Page
      title={`Files of ${name}`}
      up={repository ? ['#/backups', 'Backups'] : [url`#/${kind}s/${name}/history`, name]}
      about={repository ? `Backup ${at.slice(0, 12)}` : `Snapshot ${at}`}
    >
      <Notice tone="busy" text={isLoading && (data ? 'Reading…' : 'Opening the disks. This can take a minute.')} />
      <Notice tone="busy" text={current && `Fetching ${current.name}. Keep this page open until it is saved.`}>
        <button type="button" onClick={() => current?.abort.abort()}>
          Cancel
        </button>
      </Notice>
      <Notice tone="bad" text={!isLoading && error} />
      <Notice tone="warn" text={data?.warnings.join('\n')} />
      {data && (
        <Card flush>
          <div class="toolbar">
            <nav class="row grow" aria-label="Path">
              {['Top', ...parts].map((part, depth) => (
                <a key={depth} class="button quiet" href={link(parts.slice(0, depth))}>
                  {part} /
                </a>
              ))}
            </nav>
            <select
              class="filter"
              aria-label="File system"
              value={data.file_system}
              onChange={(event) => go(link([], event.currentTarget.value))}
            >
              {data.file_systems.map((one) => (
                <option key={one.device} value={one.device}>
                  {one.device} ({one.kind})
                </option>
              ))}
            </select>
            <Filter label="Filter by name" />
          </div>
          {data.files.length ? (
            <Table
              key={data.path}
              label="Files"
              rows={data.files.filter((file) => matches(file.name))}
              columns={columns}
              id={(file) => file.name}
            />
          ) : (
            <Empty icon="directory" title="This directory is empty" />
          )}
        </Card>
      )}
      <Notice
        tone="warn"
        text={!!data?.more && `${count(data.more, 'more file')} cannot be listed. A download of the directory has all.`}
      />
    </Page>
  );
}
