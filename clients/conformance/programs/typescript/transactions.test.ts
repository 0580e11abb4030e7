// What only the transactions of TypeScript have: functions that run concurrently with their own reads.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { type Row, type Transaction, connect } from 'meridian-kv';
import { cluster, rows } from './cluster.js';

const { client } = cluster;
const texts = (found: (Row | undefined)[]) => found.map((row) => row?.text());
const stored = async (...keys: string[]) => texts(await rows.getMany(keys));
const store = (values: Record<string, string>) =>
  rows.batch(Object.entries(values).map(([put, value]) => ({ put, value })));

void test('an exception ends a transaction without its writes', async () => {
  const failing = client.transaction((t) => {
    t.put(rows, 'never', '');
    throw new RangeError();
  });
  await assert.rejects(failing, RangeError);
  assert.equal(await rows.get('never'), undefined);
});

void test('a function that returns while its reads are open commits nothing', async () => {
  await store({ a: '100', b: '200' });
  const parts: Promise<void>[] = [];
  const add = async (t: Transaction, key: string, by: number): Promise<void> =>
    t.put(rows, key, `${Number((await t.get(rows, key))?.text()) + by}`);
  const forgetful = client.transaction(async (t) => {
    await add(t, 'a', -10);
    parts.push(add(t, 'b', 10));
  });
  await assert.rejects(forgetful, /await each of its reads/);
  await Promise.all(parts);
  assert.deepEqual(await stored('a', 'b'), ['100', '200']);
});

void test('a write just after the function has returned commits nothing', async () => {
  const forgetful = client.transaction((t) => {
    t.put(rows, 'early', '');
    setImmediate(() => t.put(rows, 'late', ''));
  });
  await assert.rejects(forgetful, /await each of its reads/);
  assert.deepEqual(await stored('early', 'late'), [undefined, undefined]);
});

void test('a read that the function does not need prevents no commit', async () => {
  await store({ a: 'old', b: 'spare' });
  const { spare } = await client.transaction((t) => {
    t.put(rows, 'a', 'new');
    return { spare: t.get(rows, 'b') };
  });
  assert.deepEqual([(await spare)?.text(), ...(await stored('a'))], ['spare', 'new']);
});

void test('a conflict causes no unhandled rejection, and each finally runs', async () => {
  await store({ a: 'old', b: 'old', c: 'old' });
  const unhandled: unknown[] = [];
  process.on('unhandledRejection', (error) => unhandled.push(error));
  let runs = 0;
  let cleanups = 0;
  const load = async (t: Transaction, key: string): Promise<Row | undefined> => {
    try {
      return await t.get(rows, key);
    } finally {
      cleanups++;
    }
  };
  const seen = await client.transaction(async (t) => {
    const a = await t.get(rows, 'a');
    if (++runs === 1) await store({ a: 'new', b: 'new', c: 'new' });
    const reads = [t.get(rows, 'b'), t.get(rows, 'c'), load(t, 'c'), t.scan(rows, { key: 'c' }).then(([c]) => c)];
    return [a, await reads[0], await reads[1], await reads[2], await reads[3]];
  });
  await nextTurn();
  assert.deepEqual(texts(seen), ['new', 'new', 'new', 'new', 'new']);
  assert.deepEqual({ runs, cleanups, unhandled }, { runs: 2, cleanups: 2, unhandled: [] });
});

void test('a read takes its keys and the writes when it is called', async () => {
  await store({ 'call/1': '1', 'call/2': '2', 'call/3': '3' });
  await client.transaction(async (t) => {
    const key = Buffer.from('call/1');
    const first = t.get(rows, key);
    key.write('call/2');
    const second = t.get(rows, key);
    const before = t.scan(rows, { prefix: 'call/', limit: 1 });
    t.delete(rows, 'call/1');
    const after = t.scan(rows, { prefix: 'call/', limit: 1 });
    t.put(rows, 'call/2', 'later');
    assert.deepEqual(texts([await first, await second, ...(await before), ...(await after)]), ['1', '2', '1', '2']);
  });
});

void test('rows share no bytes with writes, the cache or each other', async () => {
  await store({ b: 'BBB' });
  await client.transaction(async (t) => {
    t.put(rows, 'a', 'AAA');
    const spoiled = [...(await t.getMany(rows, ['a', 'b'])), ...(await t.scan(rows, { key: 'a' }))];
    for (const row of spoiled) {
      row?.key.fill('x');
      row?.value.fill('x');
    }
    assert.deepEqual(texts(await t.getMany(rows, ['a', 'b'])), ['AAA', 'BBB']);
  });
  assert.deepEqual(await stored('a', 'b'), ['AAA', 'BBB']);
});

void test('the gets of one turn of the event loop share a request', async () => {
  const attempts: number[] = [];
  const onCall = () => ({ onEnd: (end: { attempts: number }) => attempts.push(end.attempts) });
  using observed = await connect(cluster.addresses, { onCall, timeoutMs: 60_000 });
  const keys = Array.from({ length: 200 }, (_, at) => `joined/${at}`);
  await observed.transaction((t) => Promise.all(keys.map((key) => t.get(rows, key))));
  // One request reads and one verifies. The rest is room for retries.
  assert.ok(attempts[0] < keys.length / 2, `${attempts[0]} attempts`);
});

void test('a transaction throws when it is used after its end', async () => {
  const t = await client.transaction((t) => t);
  assert.throws(() => t.put(rows, 'a', ''), /has ended/);
  assert.throws(() => t.delete(rows, 'a'), /has ended/);
  assert.throws(() => t.requireVersion(rows, 'a', 0n), /has ended/);
  await assert.rejects(t.get(rows, 'a'), /has ended/);
});
