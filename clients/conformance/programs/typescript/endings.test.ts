// How calls, locks and dials end, and which objects a call refuses.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { EventEmitter, once } from 'node:events';
import { createRequire } from 'node:module';
import net from 'node:net';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { Worker } from 'node:worker_threads';
import { type Client, type ClientOptions, MeridianError, type Transaction, connect } from 'meridian-kv';
import { cluster, single } from './cluster.js';

const PATIENCE_MS = 60_000;
const SHORT_TTL_MS = 2000;
const LONG = { ttlMs: 3_600_000, timeoutMs: PATIENCE_MS };

const rows = single.client.keyspace();

/** Blocks the event loop for at least this time. */
function block(ms: number): void {
  const end = performance.now() + ms;
  while (performance.now() <= end) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
}

/** Leads to the single node. */
class Relay {
  /** Sees each piece that a client sends, before the node gets it. */
  onRequest: (piece: Buffer) => void = () => {};
  /** Answers wait for this. */
  gate: Promise<unknown> = Promise.resolve();
  readonly #sockets: net.Socket[] = [];
  readonly #server = net.createServer((near) => {
    const [host, port] = single.addresses[0].split(':');
    const far = net.connect(Number(port), host);
    for (const socket of [near, far]) this.#sockets.push(socket.on('error', () => {}));
    near.on('data', (piece) => this.onRequest(piece)).pipe(far);
    far.on('data', (piece) => void this.gate.then(() => near.write(piece)));
  });

  async connect(options: ClientOptions = {}): Promise<Client> {
    await once(this.#server.listen(0, '127.0.0.1'), 'listening');
    const { port } = this.#server.address() as net.AddressInfo;
    return connect(`127.0.0.1:${port}`, { oneConnection: true, timeoutMs: PATIENCE_MS, ...options });
  }

  disconnect(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  [Symbol.dispose](): void {
    this.disconnect();
    this.#server.close();
  }
}

/** The value of a lock's row has the id of the process. */
const writesLock = (piece: Buffer): boolean => piece.includes(`:${process.pid} `);

/** Holds all answers from the write of a lock's row on, until a rival has that lock. Returns the rival's lock. */
async function overtake(relay: Relay, key: string) {
  const events = new EventEmitter();
  relay.onRequest = (piece) => {
    if (!writesLock(piece)) return;
    relay.onRequest = () => {};
    relay.gate = once(events, 'overtaken');
    events.emit('written');
  };
  await once(events, 'written');
  // No renewal is answered, so the lease is over after this time.
  await sleep(SHORT_TTL_MS);
  return rows.lock(key, LONG).finally(() => events.emit('overtaken'));
}

void test('a put is not sent after its timeout, although no timer has fired', async () => {
  await rows.put('late', 'kept');
  const put = rows.put('late', 'late', { timeoutMs: 200 });
  block(200);
  await assert.rejects(put, { kind: 'DEADLINE_EXCEEDED', outcome: 'not applied' });
  assert.equal((await rows.get('late'))?.text(), 'kept');
});

void test('a call is not sent on a connection that was made after its timeout', async () => {
  const events = new EventEmitter();
  let attempts;
  using relay = new Relay();
  using client = await relay.connect({
    onConnection: ({ event }) => events.emit(event),
    onCall: () => ({ onEnd: (end) => (attempts = end.attempts) }),
  });
  relay.disconnect();
  await once(events, 'closed');
  events.once('connected', () => block(500));
  await assert.rejects(client.createKeyspace('late', { timeoutMs: 500 }), MeridianError);
  assert.equal(attempts, 0);
});

void test('a try returns no lock that was lost before its answer', async () => {
  using relay = new Relay();
  using client = await relay.connect();
  const tried = client
    .keyspace()
    .tryLock('try', { ttlMs: SHORT_TTL_MS })
    // On a busy machine, the lease can end before the write arrives.
    .catch((error: MeridianError) => assert.equal(error.kind, 'LEASE_ENDED'));
  const [lock] = await Promise.all([tried, overtake(relay, 'try')]);
  assert.equal(lock, undefined);
});

void test('a wait returns no lock that was lost before its answer', async () => {
  using relay = new Relay();
  using client = await relay.connect();
  const waiting = client.keyspace().lock('wait', { ttlMs: SHORT_TTL_MS, timeoutMs: PATIENCE_MS });
  const rival = await overtake(relay, 'wait');
  await rival.unlock();
  assert.ok((await waiting).version > rival.version);
});

void test('a wait does not write the row of a lock after its timeout, although its timer has not fired', async (context) => {
  context.mock.method(AbortSignal, 'timeout', (ms: number) => {
    const late = new AbortController();
    block(ms);
    setTimeout(() => late.abort(), 1000);
    return late.signal;
  });
  await assert.rejects(rows.lock('unwritten', { ...LONG, timeoutMs: 10 }), { kind: 'DEADLINE_EXCEEDED' });
});

void test('a lock is free after a failed release', async () => {
  const lock = await rows.lock('failed', LONG);
  await assert.rejects(lock.release({ signal: AbortSignal.abort() }), { kind: 'CANCELLED' });
  assert.ok((await rows.lock('failed', LONG)).held);
});

void test('a release tells whether the lock was lost, and that is no error', async () => {
  for (const isLost of [false, true]) {
    const lock = await rows.lock('released', LONG);
    if (isLost) await rows.put('released', 'another holder');
    assert.equal(await lock.release(), !isLost);
    assert.equal(await lock.release(), false);
    await lock.unlock();
  }
});

/**
 * Returns each call of a client that can take a keyspace, a lease or a lock of `owner`. Each transaction also writes the row
 * `key`, and catches all errors.
 */
async function usesOf(client: Client, owner: Client, key: string): Promise<[string, () => Promise<unknown>][]> {
  const [ours, theirs] = [client.keyspace(), owner.keyspace()];
  const lease = await owner.lease(LONG.ttlMs);
  const lock = await theirs.lock(`${key}/lock`, LONG);
  const leased = { put: key, value: '', lease };
  const transaction = (use: (t: Transaction) => unknown) => () =>
    client.transaction(async (t) => {
      t.put(ours, key, '');
      await Promise.allSettled([Promise.resolve(t).then(use)]);
    });
  return Object.entries({
    put: () => ours.put(key, '', { lease }),
    touch: () => ours.touch(key, { lease }),
    batch: () => ours.batch([leased]),
    writeEach: async () => {
      const [result] = await ours.writeEach([leased]);
      if (result instanceof MeridianError) throw result;
    },
    snapshot: () => client.snapshot([ours, theirs]),
    't.get': transaction((t) => t.get(theirs, key)),
    't.getMany': transaction((t) => t.getMany(theirs, [key])),
    't.scan': transaction((t) => t.scan(theirs, { key })),
    't.put': transaction((t) => t.put(theirs, `${key}/moved`, '')),
    't.put with a lease': transaction((t) => t.put(ours, key, '', { lease })),
    't.delete': transaction((t) => t.delete(theirs, `${key}/moved`)),
    't.requireVersion': transaction((t) => t.requireVersion(theirs, `${key}/absent`, 0n)),
    't.require': transaction((t) => t.require(lock)),
  });
}

void test('keyspaces, leases and locks of another cluster are refused', async () => {
  for (const [name, use] of await usesOf(single.client, cluster.client, 'foreign')) {
    const outcome = name === 'snapshot' ? undefined : 'not applied';
    await assert.rejects(use, { kind: 'CLUSTER_MISMATCH', outcome }, name);
  }
  assert.equal(await rows.count({ prefix: 'foreign' }), 0);
});

void test('keyspaces, leases and locks of another client of the cluster work', async () => {
  using other = await connect(single.addresses, { timeoutMs: PATIENCE_MS });
  for (const [name, use] of await usesOf(single.client, other, 'shared')) await assert.doesNotReject(use, name);
});

void test('a generator is refused as the function of a transaction', async () => {
  function* plain(t: Transaction) {
    yield t.put(rows, 'generated', '');
  }
  async function* asynchronous(t: Transaction) {
    yield await t.get(rows, 'generated');
  }
  for (const body of [plain, asynchronous, plain.bind(null)]) {
    await assert.rejects(single.client.transaction<unknown>(body), { name: 'TypeError', message: /generator/ });
  }
  // A function may return one.
  await single.client.transaction(() => rows.scan());
});

/** Listens, and never accepts. Linux drops further SYNs when the queue is full, as a dead machine does. */
const DEAF = `
  const server = require('node:net').createServer().listen({ port: 0, host: '127.0.0.1', backlog: 1 }, () => {
    require('node:worker_threads').parentPort.postMessage(server.address().port);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
  });`;

void test('a dial that gets no answer does not keep the process alive', async (context) => {
  const deaf = new Worker(DEAF, { eval: true });
  context.after(() => deaf.terminate());
  const [port] = (await once(deaf, 'message')) as [number];
  const fillers = [1, 2, 3, 4].map(() => net.connect(port, '127.0.0.1').on('error', () => {}));
  context.after(() => fillers.forEach((socket) => socket.destroy()));
  const library = JSON.stringify(createRequire(import.meta.url).resolve('meridian-kv'));
  const script = `require(${library}).connect('127.0.0.1:${port}', { timeoutMs: 1000 }).catch(() => console.log('closed'))`;
  // The system gives up a dial after more than two minutes.
  const { stdout } = await promisify(execFile)(process.execPath, ['--eval', script], { timeout: PATIENCE_MS });
  assert.equal(stdout, 'closed\n');
});
