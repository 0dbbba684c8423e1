// The recovery key, a standby, and the shutdown of the cluster.

import assert from 'node:assert/strict';
import { until } from '../support/cluster.mjs';

export async function standby({ admin, cluster }) {
  await admin.go('vms/copy');
  await admin.choose('copy', 'Hand over');
  await admin.sees('As of');
  await admin.choose('the standby copy', 'Set allowed lag', { 'Minutes of lag that raise an alert': '90' });
  assert.equal((await cluster.api('GET', '/v1/standbys/copy')).settings.lag_max, 5400);
  await admin.choose('the standby copy', 'Fail over', { 'Make sure': true, 'Type “copy” to confirm': 'copy' });
  await admin.seesState('Running');
  await admin.choose('copy', 'Power off');
  await admin.seesState('Stopped');
}

export async function shutdown({ admin, cluster }) {
  await admin.go('settings/cluster');
  await admin.act('Export key');
  await admin.sees('unibody-recovery-', admin.dialog);
  await admin.page.keyboard.press('Escape');
  const running = async () =>
    (await cluster.api('GET', '/v1/status')).vms.filter((vm) => vm.state === 'running').length;
  const before = await running();
  await admin.act('Shut down cluster', {
    'Minutes until power may be cut': '1',
    'Power off the servers': false,
    'Type “shutdown” to confirm': 'shutdown',
  });
  await admin.sees('Power may be cut');
  await admin.act('Resume cluster');
  await until('the VMs run again', async () => (await running()) === before);
}
