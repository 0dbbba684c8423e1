// The VMMs that a definition can name.

import { useEffect, useState } from 'preact/hooks';
import { url } from '../format';
import { may, nodes } from '../state';
import { request } from './client';

/** The built-in VMM that has every feature. */
export const FULL_VMM = 'qemu';
const BUILT_IN = new Map([
  [FULL_VMM, 'QEMU'],
  ['cloud-hypervisor', 'Cloud Hypervisor'],
]);

export const vmmLabel = (name: string) => BUILT_IN.get(name) ?? name;

/** The built-in VMMs, and for an admin those that a node defines and can run. A node that does not answer adds none. */
export function useVmms() {
  const [defined, setDefined] = useState<string[]>([]);
  useEffect(() => {
    for (const { name } of nodes.value.filter((node) => may('admin') && node.alive && !node.witness))
      request<{ vmm: string; error?: string }[]>('POST', url`/v1/nodes/${name}/command`, { command: 'vmms' }).then(
        (found) => setDefined((old) => [...old, ...found.filter((one) => !one.error).map((one) => one.vmm)].sort()),
        () => {},
      );
  }, []);
  return [...BUILT_IN.keys(), ...defined];
}
