// The networks of VMs.

import { networkActions, newNetworkAction } from '../actions/hardware';
import { some } from '../format';
import { ActionButton, Menu } from '../forms/menu';
import { may, networks } from '../state';
import type { Api } from '../types';
import { Card, Empty, Facts, Page } from '../ui/layout';
import { Notice } from '../ui/marks';

function Network({ network }: { network: Api['NetworkSummary'] }) {
  const { name, kind, exceptions, lacks } = network;
  return (
    <Card title={name} tools={may('admin') && <Menu of={name} actions={() => networkActions(network)} />}>
      <Facts
        of={{
          Kind: kind === 'nat' ? 'Private (NAT)' : 'Bridged',
          Subnet: network.subnet,
          Gateway: network.gateway,
          MTU: network.mtu,
          Strict: network.strict
            ? `On: guests send only from their own ${kind === 'nat' ? 'addresses' : 'MACs'}`
            : 'Off: guests can spoof each other’s addresses',
          Interface: network.interface,
          VLAN: network.vlan,
          Except: Object.entries(exceptions)
            .map(([node, other]) => `${other} on ${node}`)
            .join(', '),
          VMs: some(network.vms, 8) || 'None',
        }}
      />
      <Notice
        tone="warn"
        text={Object.entries(lacks)
          .map(([node, why]) => `Not on ${node}: ${why}`)
          .join('\n')}
      />
    </Card>
  );
}

export function NetworkList() {
  const create = <ActionButton primary action={newNetworkAction()} />;
  return (
    <Page title="Networks" tools={create}>
      {networks.value.length ? (
        <div class="boxes">
          {networks.value.map((one) => (
            <Network key={one.name} network={one} />
          ))}
        </div>
      ) : (
        <Card flush>
          <Empty
            icon="network"
            title="No networks yet"
            text="A private network assigns addresses by DHCP. A bridged one puts guests into your own network."
          >
            {create}
          </Empty>
        </Card>
      )}
    </Page>
  );
}
