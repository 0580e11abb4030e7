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

void test('a write after a read that was open at the return commits nothing', async () => {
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

const load = async (t: Transaction, key: string): Promise<string | undefined> => (await t.get(rows, key))?.text();

void test('a prefetch that the function does not need prevents no commit', async () => {
  await store({ 'user/1': 'guest' });
  await client.transaction(async (t) => {
    const user = load(t, 'user/1');
    const orders = t.scan(rows, { prefix: 'order/' }).then((all) => all.length);
    t.put(rows, 'discount', (await user) === 'guest' ? '0' : `${await orders}`);
  });
  assert.deepEqual(await stored('discount'), ['0']);
});

void test('a function can return the first of two scans', async () => {
  await store({ 'any/1': 'first' });
  const first = async (t: Transaction, prefix: string) => (await t.scan(rows, { prefix, limit: 1 }))[0].text();
  assert.equal(await client.transaction((t) => Promise.any([first(t, 'any/'), first(t, 'none/')])), 'first');
});

void test('a prefetch can go on reading after the return, but not write', async () => {
  await store({ link: 'target', target: 'found' });
  const follow = async (t: Transaction) => load(t, (await load(t, 'link')) ?? '');
  const { prefetch } = await client.transaction((t) => {
    t.put(rows, 'followed', 'yes');
    return { prefetch: follow(t) };
  });
  assert.deepEqual([await prefetch, ...(await stored('followed'))], ['found', 'yes']);
  const forgetful = client.transaction((t) => {
    t.put(rows, 'followed', 'again');
    void follow(t).then(() => t.delete(rows, 'target'));
  });
  await assert.rejects(forgetful, /await each of its reads/);
  assert.deepEqual(await stored('followed', 'target'), ['yes', 'found']);
});

void test('reads that never stop after the return fail the transaction at its deadline', async () => {
  let isOver = false;
  const poll = async (t: Transaction): Promise<void> => {
    // The transaction has this row, so no request can time out.
    while (!isOver) await t.get(rows, 'polled');
  };
  const body = (t: Transaction): void => {
    t.put(rows, 'polled', '');
    void poll(t);
  };
  const endless = client.transaction(body, { timeoutMs: 50 }).finally(() => (isOver = true));
  await assert.rejects(endless, /await each of its reads/);
});

void test('a conflict in an open read repeats the function, and another error ends it', async () => {
  await store({ a: 'old', b: 'old' });
  let runs = 0;
  await client.transaction(async (t) => {
    const a = await load(t, 'a');
    if (++runs === 1) await store({ a: 'new', b: 'new' });
    void load(t, 'b');
    t.put(rows, 'copy', a ?? '');
  });
  assert.deepEqual([runs, ...(await stored('copy'))], [2, 'new']);
  const failing = client.transaction((t) => {
    void t.get(client.keyspace('missing'), 'a').then(() => {});
    t.delete(rows, 'copy');
  });
  await assert.rejects(failing, { kind: 'KEYSPACE_UNKNOWN', outcome: 'not applied' });
  assert.deepEqual(await stored('copy'), ['new']);
});

void test('a conflict causes no unhandled rejection, and each finally runs', async () => {
  await store({ a: 'old', b: 'old', c: 'old' });
  const unhandled: unknown[] = [];
  process.on('unhandledRejection', (error) => unhandled.push(error));
  let runs = 0;
  let cleanups = 0;
  const loadAndClean = async (t: Transaction, key: string): Promise<Row | undefined> => {
    try {
      return await t.get(rows, key);
    } finally {
      cleanups++;
    }
  };
  const seen = await client.transaction(async (t) => {
    const a = await t.get(rows, 'a');
    if (++runs === 1) await store({ a: 'new', b: 'new', c: 'new' });
    const reads = [
      t.get(rows, 'b'),
      t.get(rows, 'c'),
      loadAndClean(t, 'c'),
      t.scan(rows, { key: 'c' }).then(([c]) => c),
    ];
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
