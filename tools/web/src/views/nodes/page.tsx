// All nodes by failure domain, and one node.

import { Fragment } from 'preact';
import { addDiskAction, nodeActions } from '../../actions/hardware';
import { bytes } from '../../format';
import { ActionButton } from '../../forms/menu';
import { OpenTasks } from '../../forms/open-tasks';
import { live, may, nodes } from '../../state';
import type { Host } from '../../types';
import { Copyable } from '../../ui/copyable';
import { openDialog } from '../../ui/dialog';
import { Card, Facts, Missing, Page } from '../../ui/layout';
import { StepItem } from '../../ui/steps';
import { LoadCard } from '../load';
import { Verdict } from '../verdict';
import { NodeBox, useDevices } from './box';

const UP: [string, string] = ['#/nodes', 'Nodes'];

const Joining = () => (
  <ol class="steps">
    <StepItem
      number={1}
      title="Get a token for new nodes"
      text="It gives full access to the cluster, so it never enters a browser. It expires after 24 hours."
    >
      <Copyable label="On any node" text="unibody node token" />
    </StepItem>
    <StepItem
      number={2}
      title="Set up the new machine"
      text="Install the package there. The command asks for the token, an address and disks."
    >
      <Copyable label="On the new machine" text="unibody setup" />
    </StepItem>
    <StepItem number={3} title="Wait for it to join" text="It appears here, and data spreads to its disks." />
  </ol>
);

function Space() {
  const space = live.value?.status.space;
  if (!space) return null;
  const text = (one: { disks: number; usable: number; spare?: boolean | null }) =>
    `${bytes(one.disks)} of disks can hold ${bytes(one.usable)} of volumes with two copies, ${one.spare ? 'with' : 'without'} room to heal after the loss of a node`;
  return (
    <Card title="Space">
      <Facts
        of={{
          'All disks': text(space),
          ...Object.fromEntries((space.classes ?? []).map((one) => [`Class ${one.class}`, text(one)])),
          Provisioned: `${bytes(space.promised)} of disks, if all volumes were full`,
        }}
      />
    </Card>
  );
}

export function AllNodes() {
  const domains = [...new Set(nodes.value.map((node) => node.domain))];
  const boxes = (all: Host[]) => (
    <div class="boxes">
      {all.map((node) => (
        <NodeBox key={node.name} node={node} />
      ))}
    </div>
  );
  return (
    <Page
      title="Nodes"
      tools={
        may('admin') && (
          <button type="button" class="primary" onClick={() => openDialog('Add a node', <Joining />)}>
            Add node
          </button>
        )
      }
    >
      <Verdict />
      <OpenTasks where={(task) => task.kind === 'add-disk'} />
      {domains.length === nodes.value.length
        ? boxes(nodes.value)
        : domains.map((domain) => (
            <Fragment key={domain}>
              <h2>Failure domain {domain}</h2>
              {boxes(nodes.value.filter((node) => node.domain === domain))}
            </Fragment>
          ))}
      <Space />
    </Page>
  );
}

export function NodePage({ name }: { name: string }) {
  const node = nodes.value.find((one) => one.name === name);
  const devices = useDevices(node);
  if (!node) return <Missing name={name} up={UP} />;
  const { maintain, endMaintenance, endDrain, failOver } = nodeActions(node);
  return (
    <Page
      title={name}
      up={UP}
      tools={[addDiskAction(node, devices), maintain, endMaintenance, endDrain, failOver].map((action) => (
        <ActionButton key={action.label} action={action} />
      ))}
    >
      <NodeBox node={node} />
      <LoadCard of={`node/${name}`} />
    </Page>
  );
}
