import { randomBytes } from 'node:crypto';
import { type Calls, PAUSE_MAX_MS, type Plan } from './calls.js';
import { MeridianError, cancelled, errorOf } from './errors.js';
import {
  type GetReply,
  type KeyedItem,
  type RangeCheck,
  RowCheck,
  type TransactReply,
} from './generated/meridian/v1/kv.js';
import * as types from './generated/meridian/v1/types.js';
import type { Keyspace } from './keyspace.js';
import type { Lock } from './lock.js';
import { type Bytes, type Key, VERSION, check, checkValue, keyOf } from './options.js';
import { SCAN, type ScanOptions, contains, scanOf, sorted } from './ranges.js';
import { Reading, Row } from './reads.js';
import { observe } from './session.js';
import { sleep } from './signals.js';
import { EXPIRY, type Expiry, WRITE, type WriteOptions, itemOf } from './writes.js';

/** This many runs give way to another transaction whose turn it is. Later ones try their luck. */
const RUNS_THAT_YIELD = 2;
/** Most rows that a run reserves. Each takes a round trip, while the earlier ones are held. */
const RESERVED_MAX = 8;

/** A row that was read. `isTaken`: another transaction had its turn there. */
type Read = { keyspace: string; key: Buffer; row: types.Row | undefined; isTaken: boolean };

const placeOf = (keyspace: string, key: Buffer): string => `${keyspace}\0${key.toString('latin1')}`;
const checkOf = (keyspace: string, key: Buffer, version: bigint | undefined): RowCheck =>
  RowCheck.create({ keyspace, key, condition: version ? { version } : { absent: true } });
const conflict = (): MeridianError =>
  errorOf('TRANSACTION_CONFLICT', 'rows have changed since the transaction has read them', { outcome: 'not applied' });
const rowOfWrite = ({ item }: KeyedItem): Row | undefined =>
  item!.put && new Row(types.Row.create({ key: item!.put.key, value: item!.put.value }));

/**
 * One run of a transaction. Its writes stay in this process until the end, and its reads see them.
 *
 * Each read but the first takes a second request, which checks that all rows read so far still exist together. So prefer
 * one `getMany` to many `get`.
 */
export class Transaction {
  readonly #calls: Calls;
  readonly #plan: Plan;
  readonly #reads = new Map<string, Read>();
  readonly #ranges: RangeCheck[] = [];
  readonly #writes = new Map<string, KeyedItem>();
  readonly #required: RowCheck[] = [];
  /** Reads run one after the other, so that none returns a row before its check. After an error, all later ones fail. */
  #queue: Promise<unknown> = Promise.resolve();
  #isConflict = false;

  private constructor(calls: Calls, plan: Plan) {
    this.#calls = calls;
    this.#plan = plan;
  }

  /** @internal */
  static async run<T>(calls: Calls, body: (t: Transaction) => T | Promise<T>, options: WriteOptions): Promise<T> {
    check(options, WRITE);
    const plan = calls.plan(options);
    for (let run = 1, hot: Read[] = []; ; run++) {
      const t = new Transaction(calls, plan);
      try {
        await t.#reserve(hot);
        const result = await body(t);
        await t.#queue;
        const reply = await t.#commit(run <= RUNS_THAT_YIELD);
        observe(calls.nodes, options.session, reply?.info);
        if (!t.#isConflict) return result;
        hot = [...t.#writes.keys()].sort().flatMap((place) => t.#reads.get(place) ?? []);
      } catch (error) {
        if (!t.#isConflict) throw error;
      }
      const pause = Math.random() * 2 ** Math.min(run - 1, 6);
      // A run that the deadline interrupts could end with an unknown outcome.
      if (plan.deadline - performance.now() < pause + PAUSE_MAX_MS / 2) throw conflict();
      if (!(await sleep(pause, plan.signal))) throw new MeridianError(cancelled(plan.signal)).with('not applied');
    }
  }

  /** Reads a row. One that this transaction has written has the version 0. */
  async get(keyspace: Keyspace, key: Key): Promise<Row | undefined> {
    return (await this.getMany(keyspace, [key]))[0];
  }

  /** Reads rows as `get` does. Returns them in the order of the keys. */
  getMany({ name }: Keyspace, keys: readonly Key[]): Promise<(Row | undefined)[]> {
    return this.#enqueue(async () => {
      const [all, reading] = [keys.map(keyOf), new Reading(this.#calls, name, {})];
      const missing = all.filter(
        (key) => !this.#reads.has(placeOf(name, key)) && !this.#writes.has(placeOf(name, key)),
      );
      // Only the answer to a single get says whether the row is reserved.
      const replies =
        missing.length === 1
          ? [await reading.get(this.#plan, missing[0]!)]
          : await reading.getMany(this.#plan, missing);
      replies.forEach((reply, index) => this.#add(name, missing[index]!, reply));
      if (missing.length > 0) await this.#verify();
      return all.map((key) => {
        const [write, row] = [this.#writes.get(placeOf(name, key)), this.#reads.get(placeOf(name, key))?.row];
        return write ? rowOfWrite(write) : row && new Row(row);
      });
    });
  }

  /** Reads the rows of a range. The transaction also runs again if a row is added there. Its ranges can have 16,384 rows. */
  scan({ name }: Keyspace, options: ScanOptions = {}): Promise<Row[]> {
    return this.#enqueue(async () => {
      check(options, SCAN);
      // Each write can hide one row.
      const limit = options.limit && options.limit + this.#writes.size;
      const [request, rows] = [{ ...scanOf({ ...options, limit }), withChecks: true }, new Map<string, Row>()];
      do {
        const page = await new Reading(this.#calls, name, {}).nextPage(this.#plan, request);
        this.#ranges.push(...page.checks);
        for (const row of page.rows) rows.set(placeOf(name, row.key), new Row(row));
      } while (request.pageToken.length > 0);
      await this.#verify();
      for (const [place, write] of this.#writes) {
        const row = rowOfWrite(write);
        if (!row) rows.delete(place);
        else if (write.keyspace === name && contains(request.range!, row.key)) rows.set(place, row);
      }
      return (options.reverse ? sorted(rows.values()).reverse() : sorted(rows.values())).slice(0, options.limit);
    });
  }

  /** Sets the value of a row when the transaction ends. */
  put({ name }: Keyspace, key: Key, value: Bytes, options: Expiry = {}): void {
    check(options, EXPIRY);
    this.#writes.set(placeOf(name, keyOf(key)), { keyspace: name, item: itemOf({ ...options, put: key, value }) });
  }

  /** Removes a row when the transaction ends, if there is one. */
  delete({ name }: Keyspace, key: Key): void {
    this.#writes.set(placeOf(name, keyOf(key)), { keyspace: name, item: itemOf({ delete: key }) });
  }

  /**
   * Lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the error is
   * `REQUIREMENT_FAILED`, and the function does not run again.
   */
  requireVersion({ name }: Keyspace, key: Key, version: bigint): void {
    checkValue('version', version, VERSION);
    this.#required.push(checkOf(name, keyOf(key), version));
  }

  /** Lets the transaction end only if the lock is still held. So a holder that was paused changes nothing. */
  require(lock: Lock): void {
    this.requireVersion(lock.keyspace, lock.key, lock.version);
  }

  #enqueue<T>(read: () => Promise<T>): Promise<T> {
    const result = this.#queue.then(read);
    this.#queue = result;
    return result;
  }

  #add(keyspace: string, key: Buffer, { row, read }: GetReply, isOwn = false): void {
    this.#reads.set(placeOf(keyspace, key), { keyspace, key, row, isTaken: !isOwn && read?.isReserved === true });
  }

  /**
   * Reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep the
   * queues. A turn ends with the write, or after 50 ms.
   */
  async #reserve(hot: Read[]): Promise<void> {
    const owner = hot.length > 0 ? randomBytes(8).readBigUInt64BE() | 1n : 0n;
    for (const { keyspace, key } of hot.slice(0, RESERVED_MAX)) {
      const reading = new Reading(this.#calls, keyspace, {});
      reading.options.reserveFor = owner;
      // The function gets an error when it reads the row itself.
      const reply = await reading.get(this.#plan, key).catch(() => undefined);
      if (!reply) break;
      this.#add(keyspace, key, reply, true);
    }
    await this.#verify();
  }

  /** Sends the checks with these writes. */
  async #end(required: RowCheck[], writes: KeyedItem[]): Promise<TransactReply> {
    const reads = [...this.#reads.values()].map(({ keyspace, key, row }) => checkOf(keyspace, key, row?.version));
    const transaction = { checks: [...required, ...reads], ranges: this.#ranges, writes };
    const request = { keyspace: writes[0]?.keyspace, atomic: true, transaction };
    const { batch } = await (writes.length > 0
      ? this.#calls.write(this.#plan, (session) => ({ write: { ...request, session } }))
      : this.#calls.send(this.#plan, { write: request }));
    this.#calls.nodes.see(batch!.transaction!.version);
    return batch!.transaction!;
  }

  /** Checks that all reads hold at one moment, so that the function never sees two. */
  async #verify(): Promise<void> {
    if (this.#reads.size + this.#ranges.length < 2 || (await this.#end([], [])).applied) return;
    this.#isConflict = true;
    throw conflict();
  }

  async #commit(yields: boolean): Promise<TransactReply | undefined> {
    this.#isConflict = yields && [...this.#writes.keys()].some((place) => this.#reads.get(place)?.isTaken);
    if (this.#isConflict || this.#writes.size + this.#required.length === 0) return undefined;
    const reply = await this.#end(this.#required, [...this.#writes.values()]);
    if (reply.changedRows.some((index) => index < this.#required.length)) {
      throw errorOf('REQUIREMENT_FAILED', 'a required row or lock has changed', { outcome: 'not applied' });
    }
    this.#isConflict = !reply.applied;
    return reply;
  }
}
