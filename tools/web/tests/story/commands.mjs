// Makes every action with each choice of each field, and gives its command to a shell and the program's parser.

import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { build } from 'esbuild';
import { PROGRAM, run } from '../support/cluster.mjs';

const SECRET = 'hush-hush';

async function loadActions(dir) {
  const files = ['state.ts', 'advice.ts', ...readdirSync('src/actions').map((file) => `actions/${file}`)];
  const outfile = `${dir}/actions.mjs`;
  await build({
    stdin: { contents: files.map((file) => `export * from './${file}';`).join(''), resolveDir: 'src' },
    bundle: true,
    format: 'esm',
    outfile,
  });
  return import(outfile);
}

/** For each function that makes actions, the lists of arguments to try. */
function subjects({ vms, volumes, tasks, status }, repository) {
  const both = (...more) => ['vm', 'volume'].map((kind) => [{ kind, name: 'echo' }, ...more]);
  const each = (...all) => all.map((one) => [one]);
  const user = each({ name: 'ada', role: 'admin' });
  return {
    vmActions: each({ ...vms[0], state: 'stopped' }),
    selectionActions: each(vms),
    addVolumeAction: each(vms[0]),
    removeVolumeAction: [[vms[0], 'data', false]],
    defineAction: [[vms[0], SECRET, {}]],
    historyActions: both(),
    backupScheduleAction: both(),
    backupRuleAction: each(repository),
    handOverAction: each('echo'),
    standbyActions: each({ name: 'echo', lag_max: 60, volumes: ['echo'] }),
    cloneAction: both(),
    limitAction: both(),
    snapshotActions: both({ name: 'first', time: 0 }),
    backupActions: [true, false].map((vm) => [{ name: 'echo', id: 'ab'.repeat(32), vm, repository, time: 0 }]),
    repositoryActions: each(repository),
    volumeActions: each(
      volumes.find((one) => one.past?.image),
      { name: 'coded', size: 1 << 30, layout: { code: '2+1' } },
    ),
    salvageActions: [[{ name: 'echo' }, { parts: [], lines: [], id: 'a' }]],
    nodeActions: each(status.nodes[0]),
    addDiskAction: each(status.nodes[0]),
    diskActions: each(status.disks[0]),
    networkActions: each(
      { name: 'a', kind: 'nat' },
      { name: 'b', kind: 'bridge' },
      { name: 'c', kind: 'nat', strict: true },
    ),
    cancelAction: each(tasks[0]),
    accountActions: user,
    userActions: user,
    revokeAction: each({ name: 'a', role: 'viewer' }),
    rightsAction: each({ import_hosts: [], networks: [] }),
    receiverActions: each({ name: 'a', kind: 'mail', to: 'a@b' }),
    insertAction: each(vms[0]),
    importAction: each(undefined, { vm: 'a', networks: ["it's a=b"] }),
    acknowledgeAction: each({ key: 'a/b', acknowledged: true }),
    settingActions: each({}),
  };
}

/** The values with all fields filled in, those with only the required ones, and each choice in turn. */
function variants(fields, { dir, origin }) {
  const byType = {
    password: SECRET,
    lines: SECRET,
    attachment: SECRET,
    number: '7',
    size: '1G',
    check: 'on',
    email: 'a@example.com',
    url: `${origin}/a.img?${SECRET}`,
  };
  const byKey = { path: `${dir}/it's a $(disk)`, location: `${dir}/a b`, mtu: '1400' };
  const sample = (field) =>
    field.choices
      ? [field.choices[0] ?? 'a'].flat()[0]
      : (byKey[field.key] ?? byType[field.type] ?? field.placeholder ?? 'a');
  const filled = (all) => Object.fromEntries(all.map((field) => [field.key, sample(field)]));
  const full = filled(fields);
  const others = (field) => (field.type === 'check' ? [''] : (field.choices ?? []).map((choice) => [choice].flat()[0]));
  return [
    full,
    filled(fields.filter((field) => !field.optional && !field.value)),
    ...fields.flatMap((field) => others(field).map((value) => ({ ...full, [field.key]: value }))),
  ];
}

/** Where the nodes advise a command that the page has too, the page names a control or a view that exists. */
function checkAdvice(inPageWords, lines, labels) {
  const sources = (dir) =>
    readdirSync(dir, { recursive: true })
      .filter((file) => /\.(rs|tsx?)$/.test(file) && !file.includes('tests'))
      .map((file) => readFileSync(`${dir}/${file}`, 'utf8').replace(/^ *\/\/.*/gm, ''))
      .join('');
  const verb = (line) => line.replaceAll('`', '').split(' ', 3).join(' ');
  const [verbs, views] = [new Set([...lines].map(verb)), sources('src/views')];
  const crates = ['../../control/src', '../../control/state/src', '../jobs/src'].map(sources);
  const definitions = readFileSync('../../control/client/src/definition.rs', 'utf8');
  const advised = [...crates, definitions].flatMap((text) => text.match(/`unibody [^`]+`/g));
  assert.ok(advised.length > 100);
  const isWrong = (text) => {
    const place = inPageWords(text);
    if (place === text) return verbs.has(verb(text)) && !/--(older|from`|acknowledge|salvage)/.test(text);
    return place
      .slice(1, place.indexOf('”'))
      .split(' › ')
      .some((part) => /^[A-Z]/.test(part) && !labels.has(part) && !views.includes(part));
  };
  assert.deepEqual(advised.filter(isWrong), []);
}

export async function commands({ cluster }) {
  const page = await loadActions(cluster.dir);
  const live = await cluster.api('GET', '/v1/live');
  const repository = `${cluster.dir}/no backups`;
  page.applyUpdate(live);
  page.me.value = { name: 'ada', role: 'admin' };
  page.backupSettings.value = { repositories: [repository] };
  const known = subjects(live, repository);
  const lines = new Set();
  const labels = new Set();
  for (const [name, make] of Object.entries(page).filter(([name]) => /Actions?$/.test(name))) {
    assert.ok(known[name] || !make.length, `${name} needs subjects in this test`);
    for (const action of (known[name] ?? [[]])
      .map((all) => make(...all))
      .flatMap((made) => (made.plan ? made : Object.values(made)))) {
      labels.add(action.label);
      for (const typed of variants(action.fields ?? [], cluster)) {
        const values = page.valuesOf(action.fields ?? [], typed);
        if (!action.problem?.(values))
          for (const line of page.commandsOf(action.plan(values, {})).split('\n').filter(Boolean)) lines.add(line);
      }
    }
  }
  assert.ok(lines.size > 100);
  checkAdvice(page.inPageWords, lines, labels);
  // There is no node in that directory, so a command that is parsed ends with the program's own error.
  const options = { cwd: cluster.dir, env: { PROGRAM, UNIBODY_NODE: `${cluster.dir}/none` } };
  const parses = async (line) =>
    /^unibody: /.test(
      (
        await run('/bin/sh', ['-c', `unibody() { "$PROGRAM" "$@" </dev/null; }; ${line}`], options).catch(
          (error) => error,
        )
      ).stderr,
    );
  assert.ok(!(await parses('unibody vm stop a --no-such-flag')));
  const wrong = [];
  for (const line of lines) if (line.includes(SECRET) || !(await parses(line))) wrong.push(line);
  assert.deepEqual(wrong, []);
}
