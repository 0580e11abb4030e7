// The TypeScript program of the conformance suite. clients/conformance/README.md describes its operations.
import { createInterface } from 'node:readline';
import { type Client, type Keyspace, MeridianError, type Row, Session, type Written, connect } from 'meridian-kv';
import type { CallOptions, Lease, Lock, Mirror, ReadOptions, Watch, Write } from 'meridian-kv';

type Texts = 'op' | 'keyspace' | 'name' | 'key' | 'value' | 'prefix' | 'delta';
type MaybeTexts = 'session' | 'lease' | 'level' | 'token' | 'at' | 'ifVersion' | 'ifValue';
type Request = Record<Texts, string> &
  Record<'id' | 'request' | 'size' | 'timeoutMs' | 'ttlMs', number> &
  Record<'addresses' | 'numbers' | 'keys', string[]> &
  Partial<Record<MaybeTexts | 'tokenFile' | 'caFile' | 'clusterId', string>> &
  Partial<Record<'limit' | 'repeat' | 'stalenessMs', number>> &
  Partial<Record<'ifAbsent' | 'ifPresent' | 'atomic' | 'reverse' | 'ordered' | 'weaker', boolean>> & {
    steps: Request[];
  };

let client: Client;
/** Sessions, watches, mirrors, leases and locks. */
const held = new Map<string | undefined, unknown>();
const running = new Map<number, AbortController>();

const bytes = (text: string): Buffer => Buffer.from(text, 'latin1');
const text = (row: Row | undefined): string | null => row?.value.toString('latin1') ?? null;
const pairs = (rows: Row[]) => rows.map((row) => [row.key.toString('latin1'), text(row)]);
const written = ({ applied, version, number }: Written) => ({ applied, version, number: number ?? 0n });
const rangeOf = (r: Request) => ({ prefix: bytes(r.prefix), reverse: r.reverse, limit: r.limit });
const sessionOf = (r: Request) => ({ session: held.get(r.session) as Session | undefined });
const expiryOf = (r: Request) => ({ ttlMs: r.ttlMs, lease: held.get(r.lease) as Lease | undefined });
const conditionOf = ({ ifAbsent, ifPresent, ifVersion, ifValue }: Request) => ({
  ifAbsent,
  ifPresent,
  ifVersion: ifVersion ? BigInt(ifVersion) : undefined,
  ifValue: ifValue && bytes(ifValue),
});
const readOf = (r: Request): ReadOptions => ({
  ...sessionOf(r),
  consistency: r.level === 'bounded' ? undefined : (r.level as ReadOptions['consistency']),
  maxStalenessMs: r.stalenessMs,
  at: r.at ? BigInt(r.at) : undefined,
  orDegrade: r.weaker,
});

async function all(rows: AsyncIterable<Row>): Promise<Row[]> {
  const found = [];
  for await (const row of rows) found.push(row);
  return found;
}

async function batch(rows: Keyspace, r: Request, call: CallOptions): Promise<boolean[]> {
  const writes = r.steps.map((s): Write => {
    if (s.op === 'put') return { put: bytes(s.key), value: bytes(s.value), ...conditionOf(s) };
    return s.op === 'delete' ? { delete: bytes(s.key) } : { increment: bytes(s.key), by: BigInt(s.delta) };
  });
  return (await (r.atomic ? rows.batch(writes, call) : rows.writeEach(writes, call))).map((result) => {
    if (result instanceof MeridianError) throw result;
    return result.applied;
  });
}

async function transaction(rows: Keyspace, r: Request, call: CallOptions): Promise<unknown[][]> {
  const runs: unknown[][] = [];
  await client.transaction(async (t) => {
    const seen: unknown[] = [];
    runs.push(seen);
    for (const s of r.steps) {
      if (s.op === 'get') seen.push(text(await t.get(rows, s.key)));
      if (s.op === 'append') t.put(rows, s.key, `${text(await t.get(rows, s.key)) ?? ''} ${s.value}`.trim());
      if (s.op === 'scan') seen.push(pairs(await t.scan(rows, rangeOf(s))));
      if (s.op === 'put') t.put(rows, s.key, s.value);
      if (s.op === 'delete') t.delete(rows, s.key);
      if (s.op === 'require') t.require(held.get(s.name) as Lock);
      if (s.op === 'interfere' && runs.length === 1) await batch(rows, s, call);
    }
  }, call);
  return runs;
}

async function run(r: Request, call: CallOptions): Promise<unknown> {
  if (r.op === 'connect') {
    client?.close();
    const { tokenFile, caFile, clusterId } = r;
    return void (client = await connect(r.addresses, { ...call, tokenFile, caFile, clusterId }));
  }
  const [rows, key, write] = [client.keyspace(r.keyspace), bytes(r.key ?? ''), { ...call, ...sessionOf(r) }];
  const keep = (made: unknown): void => void held.set(r.name, made);
  switch (r.op) {
    case 'cancel':
      return running.get(r.request)?.abort();
    case 'get': {
      let level;
      const row = await rows.get(key, { ...call, ...readOf(r), onRead: (served) => (level = served.consistency) });
      return { value: text(row), version: row?.version ?? 0n, level };
    }
    case 'getMany':
      return (await rows.getMany(r.keys.map(bytes), call)).map(text);
    case 'put': {
      const value = bytes(r.value.repeat(r.repeat ?? 1));
      return written(await rows.put(key, value, { ...write, ...conditionOf(r), ...expiryOf(r) }));
    }
    case 'delete':
      return written(await rows.delete(key, { ...write, ...conditionOf(r) }));
    case 'increment':
      return written(await rows.increment(key, BigInt(r.delta), write));
    case 'touch':
      return written(await rows.touch(key, { ...write, ...expiryOf(r) }));
    case 'batch':
      return batch(rows, r, call);
    case 'transaction':
      return transaction(rows, r, call);
    case 'integers':
      for (const number of r.numbers) await rows.put(BigInt(number), '', call);
      return (await all(rows.scan({ ...call, from: 1n }))).map((row) => row.intKey());
    case 'scan':
      return pairs(await all(rows.scan({ ...call, ...rangeOf(r), ...readOf(r) })));
    case 'page': {
      const { items, next } = await rows.page({ ...call, ...rangeOf(r), size: r.size, cursor: r.token });
      return { rows: pairs(items), token: next ?? '' };
    }
    case 'count':
      return rows.count({ ...call, prefix: bytes(r.prefix) });
    case 'deleteRange':
      return rows.deleteRange({ ...call, prefix: bytes(r.prefix) });
    case 'clusterId':
      return client.clusterId;
    case 'snapshot':
      return client.snapshot([rows], call);
    case 'session':
      return keep(new Session(r.token));
    case 'sessionToken':
      return (held.get(r.name) as Session).token;
    case 'watch':
      return keep(await rows.watch({ ...call, prefix: bytes(r.prefix), token: r.token, ordered: r.ordered }));
    case 'next': {
      const watch = held.get(r.name) as Watch;
      const events = (await watch.next()).map((one) => [one.key.toString('latin1'), one.removed ? null : text(one)]);
      return { events, token: watch.token };
    }
    case 'mirror':
      return keep(await rows.mirror({ ...call, prefix: bytes(r.prefix) }));
    case 'mirrored':
      await (held.get(r.name) as Mirror).waitFor(BigInt(r.at ?? 0), call);
      return pairs((held.get(r.name) as Mirror).rows());
    case 'lease':
      return keep(await client.lease(r.ttlMs, call));
    case 'revoke':
      return (held.get(r.name) as Lease).revoke(call);
    case 'lock':
      return keep(await rows.lock(key, { ...call, ttlMs: r.ttlMs }));
    case 'held':
      return { held: (held.get(r.name) as Lock).held, version: (held.get(r.name) as Lock).version };
    case 'unlock':
      return (held.get(r.name) as Lock).unlock();
  }
  throw new Error(`unknown operation ${r.op}`);
}

function failed(error: unknown): object {
  if (!(error instanceof MeridianError)) throw error;
  return { kind: error.kind, outcome: error.outcome ?? '', waits: error.retryAfterMs > 0, message: error.message };
}

createInterface(process.stdin)
  .on('line', (line) => {
    const [r, controller] = [JSON.parse(line) as Request, new AbortController()];
    running.set(r.id, controller);
    void run(r, { timeoutMs: r.timeoutMs, signal: controller.signal })
      .then((result) => ({ result: result ?? null }), failed)
      .then((answer) => {
        running.delete(r.id);
        console.log(JSON.stringify({ id: r.id, ...answer }, (_, v: unknown) => (typeof v === 'bigint' ? `${v}` : v)));
      });
  })
  .on('close', () => client?.close());
