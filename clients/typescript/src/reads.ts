import { isUtf8 } from 'node:buffer';
import { randomBytes } from 'node:crypto';
import type { Calls, Destination, Plan } from './calls.js';
import type { Place, RangePlace } from './connection/leaders.js';
import { errorOf } from './errors.js';
import { type GetReply, Order, ScanReply, type ScanRequest } from './generated/meridian/v1/kv.js';
import * as types from './generated/meridian/v1/types.js';
import { CALL, type CallOptions, FLAG, FUNCTION, type Rules, TIME, VERSION, instanceOf, millisOf } from './options.js';
import { Session, observe } from './session.js';

/** The most keys in one `BatchGet`. */
const KEYS_MAX = 1000;
/** The feature level from which a scan can have an offset or a delimiter. */
const LEVEL_OF_OFFSETS = 6;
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
  onRead: FUNCTION,
};

/** A read with its options. */
export class Reading {
  readonly options: types.ReadOptions;
  /** Whether any replica can answer without asking another node. */
  readonly #isWeak: boolean;

  constructor(
    private readonly calls: Calls,
    private readonly keyspace: string,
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
    });
  }

  readonly observe = (info: types.ReadInfo | undefined): void => {
    observe(this.calls.dialer, this.given.session, info);
    if (!info || !this.given.onRead) return;
    const { node, partition, consistency, degraded, staleness: { none, atMostUs } = {} } = info;
    const stalenessMs = none ? 0 : atMostUs === undefined ? undefined : Number(atMostUs) / 1000;
    this.given.onRead({
      node,
      partition,
      consistency: LEVELS[consistency - 1] ?? 'linearizable',
      degraded,
      stalenessMs,
    });
  };

  /** A read of several keys has no `place`, because they may have several leaders. */
  destination(place?: Place | RangePlace): Destination {
    if (this.#isWeak) return { mayGoNear: true };
    const { consistency, lockWaiter, reserveFor } = this.options;
    // Only the leader has the lease, and the queues of rows.
    return { place, mayGoNear: consistency !== types.Consistency.CONSISTENCY_LEASE && !lockWaiter && !reserveFor };
  }

  async get(plan: Plan, key: Buffer): Promise<GetReply> {
    const request = { keyspace: this.keyspace, key, options: this.options };
    const { get } = await this.calls.send(plan, { get: request }, this.destination(request));
    this.observe(get!.read);
    return get!;
  }

  async getMany(plan: Plan, keys: Buffer[]): Promise<GetReply[]> {
    const { keyspace, options } = this;
    const replies = new Array<GetReply>(keys.length);
    const missing = [...keys.keys()];
    while (missing.length > 0) {
      const asked = missing.splice(-KEYS_MAX);
      const request = { keyspace, options, keys: asked.map((index) => keys[index]!), partial: true };
      const { batchGet } = await this.calls.send(plan, { batchGet: request }, this.destination());
      for (const [at, item] of batchGet!.items.entries()) {
        // An item without `read` did not fit into the answer.
        if (item.read) replies[asked[at]!] = item;
        else missing.push(asked[at]!);
        this.observe(item.read);
      }
    }
    return replies;
  }

  /** Reads a page, and moves the request on to the next one. */
  async nextPage(plan: Plan, request: ScanRequest): Promise<ScanReply> {
    if (request.offset > 0n || request.delimiter.length > 0) {
      await this.calls.requireLevel(plan, LEVEL_OF_OFFSETS, 'a scan with an offset or a delimiter', false);
    }
    // A node passes packed rows on as they are.
    const op = { scan: { ...this.complete(request), packed: true } };
    const { scan } = await this.calls.send(plan, op, this.destinationOfPage(request));
    // `PackedRows` has its rows in the same field as `ScanReply`.
    if (scan!.packedRows.length > 0) scan!.rows = ScanReply.decode(scan!.packedRows).rows;
    return this.acceptPage(request, scan!);
  }

  /** Returns the request with the keyspace and the options of this read. */
  complete(request: ScanRequest): ScanRequest {
    return { ...request, keyspace: this.keyspace, options: this.options };
  }

  destinationOfPage({ range, order, pageToken }: ScanRequest): Destination {
    const edge = order === Order.ORDER_DESCENDING ? 'upper' : 'lower';
    return this.destination({ keyspace: this.keyspace, range: range!, edge: pageToken.length > 0 ? 'unknown' : edge });
  }

  acceptPage(request: ScanRequest, page: ScanReply): ScanReply {
    page.reads.forEach(this.observe);
    request.pageToken = page.nextPageToken;
    return page;
  }
}
