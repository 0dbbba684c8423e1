// The browser's part in the tests of `tools/tests/debian/foreign.rs`, which have the cluster and the guest.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { importOva } from './story/chores.mjs';
import { faults, launch, visit } from './support/browser.mjs';
import { Cluster } from './support/cluster.mjs';

const [address, token, step, argument] = process.argv.slice(2);
const cluster = Object.assign(new Cluster(), {
  token,
  nodes: [{ origin: `https://${address}`, child: { kill() {} } }],
});
const browser = await launch();
try {
  const admin = await visit(browser, `${cluster.origin}/#/session/${await cluster.user(step, 'admin')}`);
  if (step === 'import') await importOva(admin, argument, 'office');
  else {
    admin.page.setDefaultTimeout(600_000);
    await admin.go('vms/erp/history');
    await admin.menu('frozen', 'Browse files');
    await admin.main.getByRole('link', { name: 'boot', exact: true }).click();
    const [file] = await Promise.all([admin.page.waitForEvent('download'), admin.press('Download unsynced')]);
    assert.equal(readFileSync(await file.path(), 'utf8').trim(), argument);
    await admin.audit();
  }
  assert.deepEqual(faults, []);
} finally {
  await browser.close();
  cluster.stop();
}
