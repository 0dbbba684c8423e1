// Tells a VM from an earlier one of the same name. The API has no number for a VM, as it has for a volume.

import type { Vm, Volume } from './types';

export interface VmIdentity {
  /** It is never given to another VM while the page is open. */
  serial: number;
  /** The numbers of its volumes, without images, which VMs share. */
  volumes: number[];
}

let lastSerial = 0;

/**
 * The identities of the present VMs, by name. A VM can be deleted and made again between two updates, above all while
 * the tab is hidden. So one that has kept none of its volumes counts as another.
 */
export function identify(before: Map<string, VmIdentity>, vms: Vm[], volumes: Map<string, Volume>) {
  const identityOf = (vm: Vm): VmIdentity => {
    const numbers = vm.volumes
      .flatMap((name) => volumes.get(name) ?? [])
      .filter((volume) => !volume.past?.image)
      .map((volume) => volume.number ?? 0);
    const old = before.get(vm.name);
    const isSame =
      old && (old.volumes.length ? old.volumes.some((number) => numbers.includes(number)) : !numbers.length);
    return { serial: isSame ? old.serial : ++lastSerial, volumes: numbers };
  };
  return new Map(vms.map((vm) => [vm.name, identityOf(vm)]));
}
