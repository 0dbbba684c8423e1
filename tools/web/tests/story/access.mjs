// Logins, roles and settings.

import assert from 'node:assert/strict';
import { createHmac } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { visit } from '../support/browser.mjs';
import { PASSWORD, until } from '../support/cluster.mjs';

export async function accept(browser, link) {
  const person = await visit(browser, link);
  await person.fill({ 'New password': PASSWORD, 'Repeat it': PASSWORD });
  await person.audit();
  await person.press('Set password');
  await person.sees('If a node dies');
  assert.doesNotMatch(person.page.url(), /invitation/);
  return person;
}

export async function firstLogin(world) {
  const { link } = await world.cluster.api('POST', '/v1/users', { name: 'ada', role: 'admin' });
  const admin = await accept(world.browser, link);
  world.admin = admin;
  await admin.sees('First steps');
  for (const name of ['Schedule backups', 'Export the recovery key'])
    await admin.main.getByRole('link', { name, exact: true }).waitFor();
  await admin.press('Log out');
  await admin.fill({ User: 'ada', Password: 'not the password' });
  await admin.press('Log in');
  await admin.page.getByRole('alert').waitFor();
  await admin.audit();
  await admin.fill({ Password: PASSWORD });
  await admin.press('Log in');
  await admin.go('vms');
  await admin.sees('No VMs yet');
}

export async function roles({ admin, browser }) {
  await admin.go('settings/users');
  await admin.act('Invite user', { Name: 'otto' });
  const otto = await accept(browser, await admin.dialog.locator('pre').innerText());
  await admin.press('Done');
  await otto.go('vms/echo/history');
  await otto.act('Create snapshot', { Name: 'by-otto' });
  await otto.go('backups');
  await otto.press('Actions for the backup of copy');
  assert.deepEqual(await otto.page.getByRole('menuitem').allInnerTexts(), [
    'Restore',
    'Restore over the VM',
    'Browse files',
    'Verify',
  ]);
  await otto.go('nodes');
  assert.equal(await otto.main.getByRole('button').count(), 0);

  await admin.choose('otto', 'Change role', { Viewer: true });
  await otto.page.reload();
  await otto.sees('Viewer ·', otto.page);
  for (const path of ['vms', 'vms/echo', 'vms/echo/history', 'vms/echo/definition', 'volumes', 'settings/alerts']) {
    await otto.go(path);
    assert.equal(
      await otto.main.locator('.heading button, .primary, [aria-haspopup], [href$=console]').count(),
      0,
      path,
    );
  }
  await admin.choose('otto', 'Delete', { 'Type “otto” to confirm': 'otto' });
  await otto.sees('Your session has ended');
  await otto.page.context().close();
}

/** RFC 6238, so many steps from now. */
function code(key, ahead) {
  const bits = [...key].map((letter) =>
    'ABCDEFGHIJKLMNOPQRSTUVWXYZ234567'.indexOf(letter).toString(2).padStart(5, '0'),
  );
  const secret = Buffer.from(
    bits
      .join('')
      .match(/.{8}/g)
      .map((byte) => Number.parseInt(byte, 2)),
  );
  const step = Buffer.alloc(8);
  step.writeUInt32BE(Math.floor(Date.now() / 30_000) + ahead, 4);
  const mac = createHmac('sha1', secret).update(step).digest();
  return String((mac.readUInt32BE(mac[19] & 15) & 0x7fffffff) % 1e6).padStart(6, '0');
}

export async function codes({ cluster, browser }) {
  const tess = await visit(browser, `${cluster.origin}/#/session/${await cluster.user('tess', 'viewer')}`);
  await tess.sees('If a node dies');
  assert.doesNotMatch(tess.page.url(), /session/);
  await tess.go('settings');
  await tess.act('Change password', { 'New password': `${PASSWORD}!`, 'Repeat it': `${PASSWORD}!` });
  await tess.press('Turn on');
  const key = await tess.dialog.locator('pre').innerText();
  await tess.submit({ Code: code(key, 0) });
  await tess.press('Log out');
  await tess.fill({ User: 'tess', Password: `${PASSWORD}!` });
  await tess.press('Log in');
  await tess.fill({ 'One-time code': code(key, 1) });
  await tess.press('Log in');
  await tess.act('Turn off');
  await tess.button('Turn on').waitFor();
  assert.ok((await cluster.api('POST', '/v1/session', { name: 'tess', password: `${PASSWORD}!` })).token);
  await tess.page.context().close();
}

export const sessionOf = ({ page }) => page.evaluate(() => localStorage.getItem('unibody.session'));

export async function logout({ cluster, browser }) {
  const first = await cluster.user('lena', 'viewer');
  const lena = await visit(browser, `${cluster.origin}/#/session/${first}`);
  await lena.sees('If a node dies');
  const { link } = await cluster.api('POST', '/v1/users', { name: 'lars', role: 'viewer' });
  await lena.go(new URL(link).hash.slice('#/'.length));
  await lena.fill({ 'New password': PASSWORD, 'Repeat it': PASSWORD });
  await lena.press('Set password');
  await lena.sees('If a node dies');
  await until('the session that an invitation has replaced is refused', () => cluster.refuses(first));

  const second = await sessionOf(lena);
  await lena.page.route('**/v1/session', (route, request) =>
    request.method() === 'DELETE' ? route.abort() : route.continue(),
  );
  await lena.press('Log out');
  const warning = lena.page.getByRole('alert').filter({ hasText: 'The logout has failed' });
  await warning.waitFor();
  assert.equal(await sessionOf(lena), null);
  assert.ok(!(await cluster.refuses(second)));
  await lena.page.unroute('**/v1/session');
  await warning.waitFor({ state: 'detached' });
  await until('the session is refused', () => cluster.refuses(second));
  await lena.page.context().close();
}

export async function settings({ admin, cluster }) {
  await admin.go('settings/tokens');
  await admin.act('Create token', { Name: 'prometheus' });
  await admin.sees('cannot be shown again', admin.dialog);
  await admin.press('Done');

  const hook = createServer((_, answer) => answer.end())
    .listen(0, '127.0.0.1')
    .unref();
  await once(hook, 'listening');
  await admin.go('settings/alerts');
  await admin.act('Create receiver', { Name: 'chat', Webhook: true, URL: `http://127.0.0.1:${hook.address().port}/` });
  await admin.act('Send test');
  await admin.sees('Delivered by', admin.dialog);
  await admin.press('Done');
  await admin.act('Change', { Seconds: '600' });
  assert.equal((await cluster.api('GET', '/v1/alerts')).delay, 600);
}
