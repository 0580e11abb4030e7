import type { Calls } from './calls.js';
import type { MeridianError } from './errors.js';
import type { BatchItem } from './generated/meridian/v1/kv.js';
import { Lock, type LockOptions } from './lock.js';
import { Mirror } from './mirror.js';
import { type Bytes, COUNT, type CallOptions, FLAG, HEX, type Key, check, checkValue, keyOf } from './options.js';
import { type Page, RANGE, type Range, SCAN, type ScanOptions, rangeOf, scanOf } from './ranges.js';
import { READ, type ReadOptions, Reading, Row } from './reads.js';
import { observe } from './session.js';
import { Watch, type WatchOptions } from './watch.js';
import type { Condition, Expiry, Write, WriteOptions, Written } from './writes.js';
import { CONDITION, EXPIRY, WRITE, checkedItemOf, itemOf, writtenOf } from './writes.js';

/** The most rows in one answer. */
const PAGE_ROWS_MAX = 10_000;
const INCREMENT = { ...WRITE, returnPrevious: FLAG };
const DELETE = { ...INCREMENT, ...CONDITION };
const PUT = { ...DELETE, ...EXPIRY };

/** A named collection of rows. Make it with {@link Client.keyspace}. */
export class Keyspace {
  readonly #calls: Calls;
  readonly name: string;

  /** @internal */
  constructor(calls: Calls, name: string) {
    this.#calls = calls;
    this.name = name;
  }

  /** Reads one row. */
  async get(key: Key, options: ReadOptions = {}): Promise<Row | undefined> {
    check(options, READ);
    const { row } = await new Reading(this.#calls, this.name, options).get(this.#calls.plan(options), keyOf(key));
    return row && new Row(row);
  }

  /** Reads rows, each at a moment of its own. Returns them in the order of the keys. */
  async getMany(keys: readonly Key[], options: ReadOptions = {}): Promise<(Row | undefined)[]> {
    check(options, READ);
    const reading = new Reading(this.#calls, this.name, options);
    return (await reading.getMany(this.#calls.plan(options), keys.map(keyOf))).map(({ row }) => row && new Row(row));
  }

  /** Sets the value of a row. */
  async put(
    key: Key,
    value: Bytes,
    options: WriteOptions & Condition & Expiry & { returnPrevious?: boolean } = {},
  ): Promise<Written> {
    check(options, PUT);
    return this.#write(itemOf({ ...options, put: key, value }), options);
  }

  /** Removes a row, if there is one. */
  async delete(key: Key, options: WriteOptions & Condition & { returnPrevious?: boolean } = {}): Promise<Written> {
    check(options, DELETE);
    return this.#write(itemOf({ ...options, delete: key }), options);
  }

  /** Adds to a number that is stored as decimal text. An absent row counts as 0. */
  async increment(
    key: Key,
    by: bigint | number = 1n,
    options: WriteOptions & { returnPrevious?: boolean } = {},
  ): Promise<Written> {
    check(options, INCREMENT);
    return this.#write(itemOf({ ...options, increment: key, by }), options);
  }

  /** Gives a row a new TTL or lease, and keeps its value and version. With neither, the row stays for good. */
  async touch(key: Key, options: WriteOptions & Expiry = {}): Promise<Written> {
    check(options, { ...WRITE, ...EXPIRY });
    const item = itemOf({ ...options, put: key, value: '' });
    item.put!.touch = true;
    return this.#write(item, options);
  }

  async #write(item: BatchItem, options: WriteOptions): Promise<Written> {
    const { write } = await this.#calls.write(this.#calls.plan(options), (session) => {
      Object.assign((item.put ?? item.delete ?? item.increment)!, { keyspace: this.name, session });
      return item;
    });
    observe(this.#calls.nodes, options.session, write!.info);
    return writtenOf(write!);
  }

  /** Applies all writes or none. If one condition does not hold, no result is `applied`. The keys must be distinct. */
  async batch(writes: readonly Write[], options: WriteOptions = {}): Promise<Written[]> {
    check(options, WRITE);
    if (writes.length === 0) return [];
    const request = { keyspace: this.name, items: writes.map(checkedItemOf), atomic: true };
    const { batch } = await this.#calls.write(this.#calls.plan(options), (session) => ({
      write: { ...request, session },
    }));
    batch!.items.forEach(({ write }) => observe(this.#calls.nodes, options.session, write!.info));
    return batch!.items.map(({ write }) => writtenOf(write!));
  }

  /** Makes writes at the same time, in any order. Each is applied or fails on its own. */
  async writeEach(writes: readonly Write[], options: WriteOptions = {}): Promise<(Written | MeridianError)[]> {
    check(options, WRITE);
    const items = writes.map(checkedItemOf);
    return Promise.all(items.map((item) => this.#write(item, options).catch((error: MeridianError) => error)));
  }

  /**
   * Returns the rows of a range in the order of their keys. It fetches them page by page, each at a moment of its own
   * unless you pass `at`. The timeout is for each page.
   */
  async *scan(options: ScanOptions & ReadOptions = {}): AsyncGenerator<Row, void> {
    check(options, { ...SCAN, ...READ });
    const [reading, request] = [new Reading(this.#calls, this.name, options), scanOf(options)];
    do {
      for (const row of (await reading.nextPage(this.#calls.plan(options), request)).rows) yield new Row(row);
    } while (request.pageToken.length > 0);
  }

  /**
   * Returns the next rows of a range: exactly `size`, unless the range ends. The cursor is {@link Page.next} of the page
   * before. Programs in other languages can continue it.
   */
  async page(options: ScanOptions & ReadOptions & { size: number; cursor?: string }): Promise<Page> {
    check(options, { ...SCAN, ...READ, size: COUNT, cursor: HEX });
    checkValue('size', options.size, COUNT);
    const [reading, plan] = [new Reading(this.#calls, this.name, options), this.#calls.plan(options)];
    const request = { ...scanOf(options), pageToken: Buffer.from(options.cursor ?? '', 'hex') };
    const items: Row[] = [];
    do {
      request.pageRows = Math.min(options.size - items.length, PAGE_ROWS_MAX);
      for (const row of (await reading.nextPage(plan, request)).rows) items.push(new Row(row));
    } while (request.pageToken.length > 0 && items.length < options.size);
    return { items, next: request.pageToken.toString('hex') || undefined };
  }

  /** Returns the number of rows in a range. */
  async count(options: Range & ReadOptions = {}): Promise<number> {
    check(options, { ...RANGE, ...READ });
    const reading = new Reading(this.#calls, this.name, options);
    const request = { keyspace: this.name, range: rangeOf(options), options: reading.options };
    const { count } = await this.#calls.send(this.#calls.plan(options), { count: request });
    count!.reads.forEach(reading.observe);
    return Number(count!.count);
  }

  /**
   * Removes the rows of a range, and returns their number. It is atomic in each partition, but not across partitions.
   * A range that has all keys needs `all: true`.
   */
  async deleteRange(options: Range & WriteOptions & { all?: boolean }): Promise<number> {
    check(options, { ...RANGE, ...WRITE, all: FLAG });
    const [keyspace, range] = [this.name, rangeOf(options)];
    if (!range.lower && !range.upper && !options.all) throw new TypeError('to delete all rows, pass all: true');
    const plan = this.#calls.plan(options);
    const { deleteRange } = await this.#calls.write(plan, (session) => ({ deleteRange: { keyspace, range, session } }));
    deleteRange!.infos.forEach((info) => observe(this.#calls.nodes, options.session, info));
    return Number(deleteRange!.deleted);
  }

  /** Returns when the watch has begun: from then on it misses no change. It ends with `signal`, or with `close`. */
  watch(options: WatchOptions = {}): Promise<Watch> {
    return Watch.begin(this.#calls, this.name, options);
  }

  /** Reads the rows of a range into memory, and follows them until `close`. Signal and timeout limit only this call. */
  mirror(options: Range & CallOptions & { keysOnly?: boolean } = {}): Promise<Mirror> {
    return Mirror.begin(this.#calls, this, options);
  }

  /** Waits until it holds the lock with this key. Without `signal` or `timeoutMs`, the wait has no end. */
  lock(key: Key, options: LockOptions): Promise<Lock> {
    return Lock.take(this.#calls, this, key, options);
  }
}
