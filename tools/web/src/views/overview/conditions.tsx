// What should I do? The open conditions, each with the place where it is dealt with.

import { useState } from 'preact/hooks';
import { isOffered } from '../../actions/action';
import { acknowledgeAction } from '../../actions/settings';
import { capital, some, url } from '../../format';
import { Menu } from '../../forms/menu';
import { conditions, disks, isLeftOver, may } from '../../state';
import type { Api } from '../../types';
import { Card, Item } from '../../ui/layout';
import { Badge, Prose } from '../../ui/marks';
import { readable } from '../readable';

const TONES = { critical: 'bad', warning: 'warn', notice: 'plain' } as const;
const SHOWN = 5;

function remedy({ kind, subject }: Api['Condition']): string[] | undefined {
  const disk = disks.value.find((one) => one.uuid && one.uuid === subject);
  if (disk && may('admin') && ['disk-failed', 'disk-health'].includes(kind))
    return [
      disk.leaving || isLeftOver(disk) ? 'Finish replacing' : 'Replace disk',
      url`#/nodes/${disk.node}/replace/${disk.uuid}`,
    ];
  if (disk || kind.startsWith('node-')) return ['Show node', url`#/nodes/${disk?.node ?? subject}`];
  if (kind.startsWith('data-')) return ['Show volumes', '#/volumes?state=trouble'];
  if (kind === 'precaution')
    return {
      backups: ['Show backups', '#/backups'],
      receiver: ['Show alerts', '#/settings/alerts'],
      'recovery-key': ['Show recovery', '#/settings/cluster'],
    }[subject];
  return {
    vm: subject ? ['Show VM', url`#/vms/${subject}`] : ['Show VMs', '#/vms?state=other'],
    'disk-failed': ['Show nodes', '#/nodes'],
    network: ['Show networks', '#/networks'],
    backup: ['Show backups', '#/backups'],
    standby: ['Show standbys', '#/backups'],
    'second-copy': ['Show backups', '#/backups'],
    'copy-unconfirmed': ['Show repositories', '#/settings/repositories'],
    shutdown: ['Show shutdown', '#/settings/cluster'],
    certificate: ['Show certificate', '#/settings/certificate'],
    alerts: ['Show alerts', '#/settings/alerts'],
    headroom: ['Show nodes', '#/nodes'],
    'no-majority': ['Show nodes', '#/nodes'],
  }[kind];
}

/** The text about backups and standbys begins with a name. */
const sentence = ({ kind, text }: Api['Condition']) =>
  (['backup', 'standby', 'second-copy'].includes(kind) ? text : capital(readable(text))).replace(/\.?$/, '.');

function Row({ condition }: { condition: Api['Condition'] }) {
  const [label, href] = remedy(condition) ?? [];
  const effects = conditions.value
    .filter((one) => one.parent === condition.key)
    .map((one) => one.title.replace(/^[A-Z](?=[a-z])/, (first) => first.toLowerCase()));
  const acknowledge = acknowledgeAction(condition);
  return (
    <Item
      tone={TONES[condition.severity]}
      title={
        <>
          <span class="unseen">{condition.severity}: </span>
          {capital(readable(condition.title))} {condition.acknowledged && <Badge state="acknowledged" />}
        </>
      }
      text={
        <>
          <Prose text={sentence(condition)} />
          {effects.length > 0 && <p>As a result: {some(effects)}.</p>}
        </>
      }
    >
      {href && (
        <a class="button" href={href}>
          {label}
        </a>
      )}
      {isOffered(acknowledge) && <Menu of={condition.title} actions={() => ({ acknowledge })} />}
    </Item>
  );
}

export function Conditions() {
  const [shown, setShown] = useState(SHOWN);
  const keys = new Set(conditions.value.map((one) => one.key));
  const causes = conditions.value.filter((one) => !keys.has(one.parent ?? ''));
  if (!causes.length) return null;
  return (
    <Card
      flush
      title={
        causes.some((one) => one.severity !== 'notice' || (one.kind === 'precaution' && !one.acknowledged))
          ? 'What to do'
          : 'Good to know'
      }
      tools={
        causes.length > shown && (
          <button type="button" onClick={() => setShown(shown + 50)}>
            Show more of {causes.length}
          </button>
        )
      }
    >
      {causes.slice(0, shown).map((one) => (
        <Row key={one.key} condition={one} />
      ))}
    </Card>
  );
}
