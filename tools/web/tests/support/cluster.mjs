// Three real nodes on loopback. They exit with this process. So do their guests, unless it gets SIGKILL.

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, openSync, readdirSync, readFileSync, readlinkSync, rmSync } from 'node:fs';
import { request } from 'node:https';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { resolve } from 'node:path';
import { text } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

export const PATIENCE_MS = 120_000;
export const PASSWORD = 'a long enough password';
export const IS_FULL = process.env.UNIBODY_FULL === '1';
export const PROGRAM = resolve(process.env.UNIBODY ?? '../../target/debug/unibody');
export const run = promisify(execFile);

for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit(1));

/** Polls until the result is truthy. An error fails the wait. */
export async function until(what, check, patience = PATIENCE_MS) {
  for (const end = Date.now() + patience; Date.now() < end; await sleep(200)) {
    const value = await check();
    if (value) return value;
  }
  throw new Error(`timed out waiting until ${what}`);
}

/** An error with the `code` in the body of the API's answer, if that has one. */
export const refusal = (message, body) =>
  Object.assign(new Error(message), { code: body?.startsWith('{') ? JSON.parse(body).code : undefined });

/** Repeats a step only while the API answers that nodes were late and nothing was changed. */
export async function repeatIfLate(step) {
  for (const end = Date.now() + PATIENCE_MS; ; await sleep(500)) {
    try {
      return await step();
    } catch (error) {
      if (!['node-late', 'no-majority'].includes(error.code) || Date.now() > end) throw error;
      console.error(`repeating after ${error.code}: ${error.message}`);
    }
  }
}

/** It is below the ports that the kernel hands out, so that no connection takes it before the node does. */
const freePort = () =>
  until('a port is free', async () => {
    const port = 12_000 + Math.floor(Math.random() * 8000);
    const server = createServer().listen(port, '127.0.0.1');
    try {
      await once(server, 'listening');
    } catch (error) {
      if (error.code === 'EADDRINUSE') return false;
      throw error;
    }
    await once(server.close(), 'close');
    return port;
  });

/** VMMs outlive their node on purpose. They are known by its directory in their arguments, or because they work in it. */
function killUsersOf(dir) {
  for (const pid of readdirSync('/proc').filter(Number)) {
    try {
      const paths = readFileSync(`/proc/${pid}/cmdline`, 'utf8') + readlinkSync(`/proc/${pid}/cwd`);
      if (paths.includes(`${dir}/`)) process.kill(Number(pid), 'SIGKILL');
    } catch {
      // It has ended.
    }
  }
}

/**
 * Starts a node in its own session: with autogroups Linux shares the CPU by session, and each VMM has one.
 * Both wrappers exec in place, so the child is the node. With `detached`, setsid would fork.
 */
function spawnNode(words, logFile) {
  const log = openSync(logFile, 'a');
  return spawn('setpriv', ['--pdeathsig', 'KILL', 'setsid', PROGRAM, 'node', ...words], {
    stdio: ['ignore', log, log],
  });
}

export class Cluster {
  dir = mkdtempSync(`${tmpdir()}/ubweb-`);
  nodes = [];

  async start({ disk = '4G', disks = 1, memory = '4G' } = {}) {
    process.on('exit', () => this.stop());
    const [, first, last = first] = readFileSync('/proc/self/status', 'utf8').match(
      /Cpus_allowed_list:\s*(\d+)(?:-(\d+))?/,
    );
    const tokenOf = async (...flags) =>
      (await run(PROGRAM, ['node', 'token', '--dir', `${this.dir}/n1`, ...flags])).stdout.trim();
    for (const name of ['n1', 'n2', 'n3']) {
      const files = [...'abcd'.slice(0, disks)].map((letter) => `${this.dir}/${name}-disk-${letter}`);
      for (const file of files) await run(PROGRAM, ['disk', 'format', file, '--size', disk]);
      const address = `127.0.0.1:${await freePort()}`;
      const how = name === 'n1' ? ['init'] : ['join', await tokenOf()];
      const flags = Object.entries({
        dir: `${this.dir}/${name}`,
        name,
        listen: address,
        memory,
        cores: name === 'n2' ? last : first,
      })
        .concat(files.map((file) => ['disk', file]))
        .map(([key, value]) => `--${key}=${value}`);
      const log = `${this.dir}/${name}.log`;
      const child = spawnNode([...how, ...flags], log);
      this.nodes.push({ name, origin: `https://${address}`, child });
      await until(`${name} is ready`, () => {
        const output = readFileSync(log, 'utf8');
        assert.equal(child.exitCode ?? child.signalCode, null, `${name} has exited:\n${output}`);
        return /^ready$/m.test(output);
      });
      this.token ??= await tokenOf('--for-api');
      await until(`${name} has joined`, async () =>
        (await this.status()).nodes.some((node) => node.name === name && node.alive),
      );
    }
    await until('all nodes vote and all disks are online', async () => {
      const status = await this.status();
      return (
        status.nodes.every((node) => ['leader', 'voter'].includes(node.role)) &&
        status.disks.filter((one) => one.state === 'online').length === 3 * disks
      );
    });
    await until('browsers get a certificate', async () => (await this.api('GET', '/v1/certificate')).nodes);
    return this;
  }

  /** That of the first node that lives. */
  get origin() {
    return this.nodes.find((node) => !node.child.killed).origin;
  }

  api(method, path, body) {
    return repeatIfLate(() => this.#send(method, path, body));
  }

  /** Whether every node refuses this session. */
  async refuses(session) {
    const isRefusedBy = ({ origin }) =>
      this.#send('GET', '/v1/session', undefined, { origin, token: session }).then(
        () => false,
        (error) => error.status === 401,
      );
    return (await Promise.all(this.nodes.filter((node) => !node.child.killed).map(isRefusedBy))).every(Boolean);
  }

  async #send(method, path, body, { origin, token } = this) {
    const headers = { authorization: `Bearer ${token}`, ...(body && { 'content-type': 'application/json' }) };
    const sent = request(origin + path, {
      method,
      headers,
      agent: false,
      rejectUnauthorized: false,
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    const [answer] = await once(sent.end(JSON.stringify(body)), 'response');
    const content = await text(answer);
    if (answer.statusCode >= 300)
      throw Object.assign(refusal(`${method} ${path}: ${answer.statusCode} ${content}`, content), {
        status: answer.statusCode,
      });
    return content && JSON.parse(content);
  }

  status() {
    return this.api('GET', '/v1/status');
  }
  vm(name) {
    return this.api('GET', `/v1/vms/${name}`);
  }
  healed() {
    return until('all volumes are healthy', async () =>
      (await this.status()).volumes.every((one) => one.state === 'healthy'),
    );
  }

  /** Waits for a status that a majority has confirmed, that has every node's report, and that passes `check`. */
  reports(what, check) {
    return until(what, async () => {
      const status = await this.status();
      return status.confirmed && status.nodes.every((node) => node.alive) && check(status);
    });
  }

  /** The precondition of drills, migrations, and changes to disks or to the number of replicas. */
  settled() {
    return this.reports(
      'the cluster is healthy, and nothing is moving',
      ({ disks, volumes, vms, balance }) =>
        disks.every((one) => one.state === 'online') &&
        volumes.every((one) => one.state === 'healthy') &&
        !vms.some((one) => one.moving) &&
        !balance.moving,
    );
  }

  /** Waits for the end of the task at `path`, and returns the task. */
  finished(path, patience) {
    const check = async () => {
      const task = await this.api('GET', path);
      return !['waiting', 'running'].includes(task.state) && task;
    };
    return until(`${path} has finished`, check, patience);
  }

  /** Defines a VM with the built-in guest, and starts it if a node is named. */
  async guest(name, { node, memory = '64M', size = 64 << 20, cmdline = 'live x' } = {}) {
    await this.api('POST', '/v1/volumes', { name, size });
    const definition = `name = '${name}'\nmemory = '${memory}'\ndisplay = true\nvmm = 'qemu'
      [boot]\nkernel = '/dev/unibody-guest'\ncmdline = '${cmdline}'\n[[volumes]]\nname = '${name}'`;
    await this.api('PUT', `/v1/vms/${name}`, { definition });
    if (node) await this.api('POST', `/v1/vms/${name}/start`, { node });
  }

  /** Adds a user, and returns a session. */
  async user(name, role) {
    const { invitation } = await this.api('POST', '/v1/users', { name, role });
    return (await this.api('POST', '/v1/session/invitation', { invitation, password: PASSWORD })).token;
  }

  kill(name) {
    this.nodes.find((node) => node.name === name).child.kill('SIGKILL');
    killUsersOf(`${this.dir}/${name}`);
  }

  logs() {
    return this.nodes
      .map(({ name }) => `${name}:\n${readFileSync(`${this.dir}/${name}.log`, 'utf8').slice(-1500)}`)
      .join('\n');
  }

  stop() {
    for (const { child } of this.nodes) child.kill('SIGKILL');
    killUsersOf(this.dir);
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 10 });
  }
}
