// One's own account, the users, and the tokens of programs.

import { accessActions, accountActions, revokeAction, rightsAction, userActions } from '../../actions/access';
import { base, useGet } from '../../api/client';
import { date, now } from '../../format';
import { ActionButton, Menu } from '../../forms/menu';
import { me } from '../../state';
import type { Api } from '../../types';
import { Card, Empty, Facts, Item, Loading, Switch } from '../../ui/layout';
import { Badge } from '../../ui/marks';
import { theme } from '../../ui/theme';

export function Account() {
  if (!me.value) return null;
  const { password, totpOn, totpOff } = accountActions(me.value);
  return (
    <>
      <Card flush title={me.value.name} tools={<Badge state={me.value.role} />}>
        <Item title="Password" text="A session lasts 12 hours, on all nodes.">
          <ActionButton action={password} />
        </Item>
        <Item
          title="One-time codes"
          text={me.value.totp ? 'On: a login also needs a code from your app.' : 'Off: your password alone logs in.'}
        >
          <ActionButton action={totpOn} />
          <ActionButton action={totpOff} />
        </Item>
        <Item title="Appearance" text="In this browser.">
          <Switch
            label="Appearance"
            value={theme.value}
            choices={[
              ['', 'System'],
              ['light', 'Light'],
              ['dark', 'Dark'],
            ]}
            onPick={(value) => {
              theme.value = value;
            }}
          />
        </Item>
      </Card>
      <p>
        <a href={`${base.value}/web/licences.txt`}>Licences of this page’s libraries</a>
      </p>
    </>
  );
}

function loginOf({ invited_until, totp }: Api['UserSummary']) {
  if (invited_until)
    return invited_until < now() ? 'The invitation has expired' : `Invited until ${date(invited_until)}`;
  return totp ? 'Password and one-time codes' : 'Password';
}

export function Users() {
  const { data, error } = useGet<Api['UserSummary'][]>('/v1/users');
  const rights = useGet<Api['OperatorRights']>('/v1/settings/operators').data;
  return (
    <>
      <Card flush title="Users" tools={<ActionButton primary action={accessActions().invite} />}>
        {data?.map((user) => (
          <Item key={user.name} title={user.name} text={loginOf(user)}>
            <Badge state={user.role} />
            <Menu of={user.name} actions={() => userActions(user)} />
          </Item>
        )) ?? <Loading error={error} />}
      </Card>
      {rights && (
        <Card title="What operators may reach" tools={<ActionButton action={rightsAction(rights)} />}>
          <p class="muted">
            Operators download only from public addresses, and use only private networks, except for these.
          </p>
          <Facts
            of={{
              'Internal hosts': rights.import_hosts.join(', ') || 'None',
              'Bridged networks': rights.networks.join(', ') || 'None',
            }}
          />
        </Card>
      )}
    </>
  );
}

export function Tokens() {
  const { data, error } = useGet<Api['TokenSummary'][]>('/v1/tokens');
  return (
    <Card flush title="Tokens" tools={<ActionButton primary action={accessActions().token} />}>
      {data?.map(({ name, role, until, maker }) => (
        <Item
          key={name}
          icon="key"
          title={name}
          text={[
            until ? `${until < now() ? 'Expired' : 'Expires'} ${date(until)}` : 'Never expires',
            maker ? `. It ends with the user ${maker}` : '',
          ].join('')}
        >
          <Badge state={role} />
          <ActionButton action={revokeAction({ name, role, until })} />
        </Item>
      )) ?? <Loading error={error} />}
      {data?.length === 0 && (
        <Empty
          icon="key"
          title="No tokens yet"
          text="A token gives a script, Prometheus or the command line on your own computer just the role that it needs."
        />
      )}
    </Card>
  );
}
