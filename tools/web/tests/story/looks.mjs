// What holds for every screen: accessibility, the keyboard, and texts that stay text.

import assert from 'node:assert/strict';
import { DESKTOP, PHONE } from '../support/browser.mjs';
import { IS_FULL } from '../support/cluster.mjs';
import { echoes } from './vms.mjs';

export const SCREENS = [
  [
    '',
    'vms',
    'new-vm',
    'import-vm',
    'nodes',
    'nodes/n2',
    'volumes',
    'volumes/echo',
    'images',
    'networks',
    'backups',
    'drills',
  ],
  ['', '/screen', '/console', '/history', '/definition', '/events'].map((tab) => `vms/echo${tab}`),
  ['activity', 'activity/events'],
  ['', '/users', '/tokens', '/repositories', '/alerts', '/certificate', '/cluster'].map((tab) => `settings${tab}`),
].flat();

export async function markup({ admin, cluster }) {
  const text = '<i id=x>x</i>';
  await admin.go('vms/echo/console');
  await echoes(admin, text);
  assert.equal(await admin.page.locator('#x').count(), 0);
  await admin.go('nodes/n1');
  await admin.press('Add disk');
  await assert.rejects(admin.submit({ 'Blank device': '', Path: `${cluster.dir}/${text}` }), new RegExp(text));
  await admin.press('Cancel');
  await admin.go('activity?q=failed+disk');
  await admin.main.locator('td button').first().click();
  await admin.sees(text, admin.dialog.getByRole('alert'));
  assert.equal(await admin.page.locator('#x').count(), 0);
  await admin.press('Close');
}

export async function keyboard({ admin }) {
  const { page } = admin;
  const keys = async (...all) => {
    for (const key of all) await page.keyboard.press(key);
  };
  const find = async (text) => {
    await keys('Control+k');
    await page.keyboard.type(text);
    await keys('Enter');
  };
  await find('snapshot echo');
  await keys('Control+a', ...'typed', 'Enter');
  await admin.dialog.waitFor({ state: 'detached' });
  await admin.go('vms/echo/history');
  await admin.button('Actions for typed').focus();
  await keys('Enter');
  await admin.audit();
  await keys('ArrowUp', 'Enter');
  await admin.sees('Delete the snapshot typed', admin.dialog);
  await keys('Escape');
  await page.locator('[aria-label="Actions for typed"]:focus').waitFor();
  await admin.dialog.waitFor({ state: 'detached' });
  for (const [view, input] of [
    ['screen', 'canvas'],
    ['console', 'textarea'],
  ]) {
    await find(`${view} echo`);
    const device = page.locator(`.glass ${input}`).last();
    await admin.dialog.waitFor({ state: 'detached' });
    await device.waitFor({ state: 'attached' });
    await admin.sees('Connected');
    await device.focus();
    await page.locator(`.glass ${input}:focus`).waitFor({ state: 'attached' });
    await keys('Shift+Escape');
    await page.locator('.toolbar :focus').waitFor();
  }
  await keys('Control+k');
  await admin.audit();
  await admin.press('Close');
}

/** The Tab key visits every control that stays in the view meanwhile. A guest's devices keep that key. */
async function tabThrough({ page, main }) {
  const left = await main.evaluateHandle((view) => {
    const all = [...view.querySelectorAll('a, button, select, textarea, summary, input:not([type=radio])')];
    const left = new Set(
      all.filter((one) => one.checkVisibility() && !one.disabled && !one.closest('.glass, tr + tr')),
    );
    view.addEventListener('focusin', ({ target }) => left.delete(target));
    view.focus();
    return left;
  });
  const missed = () =>
    left.evaluate((all) => [...all].filter((one) => one.isConnected && !one.disabled).map((one) => one.outerHTML));
  for (let round = 0; round < 50 && (await missed()).length; round++)
    for (const _ of await missed()) await page.keyboard.press('Tab');
  assert.deepEqual(await missed(), [], page.url());
}

export async function screens({ admin }) {
  const { page } = admin;
  const looks = [
    [DESKTOP, 'light'],
    [PHONE, 'dark'],
    ...(IS_FULL
      ? [
          [DESKTOP, 'dark'],
          [PHONE, 'light'],
        ]
      : []),
  ];
  for (const [size, colorScheme] of looks) {
    await page.setViewportSize(size);
    await page.emulateMedia({ colorScheme });
    for (const path of SCREENS) {
      await admin.go(path);
      if (/screen|console/.test(path)) await admin.sees('Connected');
      await admin.audit();
      if (size === DESKTOP) await tabThrough(admin);
    }
  }
  await page.setViewportSize(DESKTOP);
}
