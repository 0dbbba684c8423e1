// Rehearsed and real failures.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { PATIENCE_MS, until } from '../support/cluster.mjs';
import { echoes } from './vms.mjs';

export async function drill({ admin, cluster }) {
  await admin.go('drills');
  await cluster.settled();
  const task = await admin.begin('Start drill', {
    'Seconds of load': '1',
    'Size of its volume': '64',
    'Unit of Size of its volume': 'M',
    'Latency and speed': false,
  });
  // Each step of the drill may take the whole patience.
  const { result, error } = await cluster.finished(task, 4 * PATIENCE_MS);
  // With one second of load, some rows may not be judged.
  assert.ok([0, 3].includes(result?.status), error ?? JSON.stringify(result?.certificate.rows));
  await admin.sees('Acknowledged writes');
  const [file] = await Promise.all([admin.page.waitForEvent('download'), admin.press('Download')]);
  assert.match(readFileSync(await file.path(), 'utf8'), /Drill: /);
}

export async function disk({ admin, cluster }) {
  await cluster.api('POST', '/v1/volumes', { name: 'near', size: 64 << 20, near: 'n3' });
  await admin.go('nodes');
  await admin.menu('n3-disk-a of n3', 'Take out of service');
  await cluster.settled();
  await admin.submit();
  await admin.go('');
  await admin.sees('2 of 3 disks');
  assert.equal(await admin.main.locator('.verdict.good').count(), 0);
  await admin.audit();
  await admin.main.getByRole('link', { name: 'Replace disk' }).click();
  await admin.act('Add disk', { 'Blank device': '', Path: `${cluster.dir}/new-disk`, 'Size of a new file': '4' });
  await admin.audit();
  await admin.press('Remove disk');
  await cluster.reports(
    'the other disks are online',
    ({ disks }) => disks.filter((one) => one.state === 'online').length === 3,
  );
  await admin.submit();
  await admin.sees('You can pull it now');
  await admin.press('Forget disk');
  await cluster.reports('only its node lists the old disk', ({ disks }) =>
    disks.some((one) => one.state === 'failed' && !one.capacity && !one.replicas),
  );
  await admin.submit();
  // Another tab knows the disk from the events.
  await cluster.reports('the old disk is gone', ({ disks }) => disks.length === 3);
  await admin.page.locator('.narrow').getByRole('button', { name: 'Forget disk' }).waitFor({ state: 'detached' });
  await admin.page.evaluate(() => {
    for (const key of Object.keys(sessionStorage)) if (key.startsWith('unibody.disk.')) sessionStorage.removeItem(key);
  });
  await admin.page.reload();
  await admin.sees(/It is .*-disk-a in n\d/);
  await admin.go('');
  await admin.sees('All data has two copies');
  await admin.sees('3 of 3 disks');
}

export async function node({ admin, cluster }) {
  const { page } = admin;
  // The VM survives only if no data has its last copy on the node that dies.
  await cluster.settled();
  // This change is on its way when the node dies.
  const asked = [];
  await page.route('**/v1/volumes', (route) => {
    asked.push(cluster.nodes.find((one) => route.request().url().startsWith(one.origin)).name);
    cluster.kill(asked[0]);
    return route.continue();
  });
  await admin.go('volumes');
  await assert.rejects(admin.act('Create volume', { Name: 'unsure' }), /not known whether/);
  await admin.press('Cancel');
  await admin.sees(new RegExp(`· via (?!${asked[0]})`), page);
  await admin.go('');
  await admin.sees('2 of 3 nodes');
  await until('the survivors have a majority, and run the VM', async () => {
    const { confirmed, vms } = await cluster.status();
    return confirmed && vms.some((vm) => vm.name === 'echo' && vm.state === 'running' && vm.node !== asked[0]);
  });
  await admin.go('vms/echo/console');
  await echoes(admin, 'alive');
  assert.equal(asked.length, 1);

  await admin.go('');
  for (const { name } of cluster.nodes) cluster.kill(name);
  await admin.sees('No node can be reached');
  await admin.sees('The current state is not known');
  assert.equal(await admin.main.getByRole('link', { name: /^Open n/ }).count(), 2);
}
