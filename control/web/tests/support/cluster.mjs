// Three real nodes on loopback. They and their guests end with this process, however it ends but by SIGKILL.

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

/** Waits for a truthy result. Errors count as "not yet". */
export async function until(what, check, patience = PATIENCE_MS) {
  let cause;
  for (const end = Date.now() + patience; Date.now() < end; await sleep(200)) {
    try {
      const value = await check();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`waited in vain until ${what}`, { cause });
}

/** It is below the ports that the kernel hands out, so that no connection takes it before the node does. */
const freePort = () =>
  until('a port is free', async () => {
    const port = 12_000 + Math.floor(Math.random() * 8000);
    const server = createServer().listen(port, '127.0.0.1');
    await once(server, 'listening');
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
      const log = openSync(`${this.dir}/${name}.log`, 'a');
      this.nodes.push({
        name,
        origin: `https://${address}`,
        child: spawn(PROGRAM, ['node', ...how, ...flags], { stdio: ['ignore', log, log] }),
      });
      this.token ??= await until('there is a token', () => tokenOf('--api'));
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

  async api(method, path, body) {
    const headers = { authorization: `Bearer ${this.token}`, ...(body && { 'content-type': 'application/json' }) };
    const sent = request(this.origin + path, {
      method,
      headers,
      agent: false,
      rejectUnauthorized: false,
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    const [answer] = await once(sent.end(JSON.stringify(body)), 'response');
    const content = await text(answer);
    if (answer.statusCode >= 300) throw new Error(`${method} ${path}: ${answer.statusCode} ${content}`);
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
