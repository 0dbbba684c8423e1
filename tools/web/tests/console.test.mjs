// A person runs a real cluster from the page. The steps build on each other, so the first failure ends the story.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import * as access from './story/access.mjs';
import * as chores from './story/chores.mjs';
import { commands } from './story/commands.mjs';
import * as disasters from './story/disasters.mjs';
import * as failures from './story/failures.mjs';
import * as looks from './story/looks.mjs';
import * as rarer from './story/rarer.mjs';
import * as selection from './story/selection.mjs';
import * as setup from './story/setup.mjs';
import * as vms from './story/vms.mjs';
import { faults, launch } from './support/browser.mjs';
import { Cluster, IS_FULL } from './support/cluster.mjs';

const STORY = {
  'an invitation sets the first password': access.firstLogin,
  'an upload goes on after a reload': vms.upload,
  'a new VM has a console and a screen': vms.create,
  'a VM migrates under its console': vms.move,
  'a definition replaces only the one that was read': vms.define,
  'a VM goes back to a snapshot, and is cloned': vms.snapshot,
  'a deleted VM comes back from its backup': vms.backup,
  'an OVA is imported': chores.arrive,
  'a VM gets an ISO, tags and another name': chores.label,
  'a backup goes over its VM, and several VMs are deleted': chores.leave,
  'a tag selects exactly its VMs, and hidden rows are not selected': selection.tags,
  'the dialog of a selection names every VM and volume': selection.many,
  'a VM takes along only the volumes that are ticked': selection.volumes,
  'a new object does not stand in for a deleted one of its name': selection.namesakes,
  'a volume is made, changed and deleted': vms.volumes,
  'a limit is set, shown and removed': vms.limit,
  'the overview leads to the gaps in security': setup.unprotected,
  'controls follow the role': access.roles,
  'a login can need a one-time code': access.codes,
  'a logout that fails is shown, and repeated': access.logout,
  'tokens, alerts and settings are changed': access.settings,
  'a network is made, changed and deleted': setup.networks,
  'a mail server gets a test': setup.mail,
  'certificates are installed, removed and renewed': setup.certificates,
  'markup stays text': looks.markup,
  'a drill ends with a certificate': failures.drill,
  'the keyboard is enough': looks.keyboard,
  'every screen is accessible: light, dark and on a phone': looks.screens,
  'the program accepts every command that is shown': commands,
  ...(IS_FULL && {
    'an ISO is recognised, and ejected': rarer.installer,
    'an image comes from a URL, and a task is cancelled': rarer.download,
    'backups are scheduled, verified and deleted': rarer.backups,
    'a VM is handed over, and fails over': disasters.standby,
    'a repository is disconnected': rarer.disconnect,
    'the cluster exports its key, shuts down and resumes': disasters.shutdown,
    'nodes and the cluster are managed': rarer.upkeep,
    'a long list draws only the rows in view': rarer.longList,
    'an old session is asked for its password': rarer.passwordAgain,
  }),
  'a failed disk is replaced, and its data heals': failures.disk,
  'the page outlives its node': failures.node,
};

test('the web console', async (t) => {
  const world = { cluster: new Cluster(), browser: await launch() };
  t.after(async () => {
    world.cluster.stop();
    await world.browser.close();
  });
  await world.cluster.start();
  for (const [name, step] of Object.entries(STORY)) {
    let hasPassed = false;
    await t.test(name, async () => {
      await step(world);
      assert.deepEqual(faults, []);
      hasPassed = true;
    });
    if (!hasPassed)
      return t.diagnostic([...faults, await world.admin?.page.innerText('body'), world.cluster.logs()].join('\n'));
  }
});
