// A node with its memory, its VMs and its disks.

import { addDiskAction, diskActions, nodeActions } from '../../actions/hardware';
import { useGet } from '../../api/client';
import { bytes, capital, compareNames, cores, count, figure, rate, url } from '../../format';
import { Menu } from '../../forms/menu';
import { diskName, disks, healRates, isLeftOver, loadOf, may, usedOf, vms } from '../../state';
import type { Api, Disk, Host } from '../../types';
import { Icon } from '../../ui/icon';
import { Badge, LinkTo, Meter, Notice } from '../../ui/marks';
import { iopsOf } from '../vms/list';

const VMS_SHOWN = 12;
export const vmsOn = (node: Host) => vms.value.filter((vm) => vm.node === node.name && vm.state !== 'stopped');
export const disksOf = (node: Host) =>
  disks.value.filter((disk) => disk.node === node.name).sort((a, b) => compareNames(diskName(a), diskName(b)));
export const useDevices = (node?: Host) =>
  useGet<Api['Device'][]>(node?.alive ? url`/v1/nodes/${node.name}/devices` : undefined).data;
export const NodeBadge = ({ node }: { node: Host }) => (
  <Badge state={!node.alive ? 'offline' : node.draining ? 'draining' : node.maintenance ? 'maintenance' : 'online'} />
);

export function DiskRow({ disk, device, isPlain }: { disk: Disk; device?: Api['Device']; isPlain?: boolean }) {
  const { celsius, wear_percent, media_errors } = disk.health ?? {};
  const healing = healRates.value.get(disk.uuid);
  const facts = [
    typeof disk.free === 'number'
      ? `${bytes(usedOf(disk))} of ${bytes(disk.capacity)}`
      : isLeftOver(disk)
        ? 'It has no data of the cluster'
        : bytes(disk.capacity),
    disk.class,
    disk.encrypted && 'encrypted',
    device?.model,
    device?.serial && `serial ${device.serial}`,
    celsius && `${celsius} °C`,
    wear_percent && `${wear_percent} % worn`,
    media_errors && count(media_errors, 'media error'),
  ];
  const hasControls = may('admin') && !isPlain;
  return (
    <div class="disk">
      <div class="row">
        <strong class="grow" title={disk.name}>
          {diskName(disk)}
        </strong>

        <Badge state={disk.leaving && disk.state === 'online' ? 'leaving' : disk.state} />
        {hasControls && <Menu of={`${diskName(disk)} of ${disk.node}`} actions={() => diskActions(disk)} />}
      </div>
      <Meter value={usedOf(disk)} of={disk.capacity} />
      <div class="spread">
        <small>{facts.filter(Boolean).join(' · ')}</small>
        {hasControls && disk.uuid && (
          <a href={url`#/nodes/${disk.node}/replace/${disk.uuid}`}>
            Replace
            <span class="unseen">
              {' '}
              {diskName(disk)} of {disk.node}
            </span>
          </a>
        )}
      </div>
      <Notice tone="busy" text={!!healing && `Receives ${rate(healing)} of copies`} />
      <Notice tone="busy" text={disk.leaving && `Being removed: ${count(disk.replicas, 'chunk')} left`} />
      <Notice tone="warn" text={capital(disk.warning ?? disk.reason ?? '')} />
    </div>
  );
}

export function NodeBox({ node }: { node: Host }) {
  const devices = useDevices(node);
  const here = vmsOn(node);
  const load = loadOf(`node/${node.name}`);
  const reserved = node.memory - node.memory_free;
  return (
    <section class="card">
      <header>
        <span class="mark plain">
          <Icon name="node" />
        </span>
        <div class="grow">
          <h2>
            <LinkTo list="nodes" name={node.name} />
          </h2>
          <small>
            {[node.addresses[0], ...(node.web ?? []).map((address) => `web\u00a0${address}`)].join(' · ')} ·{' '}
            {node.witness ? 'witness' : node.role}
          </small>
        </div>
        <NodeBadge node={node} />
        {may('admin') && (
          <Menu of={node.name} actions={() => ({ add: addDiskAction(node, devices), ...nodeActions(node) })} />
        )}
      </header>
      <div class="body stack">
        {node.witness ? (
          <p class="muted">It only votes, and has no disks and VMs.</p>
        ) : (
          <>
            <div class="progress">
              <div class="spread">
                <strong>Memory</strong>
                <small>
                  {bytes(reserved)} of {bytes(node.memory)} reserved
                </small>
              </div>
              <Meter value={reserved} of={node.memory} />
            </div>
            <div class="spread">
              <strong>Load</strong>
              <small>{load && node.alive ? `${cores(load.cpu)} · ${figure(iopsOf(load))} IOPS` : 'Not known'}</small>
            </div>
            <div class="chips">
              {here.slice(0, VMS_SHOWN).map((vm) => (
                <LinkTo key={vm.name} list="vms" name={vm.name} />
              ))}
              {here.length > VMS_SHOWN && <a href={url`#/vms?q=node:${node.name}`}>{here.length - VMS_SHOWN} more</a>}
              {!here.length && <small>No VM runs here.</small>}
            </div>
          </>
        )}
        {node.notices?.map((text) => (
          <Notice key={text} tone="plain" text={text} />
        ))}
      </div>
      {disksOf(node).map((disk) => (
        <DiskRow key={disk.uuid || disk.name} disk={disk} device={devices?.find((one) => one.disk === disk.uuid)} />
      ))}
    </section>
  );
}
