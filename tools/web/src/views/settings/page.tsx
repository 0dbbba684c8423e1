// The tabs of the settings, and who sees each.

import type { ComponentChildren } from 'preact';
import { may } from '../../state';
import type { Role } from '../../types';
import { Page, Tabs } from '../../ui/layout';
import { Notice } from '../../ui/marks';
import { Repositories } from '../backups';
import { Account, Tokens, Users } from './access';
import { Alerts, Certificates, ClusterSettings } from './cluster';

const TABS: [path: string, label: string, least: Role, view: () => ComponentChildren][] = [
  ['', 'Account', 'viewer', Account],
  ['users', 'Users', 'admin', Users],
  ['tokens', 'Tokens', 'admin', Tokens],
  ['repositories', 'Repositories', 'viewer', Repositories],
  ['alerts', 'Alerts', 'viewer', Alerts],
  ['certificate', 'Certificate', 'viewer', Certificates],
  ['cluster', 'Cluster', 'viewer', ClusterSettings],
];

export const settingsTabs = () => TABS.filter(([, , least]) => may(least)).map(([path, label]) => [path, label]);

export function Settings({ tab }: { tab: string }) {
  const [current, , least, View] = TABS.find(([path]) => path === tab) ?? TABS[0];
  return (
    <Page title="Settings">
      <Tabs root="#/settings" current={current} tabs={settingsTabs()} />
      <div class="narrow stack">{may(least) ? <View /> : <Notice tone="plain" text="This is for admins." />}</div>
    </Page>
  );
}
