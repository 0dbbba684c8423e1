// The life of a VM and of its volumes.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { errors } from 'playwright-core';
import { PASSWORD, PATIENCE_MS, PROGRAM, run, until } from '../support/cluster.mjs';
import { writeImage } from '../support/guest.mjs';

export async function upload({ admin, cluster }) {
  const [file, other, copy] = ['tiny', 'other', 'copy'].map((name) => `${cluster.dir}/${name}.img`);
  const image = writeImage(file, 9 << 20);
  writeImage(other, 1 << 20);
  // The second piece never leaves the browser, so the reload comes in the middle.
  await admin.page.route(/offset=8388608/, () => {}, { times: 1 });
  await admin.go('images');
  await admin.press('Create image');
  await admin.fill({ Name: 'tiny', File: file }, admin.dialog);
  await admin.sees('unibody image create tiny --from ./tiny.img', admin.dialog);
  await Promise.all([admin.page.waitForRequest(/offset=8388608/), admin.press('Create image', admin.dialog)]);
  await admin.sees('8 MiB of 9 MiB uploaded');
  await admin.page.reload();
  const resume = admin.page.getByLabel('Pick tiny.img to resume');
  await resume.setInputFiles(other);
  await admin.sees('That is not the file', admin.page);
  await admin.press('Dismiss');
  const [next] = await Promise.all([admin.page.waitForRequest(/offset=/), resume.setInputFiles(file)]);
  assert.match(next.url(), /offset=8388608/);
  await admin.button('Actions for tiny').waitFor();
  await run(PROGRAM, ['volume', 'export', 'tiny', copy, '--node-dir', `${cluster.dir}/n1`]);
  assert.ok(readFileSync(copy).equals(image));
}

/** Probes the guest until it answers. No status tells when it has booted, and what is typed before that is lost. */
export const echoes = ({ page }, text) =>
  until(`the guest echoes ${text}`, async () => {
    await page.locator('.xterm textarea').focus();
    await page.keyboard.type(`${text} `);
    try {
      await page.locator('.xterm-rows').getByText(text).first().waitFor({ timeout: 3000 });
      return true;
    } catch (error) {
      if (error instanceof errors.TimeoutError) return false;
      throw error;
    }
  });

export async function create({ admin }) {
  await admin.main.getByRole('link', { name: 'New VM' }).click();
  assert.equal(await admin.page.getByLabel('Disk', { exact: true }).inputValue(), '', 'an image keeps its size');
  await admin.fill({
    Name: 'echo',
    CPUs: '1',
    Memory: '64',
    'Unit of Memory': 'M',
    Disk: '64',
    'Unit of Disk': 'M',
    Network: 'none',
  });
  await assert.rejects(admin.submit(), /Nobody could log in/);
  await admin.submit({ Password: PASSWORD });
  await admin.sees('Connected');
  await echoes(admin, 'serial');

  const [own] = await Promise.all([admin.page.context().waitForEvent('page'), admin.press('Own window')]);
  await admin.go('vms/echo/screen');
  await admin.sees('Connected');
  // The canvas of an earlier connection stays until its socket has closed.
  const screen = admin.page.locator('.glass canvas').last();
  await until('the screen shows the text of the BIOS', () =>
    screen.evaluate((canvas) =>
      canvas
        .getContext('2d')
        .getImageData(0, 0, 300, 100)
        .data.some((value) => value > 100 && value < 255),
    ),
  );
  const old = await screen.elementHandle();
  await old.focus();
  await admin.button('Reconnect').dispatchEvent('click');
  await old.waitForElementState('hidden');
  await admin.page
    .getByRole('application', { name: 'The screen of the guest' })
    .and(admin.page.locator(':focus'))
    .waitFor();
  await admin.press('Paste');
  await admin.fill({ Text: 'Keys:1' });
  await admin.press('Type it');
  await admin.sees('Keys:1', own.locator('.xterm-rows'));
  await own.close();
}

export async function move({ admin, cluster }) {
  const to = (await cluster.vm('echo')).node === 'n2' ? 'n3' : 'n2';
  await admin.go('vms/echo/console');
  await admin.sees('Connected');
  // On a busy machine the guest may pause for longer than the default limit, for which the form has no field.
  const pattern = '**/v1/vms/echo/move';
  await admin.page.route(pattern, (route, request) =>
    route.continue(
      request.method() === 'POST'
        ? { postData: JSON.stringify({ ...request.postDataJSON(), pause_max_ms: PATIENCE_MS }) }
        : {},
    ),
  );
  await cluster.settled();
  const path = await admin.begin('Migrate', { Node: to });
  const { state, error } = await until('the migration has finished', async () => {
    const last = await cluster.api('GET', path);
    return last.state !== 'moving' && last;
  });
  assert.equal(state, 'moved', error);
  assert.equal((await cluster.vm('echo')).node, to);
  await admin.sees('It was live-migrated');
  await echoes(admin, 'moved');
  await admin.page.unroute(pattern);
}

export async function define({ admin, cluster }) {
  await admin.go('vms/echo/definition');
  await admin.fill({ Memory: '96' });
  await run(PROGRAM, ['vm', 'set', 'echo', '--memory', '80M', '--node-dir', `${cluster.dir}/n1`]);
  await assert.rejects(admin.act('Review changes'), /chang/);
  await admin.press('Cancel');
  await admin.sees('changed meanwhile');
  const before = (await cluster.vm('echo')).definition;
  await admin.press('Discard');
  await admin.fill({ Memory: '96' });
  await admin.press('TOML');
  await admin.press('Review changes');
  assert.deepEqual(await admin.dialog.locator('.diff :is(.good, .bad)').allInnerTexts(), [
    '- memory = "80M"',
    '+ memory = "96M"',
  ]);
  await admin.audit();
  await admin.submit();
  assert.deepEqual((await cluster.vm('echo')).definition, { ...before, spec: { ...before.spec, memory: '96M' } });
  await admin.sees('These changes wait for a restart: memory.');
  await admin.go('vms/echo');
  await admin.sees('96 MiB (after a restart)');
  await admin.go('vms');
  await admin.sees('Needs restart');
}

export async function snapshot({ admin, cluster }) {
  await admin.go('vms/echo/history');
  await admin.act('Create snapshot', { Name: 'first' });
  await admin.act('Schedule snapshots', { 'Daily ones to keep': '7' });
  await admin.sees('Keeps 7 daily');
  await admin.choose('echo', 'Power off');
  await admin.seesState('Stopped');
  await cluster.reports('the VMM has disconnected', ({ volumes }) =>
    volumes.some((one) => one.name === 'echo' && !one.counters?.connected),
  );
  await admin.choose('first', 'Restore');
  await admin.sees('before-restore');
  await admin.choose('first', 'Clone', { 'Name of the clone': 'copy' });
  await admin.act('Start', { Node: 'n2' });
  await admin.seesState('Running');
  await admin.go('vms/echo');
  await admin.sees(/In the last two seconds, .*wait/);
}

export async function backup({ admin, cluster }) {
  await admin.go('backups');
  await assert.rejects(
    admin.act('Connect repository', { Location: `${cluster.dir}/backups`, Password: 'x', 'Password again': 'y' }),
    /differ/,
  );
  await admin.fill({ 'Password again': 'x' });
  await admin.press('Connect repository', admin.dialog);
  await admin.sees('at least 12 characters', admin.dialog);
  await admin.submit({ Password: PASSWORD, 'Password again': PASSWORD });
  await admin.sees('No backups yet');
  await admin.go('vms');
  await admin.fill({ 'Select copy': true });
  // A backup is listed before its task has cleaned up.
  const { state, error } = await cluster.finished(await admin.begin('Back up'));
  assert.equal(state, 'done', error);
  await admin.sees(/just now|ago/, admin.main.getByRole('row', { name: 'copy' }));
  await admin.menu('copy', 'Delete');
  assert.ok(await admin.button('Delete', admin.dialog).isDisabled());
  await admin.dialog.getByRole('checkbox', { name: /^copy / }).check();
  await admin.submit({ 'Type “copy” to confirm': 'copy' });
  await admin.go('backups?show=deleted');
  await admin.choose('the backup of copy', 'Restore');
  await admin.seesState('Stopped');
  assert.deepEqual((await cluster.vm('copy')).volumes, ['copy']);
}

export async function volumes({ admin, cluster }) {
  await admin.go('volumes');
  await admin.act('Create volume', { Name: 'data', Size: '64', 'Unit of Size': 'M' });
  await admin.choose('data', 'Grow', { 'New size': '128' });
  await cluster.settled();
  await admin.choose('data', 'Change redundancy', { Redundancy: '3' });
  await admin.main.getByRole('row', { name: /data.*128 MiB 3 copies/ }).waitFor();
  await admin.go('vms/copy');
  await admin.act('Add volume', { Volume: 'data' });
  await admin.choose('volume data', 'Remove from VM');
  await admin.go('volumes/data');
  await admin.choose('data', 'Rename', { Name: 'logs' });
  await admin.choose('logs', 'Delete', { 'Type “logs” to confirm': 'logs' });
  await admin.go('networks');
  await admin.press('Create network');
  // The tests leave the machine's network alone, so this one is refused.
  await assert.rejects(admin.submit({ Name: 'lan', Bridged: true, 'Interface of the nodes': 'absent0' }), /absent0/);
  await admin.press('Cancel');
}

export async function limit({ admin }) {
  await admin.go('volumes/copy');
  await admin.choose('copy', 'Limit', { IOPS: '500', 'Bandwidth in MiB/s': '20' });
  await admin.sees('500 IOPS and 20 MiB/s');
  await admin.go('vms/copy');
  await admin.sees('at most 500 IOPS and 20 MiB/s');
  await admin.choose('copy', 'Limit', { IOPS: '', 'Bandwidth in MiB/s': '' });
  await admin.main.getByText('· at most').waitFor({ state: 'detached' });
  await admin.choose('copy', 'Cap CPU and network', { 'Network in Mbit/s': '100' });
  await admin.sees('100 Mbit/s');
}
