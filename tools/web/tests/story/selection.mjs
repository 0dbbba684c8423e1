// An action reaches exactly the objects that the user chose.

import assert from 'node:assert/strict';
import { DESKTOP, PHONE } from '../support/browser.mjs';
import { until } from '../support/cluster.mjs';

const createVolume = (cluster, name) => cluster.api('POST', '/v1/volumes', { name, size: 1 << 20 });
const namesAt = async (cluster, path, pattern) =>
  (await cluster.api('GET', path))
    .map(({ name }) => name)
    .filter((name) => pattern.test(name))
    .sort();

/** Defines a stopped VM, and creates its volumes. */
async function define(cluster, name, { tags = [], volumes = [], isProtected = false } = {}) {
  for (const volume of volumes) await createVolume(cluster, volume);
  await cluster.api('PUT', `/v1/vms/${name}/spec`, {
    name,
    memory: '64M',
    tags,
    protected: isProtected,
    boot: { kernel: '/dev/unibody-guest' },
    volumes: volumes.map((volume) => ({ name: volume })),
  });
}

const seesRows = (admin, names) =>
  until(`the list has exactly ${names}`, async () => {
    const shown = await admin.main.locator('td a').allInnerTexts();
    return String(shown) === String(names);
  });
const listed = (admin, name) =>
  admin.dialog.getByRole('list', { name, exact: true }).getByRole('listitem').allInnerTexts();
const isTicked = (admin, name) => admin.main.getByLabel(`Select ${name}`, { exact: true }).isChecked();
const volumeBox = (admin, name) => admin.dialog.getByRole('checkbox', { name: new RegExp(`^${name} \\(`) });

export async function tags({ admin, cluster }) {
  const all = { shop: ['prod'], stage: ['non-prod'], trial: ['preprod'], 'product-db': [] };
  for (const [name, tags] of Object.entries(all)) await define(cluster, name, { tags });
  const filter = (text) => admin.fill({ 'Filter by name, tag, node or address': text });
  await admin.go('vms?q=name:prod');
  await seesRows(admin, ['product-db']);
  await filter('prod');
  await seesRows(admin, ['shop']);
  await admin.sees('Only VMs with the tag prod');
  await filter('non-prod');
  await seesRows(admin, ['stage']);
  await admin.page.keyboard.press('Control+k');
  await admin.dialog.getByRole('combobox').fill('prod');
  await admin.dialog.getByRole('option', { name: /^prod\s*Tag/ }).click();
  await seesRows(admin, ['shop']);

  await admin.fill({ 'Select all': true });
  await filter('preprod');
  await seesRows(admin, ['trial']);
  await admin.fill({ 'Select all': true });
  await filter('');
  await admin.button('Actions for shop').waitFor();
  assert.ok(!(await isTicked(admin, 'shop')), 'a row that was hidden comes back without its tick');
  await admin.menu('the selection', 'Delete');
  assert.deepEqual(await listed(admin, 'VMs'), ['trial']);
  await admin.submit({ 'Type “delete 1” to confirm': 'delete 1' });
  const left = await namesAt(cluster, '/v1/vms', /^(shop|stage|trial|product-db)$/);
  assert.deepEqual(left, ['product-db', 'shop', 'stage']);

  await admin.go('vms?q=tag:prod');
  await seesRows(admin, ['shop']);
  await cluster.api('DELETE', '/v1/vms/shop');
  await seesRows(admin, []);
  for (const name of ['stage', 'product-db']) await cluster.api('DELETE', `/v1/vms/${name}`);
}

export async function many({ admin, cluster }) {
  const names = Array.from({ length: 41 }, (_, index) => `customer-portal-${index + 1}`);
  const volumes = [['customer-portal-1', 'customer-files'], ['customer-portal-2'], ['customer-portal-3']];
  for (const [index, name] of names.entries()) await define(cluster, name, { volumes: volumes[index] });
  await define(cluster, 'customer-vault', { isProtected: true });
  await admin.go('vms?q=customer');
  await admin.sees('42 VMs');
  await admin.fill({ 'Select all': true });
  await admin.menu('the selection', 'Delete');
  assert.deepEqual(await listed(admin, 'VMs'), names);
  assert.deepEqual(await listed(admin, 'Left out, because they run, are protected or are standbys'), [
    'customer-vault',
  ]);
  assert.equal(await admin.dialog.getByRole('checkbox', { checked: true }).count(), 0);
  await admin.sees('4 volumes stay', admin.dialog);

  await admin.fill({ 'The 3 volumes that are named after their VM': true });
  assert.ok(!(await volumeBox(admin, 'customer-files').isChecked()));
  await volumeBox(admin, 'customer-portal-3').uncheck();
  await admin.sees('This deletes 2 volumes', admin.dialog);
  for (const size of [PHONE, DESKTOP]) {
    await admin.page.setViewportSize(size);
    await admin.dialog.evaluate((dialog) => dialog.scrollTo(0, 0));
    const isInView = await admin.button('Delete', admin.dialog).evaluate((button) => {
      const { x, y, width, height } = button.getBoundingClientRect();
      return document.elementFromPoint(x + width / 2, y + height - 2) === button;
    });
    assert.ok(isInView, `the buttons are in view at a width of ${size.width}`);
    await admin.audit();
  }
  await admin.submit({ 'Type “delete 41” to confirm': 'delete 41' });
  assert.deepEqual(await namesAt(cluster, '/v1/vms', /^customer/), ['customer-vault']);
  assert.deepEqual(await namesAt(cluster, '/v1/volumes', /^customer/), ['customer-files', 'customer-portal-3']);
  await define(cluster, 'customer-vault');
  await cluster.api('DELETE', '/v1/vms/customer-vault');
  for (const name of ['customer-files', 'customer-portal-3']) await cluster.api('DELETE', `/v1/volumes/${name}`);
}

/** Does something while the page takes itself for hidden, and so asks for no news. */
async function unseen({ page }, work) {
  const setHidden = (hidden) =>
    page.evaluate((value) => Object.defineProperty(document, 'hidden', { value, configurable: true }), hidden);
  await setHidden(true);
  await work();
  await setHidden(false);
}

export async function volumes({ admin, cluster }) {
  await define(cluster, 'wiki', { volumes: ['wiki'] });
  await admin.go('vms/wiki');
  await admin.choose('wiki', 'Delete', { 'Type “wiki” to confirm': 'wiki' });
  assert.deepEqual(await namesAt(cluster, '/v1/volumes', /^wiki/), ['wiki'], 'no volume is deleted by default');

  await define(cluster, 'wiki', { volumes: ['wiki.disk2'] });
  await admin.go('vms/wiki');
  await admin.sees('wiki.disk2');
  await admin.menu('wiki', 'Delete');
  await volumeBox(admin, 'wiki.disk2').check();
  await unseen(admin, async () => {
    await cluster.api('POST', '/v1/vms/wiki/volumes', { volume: 'wiki' });
    await admin.fill({ 'Type “wiki” to confirm': 'wiki' });
    // An update that was on its way may have disabled the button already.
    await admin.button('Delete', admin.dialog).dispatchEvent('click');
    await admin.sees('has changed since you chose it', admin.dialog);
  });
  await admin.press('Cancel');
  await admin.button('Actions for volume wiki').waitFor();
  await admin.menu('wiki', 'Delete');
  await admin.fill({ 'The 2 volumes': true });
  await admin.submit({ 'Type “wiki” to confirm': 'wiki' });
  assert.deepEqual(await namesAt(cluster, '/v1/volumes', /^wiki/), []);
}

async function refusesToAct(admin, label) {
  await admin.sees('was deleted, renamed or replaced', admin.dialog);
  assert.ok(await admin.button(label, admin.dialog).isDisabled());
  await admin.press('Cancel');
}

export async function namesakes({ admin, cluster }) {
  await define(cluster, 'twin');
  await admin.go('vms?q=twin');
  await admin.fill({ 'Select twin': true });
  await admin.menu('the selection', 'Delete');
  await admin.fill({ 'Type “delete 1” to confirm': 'delete 1' });
  await cluster.api('DELETE', '/v1/vms/twin');
  await seesRows(admin, []);
  await define(cluster, 'twin', { volumes: ['twin'] });
  await seesRows(admin, ['twin']);
  await refusesToAct(admin, 'Delete');
  assert.ok(!(await isTicked(admin, 'twin')));

  await admin.fill({ 'Select twin': true });
  await admin.menu('twin', 'Start');
  await unseen(admin, async () => {
    await cluster.api('DELETE', '/v1/vms/twin');
    await cluster.api('DELETE', '/v1/volumes/twin');
    await define(cluster, 'twin', { volumes: ['twin'] });
  });
  await refusesToAct(admin, 'Start');
  assert.ok(!(await isTicked(admin, 'twin')));
  await cluster.api('DELETE', '/v1/vms/twin');

  await admin.go('volumes/twin');
  await admin.press('Grow');
  await unseen(admin, async () => {
    await cluster.api('DELETE', '/v1/volumes/twin');
    await createVolume(cluster, 'twin');
  });
  await refusesToAct(admin, 'Grow');
  await cluster.api('DELETE', '/v1/volumes/twin');

  await cluster.api('POST', '/v1/tokens', { name: 'twin', role: 'viewer' });
  await admin.go('settings/tokens');
  await admin.main.getByTitle('Delete the token twin').click();
  await cluster.api('DELETE', '/v1/tokens/twin');
  await cluster.api('POST', '/v1/tokens', { name: 'twin', role: 'operator' });
  await assert.rejects(admin.submit(), /was deleted, renamed or replaced/);
  await admin.press('Cancel');
  await cluster.api('DELETE', '/v1/tokens/twin');
}
