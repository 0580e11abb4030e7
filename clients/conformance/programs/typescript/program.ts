// The TypeScript program of the conformance suite. clients/conformance/README.md describes its operations.
import { AsyncLocalStorage } from 'node:async_hooks';
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { type Client, type Keyspace, MeridianError, type Row, Session, type Written, connect } from 'meridian-kv';
import type { CallOptions, Hooks, Lease, Lock, Mirror, ReadOptions, Transaction, Watch, Write } from 'meridian-kv';
import { boundAfter, keyOf, partsOf, useTestCluster } from './local.js';

type Texts = 'op' | 'keyspace' | 'name' | 'key' | 'value' | 'prefix' | 'delta';
type MaybeTexts = 'session' | 'lease' | 'level' | 'token' | 'at' | 'ifVersion' | 'ifValue' | 'client' | 'owner';
type MomentFlags = 'snapshot' | 'separateMoments';
type Flags =
  'ifAbsent' | 'ifPresent' | 'atomic' | 'reverse' | 'ordered' | 'unordered' | 'weaker' | 'previous' | 'returnPrevious';
type Request = Record<Texts, string> &
  Record<'id' | 'request' | 'size' | 'timeoutMs' | 'ttlMs' | 'busyMs' | 'node', number> &
  Record<'addresses' | 'numbers' | 'keys' | 'parts', string[]> &
  Partial<Record<MaybeTexts | 'tokenFile' | 'caFile' | 'caPem' | 'tlsName' | 'clusterId' | 'traceparent', string>> &
  Partial<Record<'from' | 'after' | 'to' | 'through' | 'delimiter', string>> &
  Partial<Record<'limit' | 'offset' | 'holdAt' | 'repeat' | 'stalenessMs' | 'replicas' | 'partitions', number>> &
  Partial<Record<MomentFlags, boolean>> &
  Partial<Record<Flags | 'tokenCallback' | 'oneConnection' | 'hashed' | 'sizes' | 'always' | 'caught', boolean>> & {
    steps: Request[];
    splitAt?: string[];
    keysOnly?: boolean;
    json: unknown;
  };

const OBSERVED_MAX = 1000;

const clients = new Map<string | undefined, Client>();
/** Sessions, watches, mirrors, leases and locks. */
const held = new Map<string | undefined, unknown>();
const running = new Map<number, AbortController>();
const traceparent = new AsyncLocalStorage<string | undefined>();
let observed = { calls: [] as object[], events: [] as object[] };

const bytes = (text: string): Buffer => Buffer.from(text, 'latin1');
const text = (row: Row | undefined): string | null => row?.value.toString('latin1') ?? null;
const pairs = (rows: Row[]) => rows.map((row) => [row.key.toString('latin1'), text(row)]);
const written = ({ applied, version, number }: Written) => ({ applied, version, number: number ?? 0n });
const optional = (key?: string) => (key === undefined ? undefined : bytes(key));
const keysOf = (r: Request) =>
  given({
    prefix: bytes(r.prefix),
    from: optional(r.from),
    after: optional(r.after),
    to: optional(r.to),
    through: optional(r.through),
  });
const rangeOf = (r: Request) => ({ ...keysOf(r), reverse: r.reverse, limit: r.limit, keysOnly: r.keysOnly });
const listOf = (r: Request) => ({ ...rangeOf(r), offset: r.offset, delimiter: optional(r.delimiter) });
const sessionOf = (r: Request) => ({ session: held.get(r.session) as Session | undefined });
/** The keyspace with the same name at the client `owner`, if the request names one. */
const ownersOr = (r: Request, rows: Keyspace) => (r.owner ? clients.get(r.owner)!.keyspace(rows.name) : rows);
/** The client warns of options that are set to undefined. */
const given = <T extends object>(options: T): T =>
  Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined)) as T;
const expiryOf = (r: Request) => given({ ttlMs: r.ttlMs, lease: held.get(r.lease) as Lease | undefined });
const conditionOf = ({ ifAbsent, ifPresent, ifVersion, ifValue }: Request) =>
  given({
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
  snapshot: r.snapshot,
  separateMoments: r.separateMoments,
});

function record(list: object[], entry: object): void {
  if (list.push(entry) > OBSERVED_MAX) list.shift();
}

const hooks: Hooks = {
  onCall: ({ operation, keyspace }) => ({
    traceparent: traceparent.getStore(),
    onEnd: ({ error, attempts, address }) => {
      const kind = (error as MeridianError | undefined)?.kind ?? '';
      record(observed.calls, { op: operation, keyspace, kind, message: String(error), attempts, address });
    },
  }),
  onConnection: ({ event, address }) => record(observed.events, { event, address }),
};

function takeObserved(): object {
  const taken = observed;
  observed = { calls: [], events: [] };
  return taken;
}

async function reconnect(r: Request, call: CallOptions): Promise<void> {
  clients.get(r.client)?.close();
  takeObserved();
  const { tokenFile, caFile, caPem, tlsName, clusterId, oneConnection } = r;
  const token = r.tokenCallback ? { tokenCallback: () => readFile(tokenFile!, 'utf8') } : { tokenFile };
  const options = { ...call, ...token, ...hooks, caFile, caPem, tlsName, clusterId, oneConnection };
  clients.set(r.client, await connect(r.addresses, options));
}

/** Blocks the event loop, after the requests that have arrived with this one have begun. */
function occupy(ms: number): void {
  process.nextTick(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms));
}

async function keepBusy(rows: Keyspace, r: Request, call: CallOptions): Promise<object> {
  using mirror = await rows.mirror({ ...call, prefix: bytes(r.prefix) });
  await using lock = await rows.lock(r.key, { ...call, ttlMs: r.ttlMs });
  for (const end = performance.now() + r.busyMs; performance.now() < end; await sleep(5)) await mirror.waitFor(0n);
  return { held: lock.held, rows: pairs(mirror.rows()) };
}

async function sumOfGets(t: Transaction, rows: Keyspace, { prefix, size }: Request): Promise<number> {
  let sum = 0;
  for (let number = 0; number < size; number++) sum += Number(text(await t.get(rows, `${prefix}${number}`)));
  return sum;
}

async function scan(rows: Keyspace, r: Request, call: CallOptions): Promise<unknown[]> {
  const found = [];
  for await (const row of rows.scan({ ...call, ...listOf(r), ...readOf(r) })) {
    found.push([row.key.toString('latin1'), r.sizes ? row.value.length : text(row)]);
    if (found.length === r.holdAt) await hold(rows, r.key, call);
  }
  return found;
}

/** Waits until a row exists, or cannot be read. */
async function hold(rows: Keyspace, key: string, call: CallOptions): Promise<void> {
  while (!(await rows.get(key, call).catch(() => true))) await sleep(20);
}

async function all(rows: AsyncIterable<Row>): Promise<Row[]> {
  const found = [];
  for await (const row of rows) found.push(row);
  return found;
}

async function batch(rows: Keyspace, r: Request, call: CallOptions): Promise<boolean[]> {
  const writes = r.steps.map((s): Write => {
    if (s.op === 'put') return { put: bytes(s.key), value: bytes(s.value), ...conditionOf(s), ...expiryOf(s) };
    if (s.op === 'delete') return { delete: bytes(s.key) };
    return given({ increment: bytes(s.key), by: BigInt(s.delta), ttlMs: s.ttlMs });
  });
  return (await (r.atomic ? rows.batch(writes, call) : rows.writeEach(writes, call))).map(({ applied }) => applied);
}

/** Adds what the step reads to `seen`. */
async function step(t: Transaction, rows: Keyspace, s: Request, seen: unknown[]): Promise<void> {
  if (s.op === 'get') seen.push(text(await t.get(rows, s.key)));
  if (s.op === 'getMany') seen.push((await t.getMany(rows, s.keys)).map(text));
  if (s.op === 'expires') seen.push(`${(await t.get(rows, s.key))?.expires?.getTime() ?? 0}`);
  if (s.op === 'increment') t.increment(rows, s.key, BigInt(s.delta));
  if (s.op === 'incrementFor') t.increment(rows, s.key, BigInt(s.delta), given({ ttlMs: s.ttlMs }));
  if (s.op === 'gets') seen.push(await sumOfGets(t, rows, s));
  if (s.op === 'spoil') (await t.get(rows, s.key))?.value.fill('B');
  if (s.op === 'append') t.put(rows, s.key, `${text(await t.get(rows, s.key)) ?? ''} ${s.value}`.trim());
  if (s.op === 'scan') seen.push(pairs(await t.scan(rows, rangeOf(s))));
  if (s.op === 'put') t.put(rows, s.key, s.value, expiryOf(s));
  if (s.op === 'delete') t.delete(rows, s.key);
  if (s.op === 'deleteRange') t.deleteRange(rows, keysOf(s));
  if (s.op === 'require') t.require(held.get(s.name) as Lock);
  if (s.op === 'requireAbsent') t.requireVersion(rows, s.key, 0n);
}

async function transaction(client: Client, rows: Keyspace, r: Request, call: CallOptions): Promise<unknown[][]> {
  const runs: unknown[][] = [];
  await client.transaction(async (t) => {
    const seen: unknown[] = [];
    runs.push(seen);
    for (const s of r.steps) {
      const done = step(t, ownersOr(s, rows), s, seen);
      await (s.caught ? Promise.allSettled([done]) : done);
      if (s.op === 'interfere' && (s.always || runs.length === 1)) await batch(rows, s, call);
    }
  }, call);
  return runs;
}

async function run(r: Request, call: CallOptions): Promise<unknown> {
  if (r.op === 'key') return keyOf(r.parts);
  if (r.op === 'endOf') return boundAfter(r.parts);
  if (r.op === 'parts') return partsOf(bytes(r.key));
  if (r.op === 'testCluster') return useTestCluster(r.name, r.node, r.key);
  if (r.op === 'connect') return reconnect(r, call);
  if (r.op === 'cancel') return running.get(r.request)?.abort();
  if (r.op === 'occupy') return occupy(r.busyMs);
  const client = clients.get(r.client)!;
  const rows = client.keyspace(r.keyspace);
  const key = bytes(r.key ?? '');
  const write = { ...call, ...sessionOf(r) };
  switch (r.op) {
    case 'close':
      return client.close();
    case 'leave': {
      const it = held.get(r.name) as Lock | Lease | undefined;
      const aborted = { signal: AbortSignal.abort() };
      if (it) ('revoke' in it ? it.revoke(aborted) : it.release(aborted)).catch(() => {});
      else running.get(r.request)?.abort();
      return client.close();
    }
    case 'keepBusy':
      return keepBusy(rows, r, call);
    case 'observed':
      return takeObserved();
    case 'createKeyspace': {
      const { replicas, hashed, partitions } = r;
      return client.createKeyspace(r.name, { ...call, replicas, hashed, partitions, splitAt: r.splitAt?.map(bytes) });
    }
    case 'keyspaces':
      return client.keyspaces(call);
    case 'expires':
      return `${(await rows.get(key, call))?.expires?.getTime() ?? 0}`;
    case 'getJson':
      return rows.getJson(key, call);
    case 'putJson':
      return void (await rows.putJson(key, r.json, write));
    case 'get': {
      let level;
      const row = await rows.get(key, { ...call, ...readOf(r), onRead: (served) => (level = served.consistency) });
      return { value: text(row), version: row?.version ?? 0n, level };
    }
    case 'countText':
      return rows.count({ [r.name]: r.parts[0] });
    case 'getMany':
      return (await rows.getMany(r.keys.map(bytes), { ...readOf(r), ...call })).map(text);
    case 'put': {
      const value = bytes(r.value.repeat(r.repeat ?? 1));
      const { returnPrevious } = r;
      return written(await rows.put(key, value, { ...write, ...conditionOf(r), ...expiryOf(r), returnPrevious }));
    }
    case 'delete':
      return written(await rows.delete(key, { ...write, ...conditionOf(r) }));
    case 'increment':
      return written(await rows.increment(key, BigInt(r.delta), given({ ...write, ttlMs: r.ttlMs })));
    case 'touch':
      return written(await rows.touch(key, { ...write, ...expiryOf(r) }));
    case 'batch':
      return batch(rows, r, call);
    case 'transaction':
      return transaction(client, rows, r, call);
    case 'integers':
      for (const number of r.numbers) await rows.put(BigInt(number), '', call);
      return (await all(rows.scan({ ...call, from: 1n }))).map((row) => row.intKey());
    case 'scan':
      return scan(rows, r, call);
    case 'page': {
      const { items, next } = await rows.page({ ...call, ...listOf(r), ...readOf(r), size: r.size, cursor: r.token });
      return { rows: pairs(items), token: next ?? '' };
    }
    case 'count':
      return rows.count({ ...call, ...keysOf(r), ...readOf(r) });
    case 'deleteRange':
      return rows.deleteRange({ ...call, ...keysOf(r) });
    case 'deleteInEach':
      return rows.deleteRange({ ...call, ...keysOf(r), eachPartition: true });
    case 'clusterId':
      return client.clusterId;
    case 'snapshot':
      return client.snapshot([ownersOr(r, rows)], call);
  }
  return runNamed(client, r, call);
}

/** Runs the operations that make or use something with a name. */
async function runNamed(client: Client, r: Request, call: CallOptions): Promise<unknown> {
  const rows = client.keyspace(r.keyspace);
  const key = bytes(r.key ?? '');
  const keep = (made: unknown): void => void held.set(r.name, made);
  switch (r.op) {
    case 'session':
      return keep(new Session(r.token));
    case 'sessionToken':
      return (held.get(r.name) as Session).token;
    case 'watch': {
      const { token, ordered, unordered, previous, keysOnly } = r;
      return keep(await rows.watch({ ...call, ...keysOf(r), token, ordered, unordered, previous, keysOnly }));
    }
    case 'next': {
      const watch = held.get(r.name) as Watch;
      const events = (await watch.next()).map((one) => [one.key.toString('latin1'), one.removed ? null : text(one)]);
      return { events, token: watch.token };
    }
    case 'mirror':
      return keep(await rows.mirror({ ...call, ...keysOf(r), keysOnly: r.keysOnly }));
    case 'mirrored':
      await (held.get(r.name) as Mirror).waitFor(BigInt(r.at ?? 0), call);
      return pairs((held.get(r.name) as Mirror).rows());
    case 'mirrorState': {
      const { ageMs, error } = held.get(r.name) as Mirror;
      return { ageMs: Math.round(ageMs), error: error?.kind ?? null };
    }
    case 'leaseValid':
      return (held.get(r.name) as Lease).valid;
    case 'tryLock': {
      const lock = await rows.tryLock(key, { ...call, ttlMs: r.ttlMs });
      if (lock) keep(lock);
      return lock !== undefined;
    }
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
    case 'release':
      return (held.get(r.name) as Lock).release(call);
    case 'lost': {
      const { signal } = held.get(r.name) as Lock;
      return signal.aborted ? null : void (await once(signal, 'abort'));
    }
  }
  throw new Error(`unknown operation ${r.op}`);
}

function failed(error: unknown): object {
  if (error instanceof TypeError) {
    return { kind: 'WRONG_ARGUMENT', outcome: 'not applied', waits: false, message: error.message };
  }
  if (!(error instanceof MeridianError)) throw error;
  return { kind: error.kind, outcome: error.outcome ?? '', waits: error.retryAfterMs > 0, message: error.message };
}

createInterface(process.stdin)
  .on('line', (line) => {
    const r = JSON.parse(line) as Request;
    const controller = new AbortController();
    running.set(r.id, controller);
    void traceparent
      .run(r.traceparent, run, r, given({ timeoutMs: r.timeoutMs || undefined, signal: controller.signal }))
      .then((result) => ({ result: result ?? null }), failed)
      .then((answer) => {
        running.delete(r.id);
        console.log(JSON.stringify({ id: r.id, ...answer }, (_, v: unknown) => (typeof v === 'bigint' ? `${v}` : v)));
      });
  })
  .on('close', () => clients.forEach((client) => client.close()));
