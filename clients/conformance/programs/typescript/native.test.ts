// What only TypeScript has.
import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { connect } from 'meridian-kv';
import { startCluster } from 'meridian-kv/testing';

const cluster = await startCluster();
const rows = await cluster.createKeyspace('rows');
after(() => cluster.stop());

void test('unknown options and wrong types throw, and nothing is written', async () => {
  // @ts-expect-error The option is ttlMs.
  await assert.rejects(rows.put('wrong', '1', { ttl: 5 }), /unknown option ttl/);
  // @ts-expect-error Levels are in lower case.
  await assert.rejects(rows.get('wrong', { consistency: 'EVENTUAL' }), TypeError);
  // @ts-expect-error Versions do not fit into a number.
  await assert.rejects(rows.put('wrong', '1', { ifVersion: 5 }), TypeError);
  await assert.rejects(rows.deleteRange({ prefix: undefined }), /all: true/);
  assert.equal(await rows.get('wrong'), undefined);
});

void test('an exception ends a transaction without its writes', async () => {
  const failing = cluster.client.transaction((t) => {
    t.put(rows, 'never', '');
    throw new RangeError();
  });
  await assert.rejects(failing, RangeError);
  assert.equal(await rows.get('never'), undefined);
});

void test('a signal ends the loop over a watch', async () => {
  const [controller, seen] = [new AbortController(), [] as (string | undefined)[]];
  const watch = await rows.watch({ key: 'ä', previous: true, signal: controller.signal });
  await rows.put('ä', 'ö');
  await rows.delete('ä');
  for await (const event of watch) if (seen.push(event.previous?.text()) === 2) controller.abort();
  assert.deepEqual(seen, [undefined, 'ö']);
});

void test('a lock is released at the end of its block, and its signal aborts', async () => {
  let signal;
  {
    await using lock = await rows.lock('lock', { ttlMs: 60_000 });
    signal = lock.signal;
    assert.equal(await rows.count({ key: 'lock' }), 1);
  }
  assert.deepEqual([signal.aborted, await rows.count({ key: 'lock' })], [true, 0]);
});

void test('calls beyond pendingBytesMax are refused', async () => {
  using small = await connect(cluster.addresses, { pendingBytesMax: 4096 });
  const refusal = { kind: 'OVERLOADED', outcome: 'not applied' };
  await assert.rejects(small.keyspace('rows').put('large', Buffer.alloc(4096)), refusal);
});
