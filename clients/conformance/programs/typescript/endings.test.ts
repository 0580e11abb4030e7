// The endings and refusals that the tables of the suite cannot bring about.
import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import net from 'node:net';
import { test } from 'node:test';
import { type Client, type ClientOptions, MeridianError, type Transaction, connect } from 'meridian-kv';
import { single } from './cluster.js';

const PATIENCE_MS = 60_000;
const LONG = { ttlMs: 3_600_000, timeoutMs: PATIENCE_MS };

const rows = single.client.keyspace();

/** Blocks the event loop for at least this time. */
function block(ms: number): void {
  const end = performance.now() + ms;
  while (performance.now() <= end) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
}

/** Leads to the single node. */
class Relay {
  readonly #sockets: net.Socket[] = [];
  readonly #server = net.createServer((near) => {
    const [host, port] = single.addresses[0].split(':');
    const far = net.connect(Number(port), host);
    for (const socket of [near, far]) this.#sockets.push(socket.on('error', () => {}));
    near.pipe(far).pipe(near);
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

void test('a connection that is cancelled in the turn in which it began is not dialled again', async (t) => {
  const sockets: net.Socket[] = [];
  const server = net.createServer((socket) => sockets.push(socket.on('error', () => {})));
  t.after(() => {
    sockets.forEach((socket) => socket.destroy());
    server.close();
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const { port } = server.address() as net.AddressInfo;
  const controller = new AbortController();
  setImmediate(() => controller.abort());
  await assert.rejects(connect([`127.0.0.1:${port}`], { signal: controller.signal }), { kind: 'CANCELLED' });
  // gRPC would dial again after about 1 s and 2.6 s.
  await new Promise((resolve) => setTimeout(resolve, 3500));
  assert.ok(sockets.length <= 1, `${sockets.length} connections`);
});
