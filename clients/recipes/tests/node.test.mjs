// The recipe for Node.js works against real nodes, and the traps in docs/use/grpc.md exist. `test_programs.py` starts this.
import assert from 'node:assert/strict';
import process from 'node:process';
import { test } from 'node:test';
import { Client, joinTokens } from '../meridian-recipe.mjs';

const { addresses, pids, relay } = JSON.parse(process.env.CLUSTER);
/** Longer than any answer takes, also on a busy machine. */
const PATIENCE_MS = 120000;

function connect(t, to, attemptMs = PATIENCE_MS) {
  const client = new Client(to, { attemptMs, retryMs: PATIENCE_MS });
  t.after(() => client.close());
  return client;
}

const increment = async (client, key) => Number((await client.write('Increment', { key: Buffer.from(key), delta: 1 })).number);

test('fifty handlers share a client while its node is frozen', async (t) => {
  const client = connect(t, addresses, 2000), numbers = [];
  let begun = 0;
  const handle = async () => {
    while (begun < 500) {
      if (++begun === 100) process.kill(pids[0], 'SIGSTOP');
      numbers.push(await increment(client, 'node/frozen'));
    }
  };
  await Promise.all(Array.from({ length: 50 }, handle)).finally(() => process.kill(pids[0], 'SIGCONT'));
  assert.deepEqual(numbers.sort((a, b) => a - b), Array.from({ length: 500 }, (_, at) => at + 1));
  assert.equal((await client.read('Get', { key: Buffer.from('node/frozen') })).row.value.toString(), '500');
});

test('an expired session is replaced', async (t) => {
  const client = connect(t, [relay]);
  for (const number of [1, 2, 3]) assert.equal(await increment(client, 'expired/node'), number);
});

test('a write without an answer is repeated and applied once', async (t) => {
  const client = connect(t, [relay]);
  for (const number of [1, 2, 3]) assert.equal(await increment(client, 'lost/node'), number);
});

test('a write that may be applied is not repeated in a new session', async (t) => {
  const client = connect(t, [relay]);
  await assert.rejects(increment(client, 'lost+expired/node'), { kind: 'SESSION_EXPIRED', mayBeApplied: true });
  assert.equal(await increment(client, 'lost+expired/node'), 2);
});

test('an error has its kind and outcome', async (t) => {
  await assert.rejects(connect(t, addresses).write('Put', { keyspace: 'nothing' }), { kind: 'KEYSPACE_UNKNOWN', mayBeApplied: false });
});

test('a node of another cluster refuses', async (t) => {
  const client = new Client(addresses, { attemptMs: PATIENCE_MS, retryMs: 0, clusterId: '0'.repeat(32) });
  t.after(() => client.close());
  await assert.rejects(increment(client, 'node/stranger'), { kind: 'CLUSTER_MISMATCH', mayBeApplied: false });
});

test('joined tokens stay short and keep the latest', async (t) => {
  const client = connect(t, addresses), key = Buffer.from('node/token');
  const put = async (value) => (await client.write('Put', { key, value: Buffer.from(value) })).info.sessionToken;
  const [old, latest] = [await put('old'), await put('new')];
  const sessionToken = joinTokens(old, latest, ...Array(20000).fill(old));
  assert.deepEqual(sessionToken, latest);
  const { row } = await client.read('Get', { key, options: { consistency: 'CONSISTENCY_SESSION', sessionToken } });
  assert.equal(row.value.toString(), 'new');
});

test('the traps are as the document describes them', async (t) => {
  const client = connect(t, addresses), key = Buffer.from('node/trap');
  const get = (options) => client.read('Get', { key, options });
  await client.write('Put', { key: key.toString('base64'), ttl_ms: 600000 });
  assert.equal((await get()).row.expires, '0');
  await client.write('Put', { key, ttlMs: 600000 });
  assert.notEqual((await get()).row.expires, '0');
  const LINEARIZABLE = 1;
  assert.equal((await get({ consistency: 'EVENTUAL' })).read.consistency, LINEARIZABLE);
  // A follower that lacks the row yet would ask the leader, whose answer is linearizable.
  assert.notEqual((await get({ consistency: 'CONSISTENCY_EVENTUAL', confirmAbsent: false })).read.consistency, LINEARIZABLE);
});
