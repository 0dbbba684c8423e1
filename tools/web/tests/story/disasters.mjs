// The recovery key, a standby, and the shutdown of the cluster.

import assert from 'node:assert/strict';
import { PASSWORD, until } from '../support/cluster.mjs';

export async function standby({ admin, cluster }) {
  await admin.go('vms/copy');
  await admin.choose('copy', 'Hand over');
  await admin.sees('As of');
  await admin.go('vms/copy');
  await admin.seesState('Standby');
  await admin.go('backups');
  await admin.choose('the standby copy', 'Set allowed lag', { 'Minutes of lag that raise an alert': '90' });
  assert.equal((await cluster.api('GET', '/v1/standbys/copy')).settings.lag_max, 5400);
  await admin.choose('the standby copy', 'Fail over', { 'Make sure': true, 'Type “copy” to confirm': 'copy' });
  await admin.seesState('Running');
  await admin.choose('copy', 'Power off');
  await admin.seesState('Stopped');
}

export async function shutdown({ admin, cluster }) {
  await admin.go('');
  await admin.sees('The recovery key is not exported');
  assert.equal(await admin.main.locator('.verdict.good').count(), 0);
  await admin.go('settings/cluster');
  await admin.press('Export key');
  await admin.press('Export key', admin.dialog);
  const [key, password] = [admin.dialog.getByText('unibody-recovery-'), admin.dialog.getByLabel('Your password')];
  await key.or(password).waitFor();
  if (await password.count()) {
    await password.fill(PASSWORD);
    await admin.press('Export key', admin.dialog);
  }
  const end = (await key.innerText()).trim().slice(-8);
  assert.equal((await cluster.status()).recovery_key, undefined);
  await admin.submit();
  await admin.sees(`The key in use ends in ${end}`);
  const running = async () =>
    (await cluster.api('GET', '/v1/status')).vms.filter((vm) => vm.state === 'running').length;
  const before = await running();
  await admin.act('Shut down cluster', {
    'Minutes until power may be cut': '1',
    'Power off the servers': false,
    'Type “shutdown” to confirm': 'shutdown',
  });
  await admin.sees('Done: Shut down the cluster', admin.page);
  assert.equal((await cluster.api('GET', '/v1/shutdown')).phase, 'off');
  await admin.sees('Power may be cut');
  await admin.act('Resume cluster');
  await until('the VMs run again', async () => (await running()) === before);
}
