import { setImmediate as nextTurn } from 'node:timers/promises';
import { type Calls, type Plan, timeLeft } from '../calls.js';
import type { Owned } from '../connection/identity.js';
import { MeridianError, cancelled, conflict, errorOf } from '../errors.js';
import type { BatchItem, RowCheck, TransactReply } from '../generated/meridian/v1/kv.js';
import * as types from '../generated/meridian/v1/types.js';
import type { Keyspace } from '../keyspace.js';
import type { Lock } from '../lock.js';
import { type Bytes, type Key, TIME, VERSION, check, checkValue, keyOf } from '../options.js';
import { DELETED, type DeletedRange, SCAN, type ScanOptions, contains, deletionOf, scanOf, sorted } from '../ranges.js';
import { Row } from '../reads.js';
import { type Session, observe } from '../session.js';
import { sleep } from '../signals.js';
import { EXPIRY, type Expiry, itemOf } from '../writes.js';
import { DeletedRanges } from './deleted.js';
import { OpenReads } from './open-reads.js';
import { Experience, ReadSet, type RowName, checkOf, nameOf } from './read-set.js';

/** This many runs give way to another transaction whose turn it is. Later ones try their luck. */
const RUNS_THAT_YIELD = 2;
/** A run begins only if it has the time of the last one, or this much. A timeout could leave its outcome unknown. */
const RUN_MS = 125;
const UNFINISHED = 'the function of a transaction has returned before its work was done; await each of its reads';
const MIXED = 'a transaction cannot put or delete a row that it increments, nor read it afterwards; use get and put';

/** A write that waits for the commit. */
interface Pending extends RowName {
  item: BatchItem;
}

/**
 * `closing`: the function has returned, and the run waits for its open reads. `discarded`: the run is repeated or
 * refused. Parts of it that go on are ignored, because an exception there would end the process.
 */
type State = 'running' | 'closing' | 'discarded' | 'ended';

const copyOf = (row: types.Row | undefined): Row | undefined =>
  row && new Row({ ...row, key: Buffer.from(row.key), value: Buffer.from(row.value) });
const rowOfWrite = ({ item: { put } }: Pending): Row | undefined =>
  copyOf(put && types.Row.create({ key: put.key, value: put.value }));
const byId = (one: RowName, other: RowName): number => (one.id < other.id ? -1 : 1);

/** Throws the error of a request without writes, with the outcome that this has for the transaction. */
function failUnapplied(error: unknown): never {
  throw error instanceof MeridianError && !error.outcome ? error.with('not applied') : error;
}

/**
 * One run of a transaction. Its writes stay in this process until the end. A read sees the writes that were made before
 * it was called, and all reads see one moment of the cluster.
 *
 * The commit waits for reads that are open when the function returns. A write or a requirement after the return fails the
 * transaction with a `TypeError`. After the end, each method throws one.
 */
export class Transaction {
  readonly #calls: Calls;
  readonly #plan: Plan;
  readonly #reads: ReadSet;
  readonly #open = new OpenReads();
  readonly #writes = new Map<string, Pending>();
  readonly #deleted = new DeletedRanges();
  readonly #required: RowCheck[] = [];
  /** Requests run one after the other, so that none returns a row before its proof. After an error, all later ones fail. */
  #queue: Promise<unknown> = Promise.resolve();
  /** The gets that will be sent together. */
  #joined: { names: Map<string, RowName>; done: Promise<void> } | undefined;
  #state: State = 'running';
  #isChangedAfterReturn = false;
  /** Set if the function has used an object of another cluster, or misused an increment. Catching does not help. */
  #refusal: MeridianError | undefined;

  private constructor(calls: Calls, plan: Plan, experience: Experience) {
    this.#calls = calls;
    this.#plan = plan;
    this.#reads = new ReadSet(calls, plan, experience);
  }

  /** @internal */
  static async run<T>(calls: Calls, plan: Plan, body: (t: Transaction) => T | Promise<T>, session?: Session) {
    const experience = new Experience(plan);
    for (let run = 1; ; run++) {
      const began = performance.now();
      const t = new Transaction(calls, plan, experience);
      try {
        const result = await t.#execute(body);
        const reply = await t.#commit(run <= RUNS_THAT_YIELD);
        observe(calls.dialer, session, reply?.info);
        if (!t.#reads.isConflict) return result;
        experience.hot = [...t.#writes.values()].filter(({ id }) => t.#reads.rows.has(id)).sort(byId);
      } catch (error) {
        if (!t.#reads.isConflict) throw error;
      }
      t.#state = 'discarded';
      experience.hasWritten ||= t.#writes.size + t.#deleted.size > 0;
      const pause = Math.random() * 2 ** Math.min(run - 1, 6);
      if (timeLeft(plan) <= pause + Math.min(RUN_MS, performance.now() - began)) throw conflict(experience.changed);
      if (!(await sleep(pause, plan.signal))) throw new MeridianError(cancelled(plan.signal)).with('not applied');
    }
  }

  /** Reads a row. One that this transaction has written has the version 0, and no expiry yet. */
  get(keyspace: Keyspace, key: Key): Promise<Row | undefined> {
    return this.#read(() => this.#getMany(this.#ownName(keyspace), [key]).then(([row]) => row));
  }

  /**
   * Reads rows as `get` does. Returns them in the order of the keys. All gets of one turn of the event loop share a
   * request.
   */
  getMany(keyspace: Keyspace, keys: readonly Key[]): Promise<(Row | undefined)[]> {
    return this.#read(() => this.#getMany(this.#ownName(keyspace), keys));
  }

  /** Reads the rows of a range. The transaction also runs again if a row is added there. Its ranges can have 16,384 rows. */
  scan(keyspace: Keyspace, options: ScanOptions = {}): Promise<Row[]> {
    return this.#read(() => this.#scan(this.#ownName(keyspace), options));
  }

  /** Sets the value of a row when the transaction ends. */
  put(keyspace: Keyspace, key: Key, value: Bytes, options: Expiry = {}): void {
    check(options, EXPIRY);
    this.#checkOwner('lease', options.lease);
    const name = this.#ownName(keyspace);
    this.#write(nameOf(name, keyOf(key)), itemOf({ ...options, put: key, value }));
  }

  /** Removes a row when the transaction ends, if there is one. */
  delete(keyspace: Keyspace, key: Key): void {
    const name = this.#ownName(keyspace);
    this.#write(nameOf(name, keyOf(key)), itemOf({ delete: key }));
  }

  /**
   * Removes all rows of a range when the transaction ends, however many they are, and drops its earlier writes to them. It
   * reads nothing, so a row that another client adds meanwhile causes no conflict, and is deleted too.
   */
  deleteRange(keyspace: Keyspace, options: DeletedRange): void {
    const deletion = deletionOf(this.#ownName(keyspace), options, DELETED);
    this.#noteChange();
    for (const { id } of this.#writesIn(deletion.keyspace, deletion.range!)) this.#writes.delete(id);
    this.#deleted.add(deletion);
  }

  /**
   * Adds to a counter when the transaction ends. It reads nothing, so concurrent increments cause no conflict. The
   * transaction fails with `INVALID_FIELD` if it also puts or deletes the row, or reads it afterwards. With `ttlMs`,
   * a counter that does not expire yet is removed after this time.
   */
  increment(keyspace: Keyspace, key: Key, by: bigint | number = 1n, options: Pick<Expiry, 'ttlMs'> = {}): void {
    check(options, { ttlMs: TIME });
    const name = nameOf(this.#ownName(keyspace), keyOf(key));
    const item = itemOf({ ...options, increment: key, by });
    const earlier = this.#writes.get(name.id)?.item.increment;
    const sum = item.increment!.delta + (earlier?.delta ?? 0n);
    if (BigInt.asIntN(64, sum) !== sum)
      this.#refuse('NUMBER_OVERFLOW', 'the increments of a row add up to more than 64 bits');
    item.increment!.delta = sum;
    // As with single increments, the first TTL counts.
    if (earlier?.ttlMs) item.increment!.ttlMs = earlier.ttlMs;
    this.#write(name, item);
  }

  /**
   * Lets the transaction end only if a row has this version, or with 0, if it is absent. Otherwise the error is
   * `REQUIREMENT_FAILED`, and the function does not run again.
   */
  requireVersion(keyspace: Keyspace, key: Key, version: bigint): void {
    checkValue('version', version, VERSION);
    this.#checkOwner('required row or lock', keyspace);
    this.#noteChange();
    this.#required.push(checkOf(keyspace.name, keyOf(key), version));
  }

  /** Lets the transaction end only if the lock is still held. So a holder that was paused changes nothing. */
  require(lock: Lock): void {
    this.requireVersion(lock.keyspace, lock.key, lock.version);
  }

  #refuse(kind: string, message: string): never {
    this.#refusal = errorOf(kind, message, { outcome: 'not applied' });
    throw this.#refusal;
  }

  #checkOwner(what: string, owned: Owned | undefined): void {
    try {
      this.#calls.dialer.identity.checkOwner(what, owned, 'not applied');
    } catch (error) {
      this.#refusal = error as MeridianError;
      throw error;
    }
  }

  /** Returns the name of a keyspace, unless it belongs to another cluster. */
  #ownName(keyspace: Keyspace): string {
    this.#checkOwner('keyspace', keyspace);
    return keyspace.name;
  }

  #checkNotEnded(): void {
    if (this.#state === 'ended') throw new TypeError('the transaction has ended; await all its work in its function');
  }

  #noteChange(): void {
    this.#checkNotEnded();
    if (this.#state === 'closing') this.#isChangedAfterReturn = true;
  }

  #write(name: RowName, item: BatchItem): void {
    this.#noteChange();
    const earlier = this.#writes.get(name.id)?.item;
    if (earlier && Boolean(earlier.increment) !== Boolean(item.increment)) this.#refuse('INVALID_FIELD', MIXED);
    this.#writes.set(name.id, { ...name, item });
  }

  /** Begins a read. `begin` takes its arguments and the writes at once, and throws if an argument is wrong. */
  #read<T>(begin: () => Promise<T>): Promise<T> {
    try {
      this.#checkNotEnded();
      return this.#open.add(begin());
    } catch (error) {
      const mistake = error as TypeError;
      // A function that goes on without this read must not commit.
      if (this.#state !== 'ended') return this.#open.add(this.#enqueue(() => Promise.reject(mistake)));
      return Promise.reject(mistake);
    }
  }

  #enqueue<T>(request: () => Promise<T>): Promise<T> {
    const result = this.#queue.then(request).catch(failUnapplied);
    this.#queue = result;
    return result;
  }

  #getMany(keyspace: string, keys: readonly Key[]): Promise<(Row | undefined)[]> {
    const names = keys.map((key) => nameOf(keyspace, keyOf(key)));
    const writes = names.map(({ id }) => this.#writes.get(id));
    if (writes.some((write) => write?.item.increment)) this.#refuse('INVALID_FIELD', MIXED);
    const joined = (this.#joined ??= this.#joinGets());
    const stored = names.map((name, at) => (writes[at] || this.#deleted.has(name) ? undefined : name));
    for (const name of stored) if (name) joined.names.set(name.id, name);

    const rowOfName = (name?: RowName): Row | undefined => name && copyOf(this.#reads.rows.get(name.id)!.row);
    return joined.done.then(() => writes.map((write, at) => (write ? rowOfWrite(write) : rowOfName(stored[at]))));
  }

  #writesIn(keyspace: string, range: types.KeyRange): Pending[] {
    return [...this.#writes.values()].filter((write) => write.keyspace === keyspace && contains(range, write.key));
  }

  #joinGets(): { names: Map<string, RowName>; done: Promise<void> } {
    const names = new Map<string, RowName>();
    const done = this.#enqueue(async () => {
      await nextTurn();
      this.#joined = undefined;
      await this.#reads.fetch(names.values());
    });
    return { names, done };
  }

  #scan(keyspace: string, options: ScanOptions): Promise<Row[]> {
    check(options, SCAN);
    const { limit, reverse } = options;
    const request = scanOf(options);
    const writes = this.#writesIn(keyspace, request.range!);
    if (writes.some(({ item }) => item.increment)) this.#refuse('INVALID_FIELD', MIXED);
    const pieces = this.#deleted.restOf(keyspace, request.range!);
    // Each deletion can hide one row.
    const wanted = limit && limit + writes.filter(({ item }) => item.delete).length;

    return this.#enqueue(async () => {
      let stored: Row[] = [];
      for (const range of reverse ? pieces.reverse() : pieces) {
        if (stored.length === wanted) break;
        const limit = wanted ? BigInt(wanted - stored.length) : undefined;
        stored = stored.concat(await this.#reads.scan(keyspace, { ...request, range, limit }));
      }

      const written = new Set(writes.map(({ id }) => id));
      const kept = stored.filter(({ key }) => !written.has(nameOf(keyspace, key).id));
      const rows = sorted([...kept, ...writes.flatMap((write) => rowOfWrite(write) ?? [])]);
      return (reverse ? rows.reverse() : rows).slice(0, limit);
    });
  }

  /** Runs the function, and waits for the reads that it has left open. */
  async #execute<T>(body: (t: Transaction) => T | Promise<T>): Promise<T> {
    try {
      await this.#reads.prepare().catch(failUnapplied);
      const result = await body(this);
      await this.#close();
      return result;
    } catch (error) {
      this.#state = this.#reads.isConflict || this.#state === 'closing' ? 'discarded' : 'ended';
      // The rejections of this turn count as handled. That of the whole transaction must not be among them.
      await nextTurn();
      throw error;
    }
  }

  /** Ends the run when no read is open. Fails if a part of the function still writes, as with `forEach(async …)`. */
  async #close(): Promise<void> {
    this.#state = 'closing';
    do {
      const reads = this.#queue;
      await reads;
      // The code that has waited for these reads runs now. It may write, or begin further reads.
      await nextTurn();
      if (this.#isChangedAfterReturn) break;
      if (reads === this.#queue) {
        this.#state = 'ended';
        return;
      }
    } while (timeLeft(this.#plan) > 0);
    throw new TypeError(UNFINISHED);
  }

  async #commit(yields: boolean): Promise<TransactReply | undefined> {
    if (this.#refusal) throw this.#refusal;
    const reads = this.#reads;
    const taken = yields && [...this.#writes.values()].find(({ id }) => reads.rows.get(id)?.isTaken);
    if (taken) reads.experience.noteChangedRow(taken);
    reads.isConflict = Boolean(taken);
    if (reads.isConflict || this.#writes.size + this.#deleted.size + this.#required.length === 0) return undefined;
    const reply = await this.#sendCommit();
    if (reply.changedRows.some((index) => index < this.#required.length)) {
      throw errorOf('REQUIREMENT_FAILED', 'a required row or lock has changed', { outcome: 'not applied' });
    }
    reads.isConflict = !reply.applied;
    return reply;
  }

  /**
   * How likely it is that other transactions write a row, too. The first write of the highest rank leads the commit, because
   * its partition can commit without locking it.
   */
  #rankOf({ id, item }: Pending): number {
    return item.increment ? 2 : Number(this.#reads.rows.has(id));
  }

  async #sendCommit(): Promise<TransactReply> {
    const rows = [...this.#writes.values()].sort((one, other) => this.#rankOf(other) - this.#rankOf(one));
    const writes = [...rows, ...this.#deleted.writes()];
    const [anchor] = writes;

    const transaction = { checks: [...this.#required, ...this.#reads.checks()], ranges: this.#reads.ranges, writes };
    const request = { keyspace: writes[0]?.keyspace, atomic: true, transaction };
    const { batch } = await (anchor
      ? this.#calls.write(this.#plan, (session) => ({ write: { ...request, session } }), anchor)
      : this.#calls.send(this.#plan, { write: request }).catch(failUnapplied));
    this.#calls.dialer.see(batch!.transaction!.version);
    this.#reads.experience.noteChange(transaction, batch!.transaction!);
    return batch!.transaction!;
  }
}
