// Measures the page with 1,000 defined VMs and ten volumes for each. `npm run bench -- 100` takes fewer VMs.

import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { faults, launch, visit } from './support/browser.mjs';
import { Cluster } from './support/cluster.mjs';

const VMS = Number(process.argv[2] ?? 1000);
const ROUNDS = 9;
const VIEWS = { overview: ['', '.verdict'], VMs: ['vms', 'td a'], volumes: ['volumes', 'td a'] };

function report(what, values, unit) {
  const sorted = values.toSorted((a, b) => a - b).map((value) => value.toFixed(1));
  console.log(
    `${what}: median ${sorted[sorted.length >> 1]} ${unit}, from ${sorted[0]} to ${sorted.at(-1)}, n = ${sorted.length}`,
  );
}

/** A tick is a hundredth of a second, so ticks a second are percent of a core. */
async function reportCpu(when) {
  const ticks = ({ child }) => {
    const fields = readFileSync(`/proc/${child.pid}/stat`, 'utf8').split(') ')[1].split(' ');
    return Number(fields[11]) + Number(fields[12]);
  };
  const rounds = [];
  while (rounds.length < 3) {
    const before = cluster.nodes.map(ticks);
    await sleep(10_000);
    rounds.push(cluster.nodes.map((node, index) => (ticks(node) - before[index]) / 10));
  }
  for (const [index, { name }] of cluster.nodes.entries())
    report(
      `CPU of ${name} ${when}`,
      rounds.map((round) => round[index]),
      '% of a core',
    );
}

const cluster = await new Cluster().start({ disk: '16G' });
const queue = Array(VMS).keys();
await Promise.all(
  Array.from({ length: 8 }, async () => {
    for (const vm of queue) {
      await cluster.guest(`vm${vm}`, { size: 1 << 20 });
      for (let n = 1; n < 10; n++) await cluster.api('POST', '/v1/volumes', { name: `data${vm}-${n}`, size: 1 << 20 });
    }
  }),
);
await cluster.healed();
console.log(`${VMS} VMs, ${10 * VMS} volumes`);
await sleep(10_000);
await reportCpu('without a viewer');

const browser = await launch();
const ada = await visit(browser, 'about:blank');
const { page } = ada;
await page.addInitScript(() =>
  new MutationObserver((_, observer) => {
    if (!document.querySelector('.verdict, td a')) return;
    observer.disconnect();
    requestAnimationFrame(() =>
      setTimeout(() => {
        window.firstView = performance.now();
      }),
    );
  }).observe(document, { childList: true, subtree: true }),
);
await page.goto(`${cluster.origin}/#/session/${await cluster.user('ada', 'admin')}`);
/** Milliseconds from the navigation to the frame that has the data. */
const shown = async (selector) => {
  await page.locator(selector).first().waitFor();
  return (await page.waitForFunction(() => window.firstView)).jsonValue();
};
report('first view, with a new browser and nobody watching before', [await shown('.verdict')], 'ms');
for (const [name, [path, selector]] of Object.entries(VIEWS)) {
  await ada.go(path);
  const times = [];
  while (times.length < ROUNDS) {
    await page.reload({ waitUntil: 'commit' });
    times.push(await shown(selector));
  }
  report(`first view of ${name}`, times, 'ms');
  const updates = await page.evaluateHandle(() => {
    const all = [];
    new PerformanceObserver((list) => all.push(...list.getEntriesByName('update').map((one) => one.duration))).observe({
      type: 'measure',
    });
    return all;
  });
  for (let round = 0; round < ROUNDS; round++) {
    await cluster.guest(`a-${name}${round}`, { size: 1 << 20 });
    await sleep(1000);
  }
  report(`update of ${name} (script and DOM), with a new VM each second`, await updates.jsonValue(), 'ms');
}
await ada.go('');
await reportCpu('with a viewer at n1');
await browser.close();
cluster.stop();
if (faults.length) throw new Error(faults.join('\n'));
