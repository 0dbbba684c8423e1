// Rehearsed and real failures.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { PATIENCE_MS, until } from '../support/cluster.mjs';
import { echoes } from './vms.mjs';

export async function drill({ admin, cluster }) {
  const certificate = admin.main.getByText('Acknowledged writes').first();
  // A drill is refused while a node is late with its report. Each of its steps may take the whole patience.
  for (let attempt = 1; !(await certificate.isVisible()); attempt++) {
    assert.ok(attempt <= 3, await admin.main.innerText());
    await cluster.healed();
    await admin.go('drills');
    const [begun] = await Promise.all([
      admin.page.waitForResponse((answer) => answer.request().method() === 'PUT'),
      admin.act('Start drill', {
        'Seconds of load': '1',
        'Size of its volume': '64',
        'Unit of Size of its volume': 'M',
        'Latency and speed': false,
      }),
    ]);
    if (!begun.ok()) continue;
    const ended = async () => {
      const task = await cluster.api('GET', new URL(begun.url()).pathname);
      return !['waiting', 'running'].includes(task.state) && task;
    };
    const { result, error } = await until('the drill has ended', ended, 4 * PATIENCE_MS);
    if (/was not begun|does not answer/.test(error) && !result) continue;
    // With one second of load, some rows may not be judged.
    assert.ok([0, 3].includes(result?.status), error ?? JSON.stringify(result?.certificate.rows));
    await certificate.waitFor();
  }
  const [file] = await Promise.all([admin.page.waitForEvent('download'), admin.press('Download')]);
  assert.match(readFileSync(await file.path(), 'utf8'), /Drill: /);
}

export async function disk({ admin, cluster }) {
  await cluster.api('POST', '/v1/volumes', { name: 'near', size: 64 << 20, near: 'n3' });
  await cluster.healed();
  await admin.go('nodes');
  await admin.menu('n3-disk-a of n3', 'Take out of service');
  await admin.insist();
  await admin.go('');
  await admin.sees('2 of 3 disks');
  assert.equal(await admin.main.locator('.verdict.good').count(), 0);
  await admin.audit();
  await admin.main.getByRole('link', { name: 'Replace disk' }).click();
  await admin.act('Add disk', { 'Blank device': '', Path: `${cluster.dir}/new-disk`, 'Size of a new file': '4' });
  await admin.audit();
  await admin.press('Remove disk');
  await admin.insist();
  await admin.sees('You can pull it now');
  await admin.press('Forget disk');
  await admin.insist();
  await admin.go('');
  await admin.sees('All data has two copies');
  await admin.sees('3 of 3 disks');
}

export async function node({ admin, cluster }) {
  const { page } = admin;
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
  await admin.sees(new RegExp(`by way of (?!${asked[0]})`), page);
  await admin.go('');
  await admin.sees('2 of 3 nodes');
  await until('the VM runs', async () => (await cluster.vm('echo')).state === 'running');
  await admin.go('vms/echo/console');
  await echoes(admin, 'alive');
  assert.equal(asked.length, 1);

  await admin.go('');
  for (const { name } of cluster.nodes) cluster.kill(name);
  await admin.sees('No node can be reached');
  await admin.sees('The present state is not known');
  assert.equal(await admin.main.getByRole('link', { name: /^Open n/ }).count(), 2);
}
