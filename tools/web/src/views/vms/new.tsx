// The form for a new VM, with an estimate of the headroom that it leaves.

import { type Action, isOffered } from '../../actions/action';
import { newVmAction } from '../../actions/new-vm';
import { namesOf } from '../../actions/parts';
import { sending } from '../../api/uploads';
import { bytes, parseSize, sum } from '../../format';
import { ActionForm } from '../../forms/form';
import { OpenTasks } from '../../forms/open-tasks';
import { parameter } from '../../router';
import { live, nodes, servers, vms } from '../../state';
import type { Host } from '../../types';
import { Page } from '../../ui/layout';
import { Notice } from '../../ui/marks';

function Headroom({ memory, ha }: { memory: number; ha: boolean }) {
  const risks = live.value?.status.risks;
  const fitting = servers.value.filter((node) => node.memory_free >= memory);
  if (!fitting.length)
    return (
      <Notice tone="warn" text={`No node has ${bytes(memory)} of memory free. The VM would wait until one has.`} />
    );
  if (!risks || Object.keys(risks).length)
    return (
      <Notice
        tone="warn"
        text="It fits, but the cluster already cannot tolerate the failure of some nodes. The overview says why."
      />
    );
  const survives = ({ domain }: Host) => {
    const lost = namesOf(nodes.value.filter((node) => node.domain === domain));
    const needed = sum(vms.value, (vm) =>
      vm.state !== 'stopped' && vm.ha !== false && lost.includes(vm.node ?? '') ? vm.memory : 0,
    );
    return (
      sum(servers.value, (node) => (node.domain === domain ? 0 : node.memory_free)) >= needed + memory &&
      (!ha || fitting.some((node) => node.domain !== domain))
    );
  };
  return servers.value.every(survives) ? (
    <Notice tone="good" text="It fits, and should leave enough memory for any one node to fail." />
  ) : (
    <Notice tone="warn" text="It fits, but if a node then fails, the others may lack the memory for its VMs." />
  );
}

export function NewVm() {
  const image = parameter('image');
  const action: Action = { ...newVmAction(), note: (v) => <Headroom memory={parseSize(v.memory)} ha={!!v.ha} /> };
  return (
    <Page title="New VM" up={['#/vms', 'VMs']}>
      <OpenTasks
        where={(task) => task.kind === 'create-vm' && task.state === 'uploading' && !sending.value.includes(task.id)}
      />
      {isOffered(action) ? (
        <div class="sheet">
          <ActionForm action={action} preset={image ? { image, kind: /iso$/i.test(image) ? 'iso' : 'image' } : {}} />
        </div>
      ) : (
        <Notice tone="plain" text="Viewers cannot create VMs." />
      )}
    </Page>
  );
}
