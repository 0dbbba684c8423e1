// A VM from another hypervisor, and the chores with it.

import assert from 'node:assert/strict';
import { copyFileSync, writeFileSync } from 'node:fs';
import { run, until } from '../support/cluster.mjs';
import { writeImage } from '../support/guest.mjs';

export async function importOva(admin, file, network) {
  await admin.go('import-vm');
  await admin.fill({ File: file });
  await admin.sees('Not imported: Floppy drive 1');
  await admin.audit();
  await admin.fill({ Name: 'erp', 'Network for “VM Network”': network });
  await admin.sees('erp-disk1.vmdk → erp');
  await admin.press('Import VM');
  await admin.page.locator('.heading .badge, [role=alert]').first().waitFor({ timeout: 600_000 });
  assert.deepEqual(await admin.page.getByRole('alert').allInnerTexts(), []);
}

export async function arrive({ admin, cluster }) {
  const { dir } = cluster;
  copyFileSync('../../tests/fuzz/corpus/vm_description/vmware.ovf', `${dir}/erp.ovf`);
  writeImage(`${dir}/erp.raw`, 1 << 20);
  for (const disk of [1, 2])
    await run('qemu-img', ['convert', '-Ovmdk', '-osubformat=streamOptimized', 'erp.raw', `erp-disk${disk}.vmdk`], {
      cwd: dir,
    });
  await run('tar', ['cf', 'erp.ova', 'erp.ovf', 'erp-disk1.vmdk', 'erp-disk2.vmdk'], { cwd: dir });
  await admin.go('import-vm');
  await admin.fill({ File: `${dir}/erp-disk1.vmdk` });
  await admin.sees('for a single disk use “VMs › New VM”');
  await importOva(admin, `${dir}/erp.ova`, 'none');
  await admin.sees('Büro <b> & 倉庫');
  assert.deepEqual((await cluster.vm('erp')).volumes, ['erp', 'erp.disk2']);
}

export async function label({ admin, cluster }) {
  const iso = Buffer.alloc(1 << 20);
  iso.write('\x01CD001', 32768);
  writeFileSync(`${cluster.dir}/rescue.iso`, iso);
  await admin.go('images');
  await admin.act('Create image', { Name: 'tools', File: `${cluster.dir}/rescue.iso` });
  await admin.button('Actions for tools').waitFor();
  await admin.go('vms/erp');
  await admin.act('Insert ISO', { Image: 'tools' });
  await admin.sees('CD-ROM ·');
  await admin.choose('erp', 'Rename', { Name: 'ledger' });
  await admin.go('vms/ledger/definition');
  await admin.fill({ Tags: 'büro, old', 'Protect it': true, 'Boots first': 'cdrom', CPUs: '1', 'Disk bus': 'virtio' });
  await admin.act('Review changes');
  const { boot, volumes } = await cluster.api('GET', '/v1/vms/ledger/spec');
  assert.deepEqual([boot.order, volumes[0].queues, volumes[0].bus], [['cdrom'], 1, undefined]);
  for (const [hit, text] of [
    [/büro.*Tag/, '1 VM'],
    [/ledger.*VM/, 'CD-ROM ·'],
  ]) {
    await admin.page.keyboard.press('Control+k');
    await admin.dialog.getByRole('combobox').fill('büro');
    await admin.dialog.getByRole('option', { name: hit }).click();
    await admin.sees(text);
  }
}

export async function leave({ admin, cluster }) {
  await admin.go('vms/ledger/history');
  await admin.act('Back up');
  await admin.sees('Base of the next backup');
  const restore = () =>
    admin.choose(`Backup in ${cluster.dir}/backups`, 'Restore over the VM', { 'Type “ledger” to confirm': 'ledger' });
  await assert.rejects(restore(), /is protected.*“VMs › ledger › Definition”/);
  await admin.press('Cancel');
  await cluster.api('PUT', '/v1/vms/ledger/spec', {
    ...(await cluster.api('GET', '/v1/vms/ledger/spec')),
    protected: false,
  });
  await restore();
  await admin.press('Dismiss', admin.page.locator('.toasts .warn'));
  await admin.sees('before-restore');
  await admin.choose(`Backup in ${cluster.dir}/backups`, 'Delete', { 'Type “ledger” to confirm': 'ledger' });
  await admin.choose('ledger', 'Clone', { 'Name of the clone': 'ledger2 ledger3' });
  await admin.go('vms?q=ledger');
  await admin.sees('3 VMs');
  await admin.fill({ 'Select all': true });
  await admin.menu('the selection', 'Delete');
  for (const box of await admin.dialog.getByRole('checkbox').all()) await box.check();
  await admin.fill({ 'Type “delete 3” to confirm': 'delete 3' });
  await Promise.all([
    admin.page.waitForResponse((one) => one.request().method() === 'PUT'),
    admin.press('Delete', admin.dialog),
  ]);
  await admin.page.reload();
  await until(
    'all are deleted without the page',
    async () =>
      !/ledger|erp/.test(
        (await cluster.api('GET', '/v1/volumes')).map(({ name }) => name).filter((name) => name[0] !== '#'),
      ),
  );
}
