// All VMs, with actions for a selection.

import { useLayoutEffect, useMemo, useState } from 'preact/hooks';
import { namesOf } from '../../actions/parts';
import { selectionActions } from '../../actions/selection';
import { vmActions } from '../../actions/vms';
import { useBackups } from '../../api/backups';
import { bytes, cores, count, figure } from '../../format';
import { ActionButton, Menu, menuColumn } from '../../forms/menu';
import { OpenTasks } from '../../forms/open-tasks';
import { parameter } from '../../router';
import { loadOf, may, nodes, vmIdentities, vms } from '../../state';
import type { Api, Vm } from '../../types';
import { Card, Empty, Filter, Page, UrlSwitch } from '../../ui/layout';
import { Badge, LinkTo, When } from '../../ui/marks';
import { type Column, Table } from '../../ui/table';
import { addressesOf, filterVms } from './filter';

export const NewVmLink = () =>
  may('operator') ? (
    <div class="row">
      <a class="button" href="#/import-vm">
        Import VM
      </a>
      <a class="button primary" href="#/new-vm">
        New VM
      </a>
    </div>
  ) : null;
export const VmBadge = ({ vm }: { vm: Vm }) =>
  vm.cut_off ? (
    <Badge tone="bad" state="cut off" />
  ) : (
    <Badge state={vm.moving ? 'migrating' : vm.restoring ? 'restoring' : vm.standby ? 'standby' : vm.state} />
  );
export const iopsOf = (load?: Api['Load']) => (load ? load.reads + load.writes : 0);
const STATES = [
  ['', 'All'],
  ['running', 'Running'],
  ['stopped', 'Stopped'],
  ['other', 'Other'],
];

function useColumns(): Column<Vm>[] {
  const { backups, errors } = useBackups();
  const last = useMemo(
    () =>
      new Map(
        backups
          ?.filter((one) => one.vm)
          .reverse()
          .map((one) => [one.belongs_to, one.time]),
      ),
    [backups],
  );
  const load = (vm: Vm) => loadOf(`vm/${vm.name}`);
  const cpu = (vm: Vm) => load(vm)?.cpu ?? 0;
  const held = (vm: Vm) => (vm.state !== 'stopped' && load(vm)?.memory) || 0;
  const backedUp = (vm: Vm) => last.get(vm.name) ?? 0;
  return [
    {
      title: 'Name',
      cell: (vm) => (
        <>
          <LinkTo list="vms" name={vm.name} />
          <small title={vm.tags?.join(', ')}>
            {!!vm.pending?.length && <strong>Needs restart. </strong>}
            {vm.tags?.join(', ')}
          </small>
        </>
      ),
      sort: (vm) => vm.name,
    },
    { title: 'State', width: 112, cell: (vm) => <VmBadge vm={vm} />, sort: (vm) => vm.state },
    {
      title: 'Node',
      width: 110,
      from: 480,
      cell: (vm) => vm.state !== 'stopped' && vm.node,
      sort: (vm) => vm.node ?? '',
    },
    { title: 'Addresses', width: 140, from: 950, cell: (vm) => addressesOf(vm).join(', ') },
    {
      title: 'CPU load',
      width: 110,
      from: 820,
      kind: 'number',
      cell: (vm) => vm.state === 'running' && cores(cpu(vm)),
      sort: cpu,
    },
    { title: 'Memory', width: 100, from: 700, kind: 'number', cell: (vm) => bytes(vm.memory), sort: (vm) => vm.memory },
    {
      title: 'Holds',
      width: 100,
      from: 1150,
      kind: 'number',
      cell: (vm) => held(vm) > 0 && bytes(held(vm)),
      sort: held,
    },
    {
      title: 'IOPS',
      width: 90,
      from: 1050,
      kind: 'number',
      cell: (vm) => vm.state === 'running' && figure(iopsOf(load(vm))),
      sort: (vm) => iopsOf(load(vm)),
    },
    {
      title: 'Last backup',
      width: 140,
      from: 600,
      kind: 'number',
      cell: (vm) =>
        backedUp(vm) ? (
          <When time={backedUp(vm)} />
        ) : (
          backups && <span class="muted">{errors.length ? 'unknown' : 'never'}</span>
        ),
      sort: backedUp,
    },
    menuColumn((vm) => vm.name, vmActions),
  ];
}

const serialOf = (vm: Vm) => vmIdentities.value.get(vm.name)?.serial ?? 0;

/** The ticked rows, and a checkbox for any of the rows. A row that leaves the list comes back without its tick. */
function useSelection(rows: Vm[]) {
  const [picked, setPicked] = useState(new Set<number>());
  const isPicked = (vm: Vm) => picked.has(serialOf(vm));
  const selection = rows.filter(isPicked);
  useLayoutEffect(() => {
    if (selection.length < picked.size) setPicked(new Set(selection.map(serialOf)));
  });
  const box = (label: string, all: Vm[]) => (
    <input
      type="checkbox"
      aria-label={label}
      checked={all.every(isPicked)}
      indeterminate={all.some(isPicked) && !all.every(isPicked)}
      onChange={(event) => {
        const next = new Set(picked);
        for (const vm of all) next[event.currentTarget.checked ? 'add' : 'delete'](serialOf(vm));
        setPicked(next);
      }}
    />
  );
  return { selection, box };
}

export function VmList() {
  const state = parameter('state');
  const { found, explanation } = filterVms(parameter('q'), vms.value, namesOf(nodes.value));
  const rows = found.filter(
    (vm) => !state || state === (['running', 'stopped'].includes(vm.state) ? vm.state : 'other'),
  );
  const { selection, box } = useSelection(rows);
  const { start, stop, snapshot, backUp, ...rarer } = selectionActions(selection);
  const columns = useColumns();
  if (may('operator'))
    columns.unshift({
      title: 'Select',
      width: 44,
      kind: 'control',
      head: box('Select all', rows),
      cell: (vm) => box(`Select ${vm.name}`, [vm]),
    });
  return (
    <Page title="VMs" tools={<NewVmLink />}>
      <OpenTasks where={(task) => task.kind.endsWith('-vm') || task.kind === 'restore'} />
      <Card flush>
        {vms.value.length ? (
          <>
            <div class="toolbar">
              <Filter label="Filter by name, tag, node or address" />
              <UrlSwitch name="state" choices={STATES} />
              <small class="end" role="status">
                {selection.length ? `${figure(selection.length)} selected` : count(rows.length, 'VM')}
              </small>
              {[start, stop, snapshot, backUp].map((action) => (
                <ActionButton key={action.label} action={action} />
              ))}
              {selection.length > 0 && <Menu of="the selection" actions={() => rarer} />}
              {explanation && <small class="explanation">{explanation}</small>}
            </div>
            <Table label="VMs" rows={rows} columns={columns} id={serialOf} />
          </>
        ) : (
          <Empty
            icon="vm"
            title="No VMs yet"
            text="Begin with a cloud image, an installer, or the disk of a VM from elsewhere."
          >
            <NewVmLink />
          </Empty>
        )}
      </Card>
    </Page>
  );
}
