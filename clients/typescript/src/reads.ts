import { isUtf8 } from 'node:buffer';
import { randomBytes } from 'node:crypto';
import type { Calls, Plan } from './calls.js';
import type { Route } from './connection/routes.js';
import type { Place, RangePlace } from './connection/table.js';
import { errorOf } from './errors.js';
import { type GetReply, HoldAction, ScanRequest } from './generated/meridian/v1/kv.js';
import * as types from './generated/meridian/v1/types.js';
import { CALL, type CallOptions, FLAG, FUNCTION, type Rules, TIME, VERSION, instanceOf, millisOf } from './options.js';
import { NO_BYTES, isBeyond, restAbove } from './scan/covered.js';
import { Hold } from './scan/hold.js';
import { Session, observe } from './session.js';

/** The most keys in one `BatchGet`. */
const KEYS_MAX = 1000;
/** After a follower has found no row, this many eventual gets of the keyspace expect the same. So few are sent twice. */
const WARY_AFTER_MISS = 16;
/** The levels, in the order of their numbers in the API. */
const LEVELS = ['linearizable', 'lease', 'bounded', 'session', 'eventual'] as const;

/** A row as `JSON.stringify` writes it. Bytes that are no UTF-8 text have the form `{ base64 }`. */
export interface RowJson {
  key: string | { base64: string };
  value: string | { base64: string };
  /** In decimal digits, as is `lease`. */
  version: string;
  expires?: string;
  lease?: string;
}

const jsonOf = (bytes: Buffer): RowJson['key'] =>
  isUtf8(bytes) ? bytes.toString() : { base64: bytes.toString('base64') };

/** A number other than 0 that names a waiter in the queue of a row. */
export const randomOwner = (): bigint => randomBytes(8).readBigUInt64BE() | 1n;

/** A key with its value. */
export class Row {
  readonly key: Buffer;
  readonly value: Buffer;
  /** Rises with each write of the key. */
  readonly version: bigint;
  /** Undefined if the row stays until it is deleted. A row with a lease does not expire before its lease. */
  readonly expires: Date | undefined;
  /** The id of the row's lease. */
  readonly lease: bigint | undefined;

  /** @internal */
  constructor(row: types.Row) {
    this.key = row.key;
    this.value = row.value;
    this.version = row.version;
    this.expires = row.expires ? new Date(Number(row.expires)) : undefined;
    this.lease = row.lease || undefined;
  }

  /** The value, decoded as UTF-8. */
  text(): string {
    return this.value.toString();
  }

  /** The key of a row from a keyspace of integers. */
  intKey(): bigint {
    return this.key.readBigUInt64BE();
  }

  /** The value, parsed as JSON. Nothing checks that it has the type `T`. If it is no JSON, the error is `INVALID_FIELD`. */
  json<T = unknown>(): T {
    try {
      if (isUtf8(this.value)) return JSON.parse(this.text()) as T;
    } catch {
      // The message of the parser quotes the value, which may be secret.
    }
    const key = JSON.stringify(jsonOf(this.key));
    throw errorOf('INVALID_FIELD', `the value of the key ${key} is no JSON`, { field: 'value' });
  }

  toJSON(): RowJson {
    return {
      key: jsonOf(this.key),
      value: jsonOf(this.value),
      version: `${this.version}`,
      expires: this.expires?.toISOString(),
      lease: this.lease?.toString(),
    };
  }
}

/** Which replica has served a read, and how. */
export interface Served {
  node: bigint;
  partition: bigint;
  consistency: 'linearizable' | 'lease' | 'bounded' | 'session' | 'eventual';
  /** Whether `orDegrade` has weakened the level. */
  degraded: boolean;
  /** The largest possible age of the answer; undefined if it is not known. */
  stalenessMs: number | undefined;
  /** Whether the whole page, count or `getMany` shows one moment. */
  oneMoment: boolean;
}

/** How a read is served. Without options, it is linearizable: it sees every write that was acknowledged before. */
export interface ReadOptions extends CallOptions {
  /**
   * `lease` promises the same as `linearizable` and costs less, but depends on the speed of the nodes' clocks.
   * `eventual` sees some earlier state, and works without a quorum.
   */
  consistency?: 'linearizable' | 'lease' | 'eventual';
  /** The level `bounded`: the read misses no write that is older than this. Any replica can serve it. */
  maxStalenessMs?: number;
  /** The session remembers the answer. Unless another level is chosen, the read sees what the session has seen. */
  session?: Session;
  /** Falls back to `eventual` if the level cannot be reached. */
  orDegrade?: boolean;
  /** Reads the rows as they were at a version: that of a write, or of {@link Client.snapshot}. */
  at?: bigint;
  /**
   * Makes a whole scan, count or `getMany` show one moment at any level, or fail. The cursor of a page then has that
   * moment too, for four minutes.
   */
  snapshot?: boolean;
  /**
   * Reads each partition at a moment of its own. That saves a round trip, but the result can miss a row that moves, or
   * have it twice.
   */
  separateMoments?: boolean;
  /** Called for each replica that has served the read. */
  onRead?: (served: Served) => void;
}

export const READ: Rules<ReadOptions> = {
  ...CALL,
  consistency: [
    'linearizable, lease or eventual',
    (level) => level === 'linearizable' || level === 'lease' || level === 'eventual',
  ],
  maxStalenessMs: TIME,
  session: instanceOf(Session),
  orDegrade: FLAG,
  at: VERSION,
  snapshot: FLAG,
  separateMoments: FLAG,
  onRead: FUNCTION,
};

/** A read with its options. */
export class Reading {
  readonly options: types.ReadOptions;
  /** Whether any replica can answer without asking another node. */
  readonly #isWeak: boolean;
  /** Whether the result is put together from several answers. */
  isPieced = false;

  constructor(
    readonly calls: Calls,
    readonly keyspace: string,
    private readonly given: ReadOptions,
  ) {
    const { consistency, maxStalenessMs, session, orDegrade, at } = given;
    if (consistency && maxStalenessMs) throw new TypeError('set either consistency or maxStalenessMs');
    const level = consistency ?? (maxStalenessMs ? 'bounded' : session ? 'session' : 'linearizable');
    this.#isWeak = at !== undefined || (level !== 'linearizable' && level !== 'lease');
    this.options = types.ReadOptions.create({
      consistency: LEVELS.indexOf(level) + 1,
      maxStalenessMs: millisOf(maxStalenessMs),
      sessionToken: level === 'session' ? session?.encode() : undefined,
      onUnavailable: orDegrade ? types.OnUnavailable.ON_UNAVAILABLE_DEGRADE : undefined,
      // In a request, 0 would ask for the present.
      at: at === 0n ? 1n : at,
      snapshot: given.snapshot,
      separateMoments: given.separateMoments,
    });
  }

  /** Whether a node must read all partitions, because only it can make them one moment. */
  get needsOneAnswer(): boolean {
    return !this.#isWeak && !this.options.separateMoments;
  }

  get #needsSnapshot(): boolean {
    return this.options.snapshot && !this.options.at;
  }

  readonly observe = (info: types.ReadInfo | undefined): void => {
    observe(this.calls.dialer, this.given.session, info);
    if (!info || !this.given.onRead) return;
    const { node, partition, consistency, degraded, staleness: { none, atMostUs } = {} } = info;
    const stalenessMs = none ? 0 : atMostUs === undefined ? undefined : Number(atMostUs) / 1000;
    const hasOneTime = this.options.snapshot || this.options.at > 0n || info.moment > 0n;
    this.given.onRead({
      node,
      partition,
      consistency: LEVELS[consistency - 1] ?? 'linearizable',
      degraded,
      stalenessMs,
      oneMoment: info.oneMoment && (hasOneTime || !this.isPieced),
    });
  };

  /** The way for a read that begins at this place. */
  route(place: Place | RangePlace): Route | undefined {
    if (this.#isWeak) return this.calls.routes?.choose(place, 'nearest');
    const { consistency, lockWaiter, reserveFor } = this.options;
    // Only the leader has the lease, and the queues of rows.
    const needsLeader = consistency === types.Consistency.CONSISTENCY_LEASE || lockWaiter || reserveFor;
    return this.calls.routes?.choose(place, needsLeader ? 'leader' : 'leader or nearer');
  }

  /** Lets the request name its partition if it may. A replica knows no fall-back, and asks no other one for older rows. */
  #namePartition(route: Route | undefined): void {
    const { onUnavailable, at, lockWaiter } = this.options;
    if (!route?.part || route.replica === 'unknown' || onUnavailable || at || lockWaiter) return;
    const { table } = route.part;
    // The session may have written to a partition that the table lacks.
    if ((this.given.session?.mapVersion ?? 0n) > table.mapVersion) table.refresh();
    else route.namesPartition = true;
  }

  /** The same for a range. A replica would refuse neither inverted bounds nor wrong integers. */
  nameRange(route: Route | undefined, range: types.KeyRange, needsOnePart: boolean): void {
    const table = route?.part?.table;
    if (this.options.snapshot) return;
    if (!table?.hasOrderedBytes || isBeyond(range.lower?.key ?? NO_BYTES, range.upper)) return;
    if (!needsOnePart || table.isInOnePart(range)) this.#namePartition(route);
  }

  /**
   * Keeps later reads of the session from being routed by a map from before the partition's last split or merge. For a
   * request that names no partition, the node does that.
   */
  observeRoute(route: Route | undefined, read: types.ReadInfo | undefined): void {
    const { session } = this.given;
    if (!session || !route?.namesPartition) return;
    const routed = route.part!.epoch!.bounds;
    if (routed > 1n) session.seeMap(route.part!.table.mapVersion);

    // After two changes that this client has missed, the keys may have left the partition and come back.
    if (read?.epoch && read.epoch.bounds >= routed + 2n) session.seeEpoch(read.partition, read.epoch.bounds);
  }

  async get(plan: Plan, key: Buffer): Promise<GetReply> {
    const request = { keyspace: this.keyspace, key, options: this.options };
    const isEventual = this.options.consistency === types.Consistency.CONSISTENCY_EVENTUAL;
    const route = isEventual ? this.calls.routes?.chooseForEventualGet(request) : this.route(request);
    this.#namePartition(route);
    let { get } = await this.calls.send(plan, { get: request }, route);
    // The row may be absent only because the replica lags.
    if (isEventual && route?.namesPartition && !get!.found && get!.read?.role !== types.Role.ROLE_LEADER) {
      route.part!.table.waryGets = WARY_AFTER_MISS;
      route.namesPartition = false;
      ({ get } = await this.calls.send(plan, { get: request }, route));
    }
    this.observeRoute(route, get!.read);
    this.observe(get!.read);
    return get!;
  }

  async getMany(plan: Plan, keys: Buffer[]): Promise<GetReply[]> {
    const mayFit = this.#needsSnapshot || keys.length <= KEYS_MAX;
    const replies = mayFit ? await this.#getPieces(plan, keys, 0n) : undefined;
    if (replies) return replies;

    const hold = await this.#holdKeys(plan, keys);
    this.isPieced = true;
    this.options.separateMoments ||= !hold;
    try {
      return (await this.#getPieces(plan, keys, hold?.scan.moment ?? 0n))!;
    } finally {
      hold?.end(true);
    }
  }

  /** Finds a moment for rows that need several answers, if the level promises one. */
  async #holdKeys(plan: Plan, keys: Buffer[]): Promise<Hold | undefined> {
    if (!this.needsOneAnswer) return undefined;
    const { keyspace, options } = this;
    const bound = (order: number) => ({
      key: keys.reduce((one, other) => (one.compare(other) === order ? one : other)),
      inclusive: true,
    });
    const range = { lower: bound(-1), upper: bound(1) };
    const hold = HoldAction.HOLD_ACTION_OPEN;
    const request = ScanRequest.create({ keyspace, options, range, limit: 1n, iterator: randomOwner(), hold });

    const { scan } = await this.calls.send(plan, { scan: request });
    request.moment = scan!.reads[0]?.moment ?? 0n;
    return request.moment ? new Hold(this.calls, request) : undefined;
  }

  /** Reads rows at a moment, or with 0 at present. Returns undefined if they need a moment first. */
  async #getPieces(plan: Plan, keys: Buffer[], moment: bigint): Promise<GetReply[] | undefined> {
    const { keyspace, options } = this;
    const replies = new Array<GetReply>(keys.length);
    const missing = [...keys.keys()];
    // A snapshot takes one request, which the node refuses if it is too large.
    const partial = !this.#needsSnapshot;
    while (missing.length > 0) {
      const asked = missing.splice(partial ? -KEYS_MAX : 0);
      const request = { keyspace, options, keys: asked.map((index) => keys[index]!), partial, moment };
      const route = this.route({ keyspace, key: request.keys[0]! });
      const { batchGet } = await this.calls.send(plan, { batchGet: request }, route);

      if (!this.isPieced && batchGet!.unanswered.length > 0) {
        if (this.needsOneAnswer) return undefined;
        this.isPieced = true;
      }
      for (const [at, item] of batchGet!.items.entries()) {
        // An item without `read` did not fit into the answer.
        if (item.read) replies[asked[at]!] = item;
        else missing.push(asked[at]!);
        this.observe(item.read);
      }
    }
    return replies;
  }

  async count(plan: Plan, range: types.KeyRange): Promise<number> {
    const { keyspace, options } = this;
    const op = { count: { keyspace, range, options } };
    const route = this.route({ keyspace, range, edge: 'lower' });
    this.nameRange(route, range, true);
    let { count } = await this.calls.send(plan, op, route);
    if (route?.namesPartition && restAbove(count!.covered?.range, range)) {
      route.fail();
      ({ count } = await this.calls.send(plan, op, route));
    }
    this.observeRoute(route, count!.reads[0]);
    count!.reads.forEach(this.observe);
    return Number(count!.count);
  }
}
