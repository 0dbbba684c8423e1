// What if a node dies? A row for each failure domain, from the headroom of the status.

import { namesOf } from '../../actions/parts';
import { capital, some } from '../../format';
import { isOld, live, nodes, vms } from '../../state';
import { Card, Item } from '../../ui/layout';
import { Badge, type Tone } from '../../ui/marks';

function Domain({ domain }: { domain: string }) {
  const members = nodes.value.filter((node) => node.domain === domain);
  const names = namesOf(members);
  const title = names.length > 1 ? `${domain} (${some(names)})` : names[0];
  const { risks, confirmed } = live.value?.status ?? {};
  const here = vms.value.filter((vm) => vm.state !== 'stopped' && names.includes(vm.node ?? ''));
  const [restart, stay] = [true, false].map((ha) => namesOf(here.filter((vm) => (vm.ha !== false) === ha)));
  const row = (tone: Tone, state: string, text: string) => (
    <Item title={title} text={text}>
      <Badge tone={tone} state={state} />
    </Item>
  );
  if (isOld.value || !confirmed) return row('plain', 'unknown', '');
  if (members.every((node) => !node.alive)) return row('bad', 'offline', 'It does not answer now.');
  if (!risks) return row('warn', 'at risk', 'Everything stops, because no other node can take over.');
  if (risks[domain]) return row('warn', 'at risk', `${capital(risks[domain].join('; '))}.`);
  return row(
    'good',
    'covered',
    [
      'All data stays available.',
      restart.length ? `Restarts elsewhere: ${some(restart, 2)}.` : '',
      stay.length ? `Stays down, as defined: ${some(stay, 2)}.` : '',
    ].join(' '),
  );
}

export function Outlook() {
  const { spare } = live.value?.status.space ?? {};
  return (
    <Card flush title="If a node dies" tools={spare === false && <small>There would be no room to heal</small>}>
      {[...new Set(nodes.value.map((node) => node.domain))].map((domain) => (
        <Domain key={domain} domain={domain} />
      ))}
    </Card>
  );
}
