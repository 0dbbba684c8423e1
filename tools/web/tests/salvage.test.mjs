// A volume is salvaged in the page. It has a cluster of its own, because it takes every disk away.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { firstLogin } from './story/access.mjs';
import { faults, launch } from './support/browser.mjs';
import { Cluster, IS_FULL, PROGRAM, run, until } from './support/cluster.mjs';

test('a volume is salvaged', { skip: !IS_FULL }, async (t) => {
  const cluster = new Cluster();
  const world = { cluster, browser: await launch() };
  t.after(async () => {
    cluster.stop();
    await world.browser.close();
  });
  await cluster.start({ disk: '256M' });
  await firstLogin(world);
  const { admin } = world;
  const on = (node, ...words) => run(PROGRAM, [...words, '--node-dir', `${cluster.dir}/${node}`]);
  const disk = (node, ...words) => on(node, 'disk', ...words, `${cluster.dir}/${node}-disk-a`);
  await cluster.api('POST', '/v1/volumes', { name: 'db', size: 4 << 20, mirror: 3 });
  await run(PROGRAM, ['bench', (await on('n1', 'volume', 'attach', 'db', '--on', 'n1')).stdout.trim(), '--fill']);
  await cluster.settled();
  await disk('n1', 'fail');
  await until('it is degraded', async () => (await cluster.status()).volumes[0].state === 'degraded');
  for (const node of ['n2', 'n3']) await disk(node, 'fail', '--force');
  await cluster.reports('all disks have failed', ({ disks }) => disks.every((one) => one.state === 'failed'));
  await disk('n1', 'return');
  await admin.go('');
  await admin.sees('Data of 1 volume cannot be read');
  await admin.go('volumes/db');
  await admin.sees('It waits for these disks');
  await admin.sees('go back to about');
  await admin.audit();
  await admin.act('Salvage', { 'Type “db” to confirm': 'db' });
  await admin.sees('Degraded');
  assert.deepEqual(faults, []);
});
