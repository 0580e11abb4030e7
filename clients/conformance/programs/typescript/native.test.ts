// What only TypeScript has.
import assert from 'node:assert/strict';
import { subscribe } from 'node:diagnostics_channel';
import { once } from 'node:events';
import { test } from 'node:test';
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { type LogRecord, MeridianError, connect } from 'meridian-kv';
import { cluster, rows } from './cluster.js';
import './bundles.test.js';
import './endings.test.js';
import './transactions.test.js';

const warnings: string[] = [];
process.on('warning', ({ name, message }) => name === 'MeridianWarning' && warnings.push(message));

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

void test('an offset or a delimiter is refused where it would be ignored', async () => {
  await rows.batch(['tree/a/1', 'tree/a/2'].map((put) => ({ put, value: '' })));
  for (const options of [
    { prefix: 'tree/', offset: 1 },
    { prefix: 'tree/', delimiter: '/' },
  ]) {
    await assert.rejects(rows.deleteRange(options), /unknown option/);
    await assert.rejects(rows.count(options), /unknown option/);
    await assert.rejects(
      cluster.client.transaction((t) => t.scan(rows, options)),
      /unknown option/,
    );
    assert.equal((await rows.page({ ...options, size: 5 })).items.length, 1);
  }
  await assert.rejects(rows.page({ offset: -1, size: 1 }), /offset must be/);
  await assert.rejects(rows.count({ key: 'a', through: 'b' }), /either key/);
  await assert.rejects(rows.deleteRange({ after: '' }), /all: true/);
});

void test('scanned rows are whole', async () => {
  const lease = await cluster.client.lease(3_600_000);
  await rows.put('whole/a', 'A', { lease });
  await rows.put('whole/b', 'B'.repeat(40_000), { ttlMs: 3_600_000 });
  await rows.put('whole/c', '');
  const { items } = await rows.page({ prefix: 'whole/', size: 5 });
  assert.deepEqual(items, await rows.getMany(['whole/a', 'whole/b', 'whole/c']));
  await lease.revoke();
});

void test('an option that is undefined keeps its meaning, and warns once', async () => {
  await nextTurn();
  const before = warnings.length;
  for (const round of [1, 2]) {
    const options = { ttlMs: undefined, lease: undefined, signal: undefined };
    assert.equal((await rows.put('~undefined', `${round}`, options)).applied, true);
    assert.equal(await rows.count({ from: '~undefined', to: undefined }), 1);
  }
  const names = warnings.slice(before).map((message) => /option (\w+)/.exec(message)?.[1]);
  assert.deepEqual(names, ['ttlMs', 'lease', 'to']);
});

void test('a condition or a bound of a deletion that is undefined changes nothing', async () => {
  await rows.put('~kept', 'old');
  await assert.rejects(rows.put('~kept', 'new', { ifVersion: undefined }), /ifUnchanged/);
  await assert.rejects(rows.delete('~kept', { ifValue: undefined }), TypeError);
  await assert.rejects(rows.deleteRange({ from: '~kept', to: undefined }), TypeError);
  assert.equal((await rows.get('~kept'))?.text(), 'old');
});

void test('writeEach fails with all results if one write fails', async () => {
  await rows.put('~text', 'no number');
  await assert.rejects(rows.writeEach([{ increment: '~number' }, { increment: '~text' }]), (error: MeridianError) => {
    assert.deepEqual(
      error.results?.map((result) => 'applied' in result),
      [true, false],
    );
    return error.outcome === 'unknown';
  });
});

void test('ifUnchanged lets one writer win, whether the row was absent or not', async () => {
  for (const round of ['absent', 'present']) {
    const row = await rows.get('raced');
    const results = await Promise.all([1, 2, 3].map(() => rows.put('raced', round, { ifUnchanged: row })));
    assert.equal(results.filter(({ applied }) => applied).length, 1);
  }
});

void test('a row can be written as JSON', async () => {
  const { version } = await rows.put('json', Buffer.of(0xff));
  const expected = { key: 'json', value: { base64: '/w==' }, version: `${version}` };
  assert.deepEqual(JSON.parse(JSON.stringify(await rows.get('json'))), expected);
  await assert.rejects(rows.getJson('json'), { kind: 'INVALID_FIELD', message: /"json"/ });
  await assert.rejects(rows.putJson('json', undefined), TypeError);
});

void test('writeEach has 1,000 writes under way', async () => {
  let open = 0;
  let most = 0;
  const onCall = () => {
    most = Math.max(most, ++open);
    return { onEnd: () => open-- };
  };
  using client = await connect(cluster.addresses, { onCall, timeoutMs: 60_000 });
  const writes = Array.from({ length: 1200 }, (_, at) => ({ increment: `each/${at}`, by: at + 1 }));
  const results = await client.keyspace('rows').writeEach(writes);
  const numbers = results.map((result) => (result instanceof MeridianError ? result : Number(result.number)));
  assert.deepEqual(
    numbers,
    writes.map(({ by }) => by),
  );
  assert.equal(most, 1000);
});

void test('a hook that fails or returns nonsense harms no call', async () => {
  const fail = (): never => {
    throw new Error('a hook');
  };
  for (const onCall of [fail, () => ({ traceparent: 'line\nbreak', onEnd: fail })]) {
    using client = await connect(cluster.addresses, { onCall, onConnection: fail, timeoutMs: 60_000 });
    assert.ok((await client.keyspaces()).includes('rows'));
  }
});

void test('a lost lock is logged, without its key', async () => {
  const records: LogRecord[] = [];
  subscribe('meridian-kv', (record) => records.push(record as LogRecord));
  await using lock = await rows.lock('secret', { ttlMs: 60_000 });
  await Promise.all([once(lock.signal, 'abort'), rows.delete('secret')]);
  assert.equal(records.filter(({ level, message }) => level === 'warn' && message.includes('lock')).length, 1);
  assert.doesNotMatch(JSON.stringify(records), /secret/);
});

void test('a token callback that fails is called again, never twice at a time', async () => {
  let open = 0;
  let most = 0;
  let calls = 0;
  const tokenCallback = async (): Promise<string> => {
    most = Math.max(most, ++open);
    // The client dials further nodes meanwhile.
    if (calls === 0) await sleep(600);
    open--;
    if (++calls < 5) throw new Error('not yet');
    return 'no token';
  };
  await assert.rejects(connect(cluster.addresses, { tokenCallback, timeoutMs: 60_000 }), { kind: 'INVALID_FIELD' });
  assert.equal(most, 1);
});

void test('the token of a watch does not pass an event whose handling threw', async () => {
  const firstValue = async (token: string): Promise<string | undefined> => {
    using continued = await rows.watch({ key: 'handled', token });
    return (await continued.next())[0]?.text();
  };
  const watch = await rows.watch({ key: 'handled' });
  await rows.put('handled', 'good');
  const loop = async (): Promise<void> => {
    for await (const event of watch) {
      if (event.text() === 'bad') throw new RangeError();
      await rows.put('handled', 'bad');
    }
  };
  await assert.rejects(loop, RangeError);
  await rows.put('handled', 'later');
  assert.equal(await firstValue(watch.token), 'bad');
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

void test('a mirror of integers, and the facts of results', async () => {
  await cluster.client.createKeyspace('digits', { integerKeys: true, keyMax: 10n });
  const digits = cluster.client.keyspace('digits');
  const refusal = (await digits.put(10n, '').catch((error: unknown) => error)) as MeridianError;
  assert.deepEqual([refusal.field, refusal.metadata['max'], refusal.retryable], ['key', '10', false]);

  using mirror = await digits.mirror({ key: 9n });
  for (const existed of [false, true]) {
    const changed = new Promise<void>((resolve) => mirror.onChange(resolve));
    const written = await digits.put(9n, '', { ttlMs: 3_600_000, returnPrevious: true });
    assert.deepEqual([written.existed, Boolean(written.previous)], [existed, existed]);
    await changed;
    assert.equal(mirror.get(9n)?.version, written.version);
    assert.ok(mirror.get(9n)?.expires);
  }
});
