// The steps of a full run: rarer actions, and what takes long.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';
import { PASSWORD, until } from '../support/cluster.mjs';
import { sessionOf } from './access.mjs';

export async function installer({ admin, cluster }) {
  const [file, iso] = [`${cluster.dir}/setup.iso`, Buffer.alloc(1 << 20)];
  iso.write('\x01CD001', 32768);
  writeFileSync(file, iso);
  await admin.go('new-vm');
  await admin.fill({ Name: 'fresh', Upload: true, File: file });
  await admin.sees('--iso ./setup.iso');
  await admin.submit({ Memory: '64', 'Unit of Memory': 'M', Disk: '1', Network: 'none' });
  await admin.press('Ctrl+Alt+Del');
  await admin.seesState('Running');
  await admin.go('vms/fresh');
  await admin.act('Eject');
  await admin.choose('fresh', 'Pause');
  await admin.act('Resume');
  await admin.choose('fresh', 'Power off');
  await admin.seesState('Stopped');
  await admin.act('Add volume', { Name: 'second', Size: '1' });
  assert.deepEqual((await cluster.vm('fresh')).volumes, ['fresh', 'second']);
}

export async function download({ admin }) {
  const server = createServer(({ url }, answer) => url === '/a.img' && answer.end(Buffer.alloc(1 << 20, 1)));
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  const origin = `http://127.0.0.1:${server.address().port}`;
  await admin.go('images');
  await admin.act('Create image', { Name: 'fetched', Download: true, URL: `${origin}/a.img` });
  await admin.choose('fetched', 'Delete', { 'Type “fetched” to confirm': 'fetched' });
  await admin.press('Create image');
  await admin.fill({ Name: 'never', Download: true, URL: `${origin}/silent.img` });
  await admin.press('Create image', admin.dialog);
  await admin.press('Continue in background');
  await admin.go('activity');
  await admin.act('Cancel task');
  await admin.sees('Cancelled');
  server.closeAllConnections();
}

export async function backups({ admin }) {
  await admin.go('backups');
  await admin.choose('the backup of copy', 'Verify');
  await admin.choose('the backup of copy', 'Delete', { 'Type “copy” to confirm': 'copy' });
  await admin.sees('No backups yet');
  await admin.go('vms/copy/history');
  await admin.act('Schedule backups');
  await admin.sees('Keeps 7 daily, 4 weekly');
  await admin.go('backups');
  await admin.act('Schedule all VMs', {
    'Time zone': 'Asia/Kolkata',
    'Monthly ones to keep': '12',
    'VMs to leave out': 'copy',
  });
  await admin.sees('Runs at 02:00 Asia/Kolkata, and keeps 7 daily, 4 weekly, 12 monthly. Leaves out copy.');
}

export async function disconnect({ admin, cluster }) {
  await admin.go('settings/repositories');
  await admin.choose(`${cluster.dir}/backups`, 'Disconnect', { 'Type “disconnect” to confirm': 'disconnect' });
  await admin.sees('No backup repository yet');
}

export async function upkeep({ admin, cluster }) {
  await admin.go('nodes/n3');
  await admin.act('Begin maintenance');
  await admin.act('End maintenance');
  await admin.choose('n3', 'Drain');
  await admin.act('Stop draining');
  await admin.choose('n3', 'Set memory', { Memory: '5' });
  await admin.sees('of 5 GiB reserved');
  await admin.go('settings/cluster');
  await admin.page.getByTitle('Change the balancer').click();
  await admin.submit({ Balancer: 'off' });
  assert.equal((await cluster.api('GET', '/v1/balance')).balance, 'off');
  await admin.go('settings/users');
  await admin.act('Change', { 'Internal hosts for downloads': 'files.example' });
  await admin.sees('files.example');
}

export async function longList({ admin, cluster }) {
  await admin.go('volumes?q=many');
  for (let n = 1; n <= 60; n++) await cluster.api('POST', '/v1/volumes', { name: `many${n}`, size: 1 << 20 });
  await admin.sees('60 volumes');
  assert.ok((await admin.main.getByRole('row').count()) < 40);
  await admin.button('Actions for many20').focus();
  await until('the Tab key reaches the last row', async () => {
    await admin.page.keyboard.press('Tab');
    return admin.page.locator('[title=many60]:focus').count();
  });
}

export async function passwordAgain({ admin, cluster }) {
  const first = await sessionOf(admin);
  await sleep(Math.max(0, admin.loggedIn + 305_000 - Date.now()));
  await admin.go('settings/tokens');
  await admin.press('Delete');
  await admin.press('Delete', admin.dialog);
  await admin.submit({ 'Your password': PASSWORD });
  await admin.sees('No tokens yet');
  const second = await sessionOf(admin);
  await admin.press('Log out');
  await admin.button('Log in').waitFor();
  await until('the second session is refused', () => cluster.refuses(second));
  await until('the first session is refused', () => cluster.refuses(first));
  await admin.fill({ User: 'ada', Password: PASSWORD });
  await admin.press('Log in');
  await admin.go('');
}
