// Volumes and images: their lists, and one of them.

import { useMemo } from 'preact/hooks';
import {
  codeOf,
  limitOf,
  redundancyOf,
  salvageActions,
  stateOf,
  storageActions,
  volumeActions,
} from '../actions/volumes';
import { useGet } from '../api/client';
import { bytes, capital, count, duration, figure, MIB, matcher, url } from '../format';
import { ActionButton, Menu, menuColumn } from '../forms/menu';
import { OpenTasks } from '../forms/open-tasks';
import { parameter } from '../router';
import { allVolumes, images, loadOf, may, volumes } from '../state';
import type { Api, Task, Volume } from '../types';
import { Card, Empty, Facts, Filter, Missing, Page, UrlSwitch } from '../ui/layout';
import { Badge, LinkTo, Notice } from '../ui/marks';
import { type Column, Table } from '../ui/table';
import { Timeline } from './timeline';
import { iopsOf } from './vms/list';

const nameOf = (volume: Volume) => volume.name;
/** An open menu must not pass to a new volume of the same name. */
const idOf = (volume: Volume) => `${volume.name}/${volume.number}`;
const isImport = (task: Task) => task.kind === 'import';
const iops = (volume: Volume) => iopsOf(loadOf(`volume/${volume.name}`));

const COMMON: Column<Volume>[] = [
  { title: 'Name', cell: (one) => <LinkTo list="volumes" name={one.name} />, sort: nameOf },
  { title: 'State', width: 128, cell: (one) => <Badge state={stateOf(one)} />, sort: (one) => stateOf(one) ?? '' },
  { title: 'Size', width: 100, from: 420, kind: 'number', cell: (one) => bytes(one.size), sort: (one) => one.size },
  { title: 'Redundancy', width: 150, from: 720, cell: redundancyOf, sort: (one) => codeOf(one) ?? String(one.mirror) },
];
const OF_VOLUMES: Column<Volume>[] = [
  ...COMMON,
  { title: 'VM', from: 560, cell: (one) => <LinkTo list="vms" name={one.vm} />, sort: (one) => one.vm ?? '' },
  { title: 'Owner', width: 110, from: 860, cell: (one) => one.owner, sort: (one) => one.owner ?? '' },
  {
    title: 'Snapshots',
    width: 110,
    from: 1050,
    kind: 'number',
    cell: (one) => one.past?.snapshots,
    sort: (one) => one.past?.snapshots ?? 0,
  },
  { title: 'IOPS', width: 90, from: 950, kind: 'number', cell: (one) => iops(one) && figure(iops(one)), sort: iops },
  menuColumn(nameOf, volumeActions),
];
const OF_IMAGES: Column<Volume>[] = [
  ...COMMON,
  { title: 'Clones', width: 90, from: 820, kind: 'number', cell: (one) => one.past?.clones },
  {
    title: 'Use',
    width: 110,
    from: 540,
    cell: (one) => may('operator') && <a href={url`#/new-vm?image=${one.name}`}>New VM</a>,
  },
  menuColumn(nameOf, volumeActions),
];

export function VolumeList() {
  const [filter, state] = [parameter('q'), parameter('state')];
  const rows = useMemo(() => {
    const matches = matcher(filter);
    return volumes.value.filter(
      (one) =>
        (state !== 'unused' || !one.vm) &&
        (state !== 'trouble' || stateOf(one) !== 'healthy') &&
        matches(`${one.name} ${one.vm ?? ''} ${one.owner ?? ''}`),
    );
  }, [volumes.value, filter, state]);
  const create = <ActionButton primary action={storageActions().volume} />;
  return (
    <Page title="Volumes" tools={create}>
      <OpenTasks where={isImport} />
      <Card flush>
        {volumes.value.length ? (
          <>
            <div class="toolbar">
              <Filter label="Filter by name, VM or owner" />
              <UrlSwitch
                name="state"
                choices={[
                  ['', 'All'],
                  ['unused', 'Without VM'],
                  ['trouble', 'Not healthy'],
                ]}
              />
              <small class="end" role="status">
                {count(rows.length, 'volume')}
              </small>
            </div>
            <Table label="Volumes" rows={rows} columns={OF_VOLUMES} id={idOf} />
          </>
        ) : (
          <Empty
            icon="volume"
            title="No volumes yet"
            text="A volume is a virtual disk. Each new VM gets one automatically."
          >
            {create}
          </Empty>
        )}
      </Card>
    </Page>
  );
}

export function ImageList() {
  const add = <ActionButton primary action={storageActions().image} />;
  return (
    <Page title="Images" tools={add}>
      <OpenTasks where={isImport} />
      <Card flush>
        {images.value.length ? (
          <Table label="Images" rows={images.value} columns={OF_IMAGES} id={idOf} />
        ) : (
          <Empty
            icon="image"
            title="No images yet"
            text="Add a cloud image or an ISO once, and make any number of VMs from it in seconds."
          >
            {add}
          </Empty>
        )}
      </Card>
    </Page>
  );
}

function Salvage({ volume }: { volume: Volume }) {
  const { data, error } = useGet<Api['SalvagePlan']>(url`/v1/volumes/${volume.name}/salvage`, 10);
  const actions = data ? Object.values(salvageActions(volume, data)) : [];
  return (
    <Card
      title="Data that cannot be read"
      tools={actions.map((action) => <ActionButton key={action.label} action={action} />)}
    >
      <Notice tone="bad" text={capital(volume.unreadable ?? '')} />
      <Notice tone="bad" text={capital(volume.damage ?? '')} />
      <Notice tone="plain" text={data?.parts.length ? ['With a salvage:', ...data.lines].join('\n') : error} />
    </Card>
  );
}

export function VolumePage({ name }: { name: string }) {
  const volume = allVolumes.value.find((one) => one.name === name);
  const up: [string, string] = volume?.past?.image ? ['#/images', 'Images'] : ['#/volumes', 'Volumes'];
  if (!volume) return <Missing name={name} up={up} />;
  const { past, layout, coded, regions_to_heal, heal_seconds } = volume;
  const { grow, layout: rearrange, ...others } = volumeActions(volume);
  return (
    <Page
      title={name}
      up={up}
      badge={<Badge state={stateOf(volume)} />}
      tools={
        may('operator') && (
          <>
            <ActionButton action={grow} />
            <ActionButton action={rearrange} />
            <Menu of={name} actions={() => others} />
          </>
        )
      }
    >
      <Notice
        tone="warn"
        text={
          volume.unfinished &&
          'Its import or restore is still running, or was killed. In that case delete it, and start again. If it had finished, and the control state was restored since, keep it with `unibody volume salvage --acknowledge`.'
        }
      />
      <Notice tone="warn" text={volume.restoring} />
      {(volume.unreadable || volume.damage) && <Salvage volume={volume} />}
      <Notice tone="bad" text={volume.reason !== volume.unreadable ? volume.reason : undefined} />
      <Notice tone="plain" text={layout?.notes.join('\n')} />
      <OpenTasks where={(task) => task.subject === name} />
      <div class="columns">
        <Card title="Use">
          <Facts
            of={{
              Size: bytes(volume.size) + (volume.read_only ? ', read-only' : ''),
              VM: <LinkTo list="vms" name={volume.vm} />,
              Owner: <LinkTo list="nodes" name={volume.owner} />,
              Limit: limitOf(volume),
              'Clone of':
                past?.base &&
                (past.base.startsWith('#') ? 'A deleted volume' : <LinkTo list="volumes" name={past.base} />),
              Clones: past?.clones,
            }}
          />
        </Card>
        <Card title="Storage">
          <Facts
            of={{
              Redundancy: redundancyOf(volume),
              'In sync': volume.replicas && `${Math.floor((volume.in_sync * 100) / volume.replicas)} %`,
              'Left to heal':
                regions_to_heal &&
                bytes(regions_to_heal * MIB) + (heal_seconds ? `, about ${duration(heal_seconds)}` : ''),
              'Disk class': layout?.class ?? 'Any',
              'For cold data': layout?.cold_class,
              Coded:
                coded &&
                `${bytes(coded.coded)} of ${bytes(coded.data)}, which ${coded.saved < 0 ? 'costs' : 'saves'} ${bytes(Math.abs(coded.saved))}`,
              'Can lose': layout && count(layout.survives, 'failure domain'),
            }}
          />
        </Card>
      </div>
      {!past?.image && <Timeline of={{ kind: 'volume', name }} />}
    </Page>
  );
}
