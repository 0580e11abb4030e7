import type { Calls } from './calls.js';
import { MeridianError } from './errors.js';
import type { BatchItem } from './generated/meridian/v1/kv.js';
import { Lock, type LockOptions } from './lock.js';
import { type Bytes, COUNT, type CallOptions, FLAG, HEX, type Key, TIME, check, checkValue, keyOf } from './options.js';
import {
  DELETED,
  type DeletedRange,
  LIST,
  type ListOptions,
  type Page,
  RANGE,
  type Range,
  deletionOf,
  rangeOf,
  scanOf,
} from './ranges.js';
import { READ, type ReadOptions, Reading, Row } from './reads.js';
import { ReadAhead } from './scan/read-ahead.js';
import { Scanner } from './scan/scanner.js';
import { observe } from './session.js';
import { Mirror } from './watch/mirror.js';
import { WATCH, Watch, type WatchOptions } from './watch/watch.js';
import type { Condition, Expiry, Write, WriteOptions, Written } from './writes.js';
import {
  CONDITION,
  EXPIRY,
  WRITE,
  checkLease,
  checkedItemOf,
  itemOf,
  leaseOf,
  sendBatch,
  sendWrite,
} from './writes.js';

/** The most rows in one answer. */
const PAGE_ROWS_MAX = 10_000;
const SCAN = { ...LIST, ...READ };

/** The most writes of `writeEach` that are under way. */
const WINDOW = 1000;
const INCREMENT = { ...WRITE, returnPrevious: FLAG, ttlMs: TIME };
const DELETE = { ...WRITE, returnPrevious: FLAG, ...CONDITION };
const PUT = { ...DELETE, ...EXPIRY };

/** Whether the cluster has completed a write: it has applied it, or refused it for good. */
const isFinal = (result: Written | MeridianError): boolean =>
  !(result instanceof MeridianError && (result.retryable || result.kind === 'CLUSTER_MISMATCH'));

/** A named collection of rows. Make it with {@link Client.keyspace}. */
export class Keyspace {
  readonly #calls: Calls;
  readonly name: string;

  /** @internal */
  constructor(calls: Calls, name: string) {
    this.#calls = calls;
    this.name = name;
  }

  /** @internal */
  get clusterId(): string | undefined {
    return this.#calls.dialer.identity.id;
  }

  /** Reads one row. */
  async get(key: Key, options: ReadOptions = {}): Promise<Row | undefined> {
    check(options, READ);
    const bytes = keyOf(key);
    const reading = new Reading(this.#calls, this.name, options);
    const { row } = await this.#calls.run('get', this.name, options, (plan) => reading.get(plan, bytes));
    return row && new Row(row);
  }

  /** Reads the value of a row as {@link Row.json} does. Undefined if there is no row. */
  async getJson<T = unknown>(key: Key, options: ReadOptions = {}): Promise<T | undefined> {
    return (await this.get(key, options))?.json<T>();
  }

  /**
   * Returns rows in the order of the keys. A linearizable or lease read shows one moment. Beyond 1,000 keys or 4 MiB,
   * that needs the right to read all rows from the lowest key to the highest.
   */
  async getMany(keys: readonly Key[], options: ReadOptions = {}): Promise<(Row | undefined)[]> {
    check(options, READ);
    const reading = new Reading(this.#calls, this.name, options);
    const all = keys.map(keyOf);
    if (all.length === 0) return [];
    const replies = await this.#calls.run('getMany', this.name, options, (plan) => reading.getMany(plan, all));
    return replies.map(({ row }) => row && new Row(row));
  }

  /** Sets the value of a row. */
  async put(
    key: Key,
    value: Bytes,
    options: WriteOptions & Condition & Expiry & { returnPrevious?: boolean } = {},
  ): Promise<Written> {
    check(options, PUT);
    return this.#write('put', itemOf({ ...options, put: key, value }), options);
  }

  /** Sets the value of a row to the text of `JSON.stringify`. */
  async putJson(
    key: Key,
    value: unknown,
    options: WriteOptions & Condition & Expiry & { returnPrevious?: boolean } = {},
  ): Promise<Written> {
    const text = JSON.stringify(value) as string | undefined;
    if (text === undefined) throw new TypeError(`JSON has no value of the type ${typeof value}`);
    return this.put(key, text, options);
  }

  /** Removes a row, if there is one. */
  async delete(key: Key, options: WriteOptions & Condition & { returnPrevious?: boolean } = {}): Promise<Written> {
    check(options, DELETE);
    return this.#write('delete', itemOf({ ...options, delete: key }), options);
  }

  /**
   * Adds to a number that is stored as decimal text. An absent row counts as 0. `ttlMs` is for a row that does not expire
   * yet, so the first increment of a counter starts its time.
   */
  async increment(
    key: Key,
    by: bigint | number = 1n,
    options: WriteOptions & { returnPrevious?: boolean; ttlMs?: number } = {},
  ): Promise<Written> {
    check(options, INCREMENT);
    return this.#write('increment', itemOf({ ...options, increment: key, by }), options);
  }

  /** Gives a row a new TTL or lease, and keeps its value and version. It needs one of them: only a put makes a row stay. */
  async touch(key: Key, options: WriteOptions & Expiry = {}): Promise<Written> {
    check(options, { ...WRITE, ...EXPIRY });
    const item = itemOf({ ...options, put: key, value: '' });
    item.put!.touch = true;
    return this.#write('touch', item, options);
  }

  #write(operation: string, item: BatchItem, options: WriteOptions & Expiry): Promise<Written> {
    return this.#calls.run(operation, this.name, options, (plan) =>
      sendWrite(this.#calls, plan, this.name, item, options),
    );
  }

  /** Applies all writes or none. If one condition does not hold, no result is `applied`. The keys must be distinct. */
  async batch(writes: readonly Write[], options: WriteOptions = {}): Promise<Written[]> {
    check(options, WRITE);
    if (writes.length === 0) return [];
    const items = writes.map(checkedItemOf);
    const { session } = options;
    return this.#calls.run('batch', this.name, options, (plan) => {
      for (const write of writes) checkLease(this.#calls, leaseOf(write));
      return sendBatch(this.#calls, plan, this.name, items, session);
    });
  }

  /**
   * Makes writes in any order, up to 1,000 at a time. Each is applied or fails on its own. If one fails, this throws its
   * error, whose `results` has a result or an error for each write. An unmet condition is no failure.
   *
   * `timeoutMs` limits the whole
   * call. Without it, the default timeout of a write that waits for its turn begins anew whenever the cluster has
   * completed another one. So an outage ends all of them after one timeout.
   */
  async writeEach(writes: readonly Write[], options: WriteOptions = {}): Promise<Written[]> {
    check(options, WRITE);
    const items = writes.map(checkedItemOf);
    const leases = writes.map(leaseOf);
    const limitMs = options.timeoutMs ?? this.#calls.settings.timeoutMs;
    let deadline = performance.now() + limitMs;
    const results = new Array<Written | MeridianError>(items.length);
    const waiting = items.entries();
    const work = async (): Promise<void> => {
      for (const [at, item] of waiting) {
        const operation = item.put ? 'put' : item.delete ? 'delete' : 'increment';
        const timeoutMs = deadline - performance.now();
        const result = await this.#write(operation, item, { ...options, timeoutMs, lease: leases[at] }).catch(
          (error: MeridianError) => error,
        );
        results[at] = result;
        if (options.timeoutMs === undefined && isFinal(result)) deadline = performance.now() + limitMs;
      }
    };
    await Promise.all(Array.from({ length: Math.min(WINDOW, items.length) }, work));

    const failed = results.find((result) => result instanceof MeridianError);
    if (!failed) return results as Written[];
    const isUnchanged = (result: Written | MeridianError): boolean =>
      result instanceof MeridianError ? result.outcome === 'not applied' : !result.applied;
    throw Object.assign(failed.with(results.every(isUnchanged) ? 'not applied' : 'unknown'), { results });
  }

  /**
   * Returns the rows of a range in the order of their keys. It fetches them in pages. At a strong level, all pages
   * show one moment, however slow the loop is. A long scan reads up to about 25 MiB ahead. The timeout is for each page.
   */
  async *scan(options: ListOptions & ReadOptions = {}): AsyncGenerator<Row, void> {
    check(options, SCAN);
    const reading = new Reading(this.#calls, this.name, options);
    const scanner = new Scanner(reading, scanOf(options)).iterate();
    const pages = new ReadAhead(scanner);
    try {
      do {
        const page = await this.#calls.run('scan', this.name, options, (plan) => pages.next(plan));
        for (const row of page.rows) yield row;
      } while (pages.hasMore);
    } finally {
      pages.close();
      scanner.close();
    }
  }

  /**
   * Returns the next rows of a range: exactly `size`, unless the range ends. The cursor is {@link Page.next} of the page
   * before. It works at any later time, and in programs in other languages. At a strong level, each page shows a moment
   * of its own.
   */
  async page(options: ListOptions & ReadOptions & { size: number; cursor?: string | undefined }): Promise<Page> {
    check(options, { ...LIST, ...READ, size: COUNT, cursor: HEX });
    checkValue('size', options.size, COUNT);
    const reading = new Reading(this.#calls, this.name, options);
    const request = { ...scanOf(options), pageToken: Buffer.from(options.cursor ?? '', 'hex') };
    const scanner = new Scanner(reading, request);
    reading.isPieced = options.size > PAGE_ROWS_MAX;
    if (reading.isPieced) scanner.iterate();
    return this.#calls.run('page', this.name, options, async (plan) => {
      const items: Row[] = [];
      try {
        do {
          request.pageRows = Math.min(options.size - items.length, PAGE_ROWS_MAX);
          for (const row of (await scanner.next(plan)).rows) items.push(row);
        } while (scanner.hasMore && items.length < options.size);
      } finally {
        scanner.close();
      }
      return { items, next: request.pageToken.toString('hex') || undefined };
    });
  }

  /** Returns the number of rows in a range. A linearizable or lease count shows one moment. */
  async count(options: Range & ReadOptions = {}): Promise<number> {
    check(options, { ...RANGE, ...READ });
    const reading = new Reading(this.#calls, this.name, options);
    const range = rangeOf(options);
    return this.#calls.run('count', this.name, options, (plan) => reading.count(plan, range));
  }

  /**
   * Removes the rows of a range at one moment, and returns their number. A range that has all keys needs `all: true`.
   *
   * The range can lie in up to 1,000 partitions. With `eachPartition`, it can lie in any number, and each deletes by itself.
   * Readers can then see a part of the range, and an error can leave a part.
   */
  async deleteRange(options: DeletedRange & WriteOptions & { eachPartition?: boolean }): Promise<number> {
    const keyspace = this.name;
    const deletion = deletionOf(keyspace, options, { ...DELETED, ...WRITE, eachPartition: FLAG });
    deletion.eachPartition = options.eachPartition ?? false;

    const { deleteRange } = await this.#calls.run('deleteRange', keyspace, options, (plan) =>
      this.#calls.write(plan, (session) => ({ deleteRange: { ...deletion, session } })),
    );
    deleteRange!.infos.forEach((info) => observe(this.#calls.dialer, options.session, info));
    return Number(deleteRange!.deleted);
  }

  /** Returns when the watch has begun: from then on it misses no change. It ends with `signal`, or with `close`. */
  async watch(options: WatchOptions = {}): Promise<Watch> {
    check(options, WATCH);
    return this.#calls.run('watch', this.name, options, (plan) => Watch.begin(this.#calls, this.name, options, plan));
  }

  /** Reads the rows of a range into memory, and follows them until `close`. Signal and timeout limit only this call. */
  mirror(options: Range & CallOptions & { keysOnly?: boolean } = {}): Promise<Mirror> {
    return Mirror.begin(this.#calls, this.name, options);
  }

  /**
   * Waits until it holds the lock with this key. Waiters are served in order. Without `signal` or `timeoutMs`, the wait has
   * no end, and outlasts outages.
   */
  lock(key: Key, options: LockOptions): Promise<Lock> {
    return Lock.take(this.#calls, this, key, options);
  }

  /** Takes the lock if it is free now, even if others wait for it. Otherwise returns undefined. */
  tryLock(key: Key, options: LockOptions): Promise<Lock | undefined> {
    return Lock.tryTake(this.#calls, this, key, options);
  }
}
