// The standbys and their lag.

import { followAction, standbyActions } from '../actions/standbys';
import { ago, capital } from '../format';
import { ActionButton, Menu } from '../forms/menu';
import { may, standbys } from '../state';
import { Card, Item } from '../ui/layout';
import { Prose } from '../ui/marks';

export const Standbys = () => (
  <Card flush title="Standbys" tools={<ActionButton action={followAction()} />}>
    {standbys.value.map((one) => (
      <Item
        key={one.name}
        icon="backup"
        tone={one.problem ? 'warn' : undefined}
        title={one.name}
        text={
          <>
            {one.time ? `As of ${ago(one.time)}` : 'No copy yet'} · follows {one.repository}
            {one.problem && (
              <p>
                <Prose text={`${capital(one.problem)}.`} />
              </p>
            )}
          </>
        }
      >
        {may('admin') && <Menu of={`the standby ${one.name}`} actions={() => standbyActions(one)} />}
      </Item>
    ))}
    {!standbys.value.length && (
      <Item
        title="No standbys"
        text="A standby follows the backups of another site’s VM, and starts here without a restore."
      />
    )}
  </Card>
);
