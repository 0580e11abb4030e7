import { type Calls, type Plan, timeLeft } from '../calls.js';
import { SNAPSHOT } from '../connection/methods.js';
import type { RangePlace } from '../connection/table.js';
import { MeridianError, conflict, tooManyWaiters } from '../errors.js';
import {
  type GetReply,
  type RangeCheck,
  RowCheck,
  type ScanRequest,
  type TransactReply,
} from '../generated/meridian/v1/kv.js';
import type * as types from '../generated/meridian/v1/types.js';
import { Reading, type Row, randomOwner } from '../reads.js';
import { Scanner } from '../scan/scanner.js';
import { partitionTimeOf } from '../session.js';
import { sleep } from '../signals.js';
import { Moment } from './moment.js';

/** Most rows that a run reserves. Each takes a round trip, while the earlier ones are held. */
const RESERVED_MAX = 8;
/** A transaction stops asking for its turn when only this part of its time is left. The rest is for its run and its commit. */
const RUN_PART = 4;
/** Shortest time between two gets for one turn. A full queue answers at once. */
const TURN_ASK_INTERVAL_MS = 100;
/** A run pins a snapshot when it has sent more checks than this, and four for each row and range. */
const CHECKS_FREE = 1000;
const CHECKS_PER_READ = 4;
/** A transaction that does not write pins a snapshot after this many runs have lost in a check. */
const LOSSES_BEFORE_PIN = 2;
const SNAPSHOT_MAX_MS = 2000;
const KEY_SHOWN_MAX = 200;

/** A row of a keyspace. `id` is the same for the same row. */
export interface RowName {
  id: string;
  keyspace: string;
  key: Buffer;
}

/** A row that was read. */
export interface Read extends RowName {
  row: types.Row | undefined;
  /** The partition time of the read. */
  time: bigint;
  /** Another transaction had its turn there. */
  isTaken: boolean;
}

/** What a transaction remembers from one run to the next. */
export class Experience {
  readonly keyspaces = new Set<string>();
  /** The rows that the last run has read and wanted to change. */
  hot: RowName[] = [];
  /** The owner of all its reservations. The leaders give a longer turn to an owner that comes back. */
  owner: bigint | undefined;
  lostChecks = 0;
  hasWritten = false;
  /** No snapshot is tried until this many runs have lost in a check. */
  retryPinAt = 0;
  /** The last row or range that has changed, for people. */
  changed: string | undefined;
  /** It asks for no turn again after this time. */
  readonly waitUntil: number;

  constructor(plan: Plan) {
    this.waitUntil = plan.deadline - timeLeft(plan) / RUN_PART;
  }

  noteChangedRow(row: { keyspace: string; key: Buffer }): void {
    this.changed = describeRow(row);
  }

  /** Remembers the first check that has failed. */
  noteChange({ checks, ranges }: { checks: RowCheck[]; ranges: RangeCheck[] }, reply: TransactReply): void {
    const row = checks[reply.changedRows[0] ?? checks.length];
    const range = ranges[reply.changedRanges[0] ?? ranges.length];
    if (row) this.noteChangedRow(row);
    else if (range) this.changed = `a range of ${range.keyspace}`;
  }
}

function describeRow({ keyspace, key }: { keyspace: string; key: Buffer }): string {
  return `the row ${JSON.stringify(key.toString('utf8', 0, KEY_SHOWN_MAX))} of ${keyspace}`;
}

export function nameOf(keyspace: string, key: Buffer): RowName {
  return { id: `${keyspace}\0${key.toString('latin1')}`, keyspace, key };
}

export const checkOf = (keyspace: string, key: Buffer, version: bigint | undefined): RowCheck =>
  RowCheck.create({ keyspace, key, condition: version ? { version } : { absent: true } });

const placeOf = ({ keyspace, part }: RangeCheck): RangePlace => ({
  keyspace,
  range: part?.range ?? { lower: undefined, upper: undefined },
  edge: 'lower',
});

/**
 * What one run has read. All of it held at one moment: a result is proved by its version, or the nodes verify all results,
 * or the run reads from a snapshot. A snapshot makes the nodes keep old rows, so it is the last resort.
 *
 * Only one method may run at a time.
 */
export class ReadSet {
  readonly rows = new Map<string, Read>();
  readonly ranges: RangeCheck[] = [];
  isConflict = false;
  readonly #moment = new Moment();
  #checksSent = 0;
  /** The snapshot from which the run reads. */
  #pin: { at: bigint; keyspaces: Set<string> } | undefined;

  constructor(
    private readonly calls: Calls,
    private readonly plan: Plan,
    readonly experience: Experience,
  ) {}

  /** Uses the experience of earlier runs, so that this one does not lose again. */
  async prepare(): Promise<void> {
    const { hot, lostChecks, hasWritten } = this.experience;
    if (hot.length > 0) await this.#reserve(hot.slice(0, RESERVED_MAX));
    else if (lostChecks >= LOSSES_BEFORE_PIN && !hasWritten) await this.#takeSnapshot();
  }

  /** Reads the rows that it does not have yet, with one request for each keyspace. */
  async fetch(names: Iterable<RowName>): Promise<void> {
    const missing = new Map<string, RowName[]>();
    for (const name of names) {
      if (this.rows.has(name.id)) continue;
      if (!missing.has(name.keyspace)) missing.set(name.keyspace, []);
      missing.get(name.keyspace)!.push(name);
    }
    await this.#enter([...missing.keys()]);
    const proofs = await Promise.all([...missing].map(([keyspace, some]) => this.#fetchFrom(keyspace, some)));
    if (!proofs.includes(false)) return;
    const fetched = [...missing.values()].flat();
    await this.#prove(fetched.length === 1 ? fetched[0] : undefined);
  }

  async scan(keyspace: string, request: ScanRequest): Promise<Row[]> {
    await this.#enter([keyspace]);
    const scanner = new Scanner(this.#reading(keyspace), request);
    const rows: Row[] = [];
    let isProved = true;
    request.withChecks = true;
    do {
      const page = await scanner.next(this.plan).catch(this.#rethrow);
      for (const row of page.rows) rows.push(row);
      for (const check of page.checks) this.ranges.push({ ...check, readAt: this.#pin?.at ?? check.readAt });
      for (const read of page.reads) if (!this.#pin && !this.#moment.add(read)) isProved = false;
    } while (scanner.hasMore);
    if (!isProved) await this.#prove();
    return rows;
  }

  /** The checks of the rows, for a commit. */
  checks(): RowCheck[] {
    return [...this.rows.values()].map(({ keyspace, key, row }) => checkOf(keyspace, key, row?.version));
  }

  #reading(keyspace: string): Reading {
    // The transaction verifies its reads by itself.
    return new Reading(this.calls, keyspace, { at: this.#pin?.at, separateMoments: true });
  }

  #lose(): never {
    this.isConflict = true;
    throw conflict(this.experience.changed);
  }

  /** Returns whether all results are proved. */
  async #fetchFrom(keyspace: string, names: RowName[]): Promise<boolean> {
    const reading = this.#reading(keyspace);
    const keys = names.map(({ key }) => key);
    // Only the answer to a single get says whether the row is reserved.
    const replies =
      keys.length === 1
        ? [await reading.get(this.plan, keys[0]!).catch(this.#rethrow)]
        : await reading.getMany(this.plan, keys).catch(this.#rethrow);
    const proofs = replies.map((reply, index) => this.#add(names[index]!, reply, reply.read?.isReserved === true));
    return !proofs.includes(false);
  }

  #add(name: RowName, { row, read }: GetReply, isTaken: boolean): boolean {
    const time = this.#pin?.at ?? (read && partitionTimeOf(read)) ?? 0n;
    this.rows.set(name.id, { ...name, row, time, isTaken });
    return this.#pin !== undefined || this.#moment.add(read, row?.version);
  }

  /** Throws the error of a read. A snapshot that is gone is a conflict. */
  readonly #rethrow = (error: unknown): never => {
    if (!this.#pin || !(error instanceof MeridianError) || error.kind !== 'HISTORY_COMPACTED') throw error;
    return this.#lose();
  };

  /** Notes the keyspaces of the next read. A snapshot that lacks one is replaced. */
  async #enter(keyspaces: string[]): Promise<void> {
    for (const keyspace of keyspaces) this.experience.keyspaces.add(keyspace);
    const pin = this.#pin;
    if (!pin || keyspaces.every((keyspace) => pin.keyspaces.has(keyspace))) return;
    if (await this.#takeSnapshot()) await this.#verify();
  }

  /** Makes sure that all results hold at one moment, after one could not be proved by its version. */
  async #prove(lastGet?: RowName): Promise<void> {
    const count = this.rows.size + this.ranges.length;
    // Results that are unchanged after the snapshot was taken are also those of the snapshot.
    if (this.#checksSent > CHECKS_FREE + CHECKS_PER_READ * count) await this.#takeSnapshot();
    if (count > 1) await this.#verify(lastGet);
    this.#moment.confirm();
  }

  /**
   * Leaves out the last read if that was a single get, which often saves a partition. The other reads held before it. If
   * they still hold, they held at its moment, too. That is not true of an absent row, which may have existed in between.
   */
  #rowsToVerify(lastGet: RowName | undefined): Read[] {
    const all = [...this.rows.values()];
    if (!lastGet || this.#pin) return all;
    const others = all.filter(({ id }) => id !== lastGet.id);
    return others.every(({ row }) => row) && this.ranges.every(({ readAt }) => readAt) ? others : all;
  }

  async #verify(lastGet?: RowName): Promise<void> {
    // A row that was added and removed again is absent now, but the snapshot may have it. `readAt` excludes that.
    const checks = this.#rowsToVerify(lastGet).map(({ keyspace, key, row, time }) => ({
      ...checkOf(keyspace, key, row?.version),
      readAt: this.#pin && !row ? time : 0n,
    }));
    const transaction = { checks, ranges: this.ranges };
    const count = checks.length + this.ranges.length;
    if (count === 0) return;
    this.#checksSent += count;
    const route = this.calls.routes?.choose(checks[0] ?? placeOf(this.ranges[0]!), 'leader');
    const { batch } = await this.calls.send(this.plan, { write: { atomic: true, transaction } }, route);
    if (batch!.transaction!.applied) return;
    this.experience.lostChecks++;
    this.experience.noteChange(transaction, batch!.transaction!);
    this.#lose();
  }

  /** Pins a snapshot, and returns whether it has got one. */
  async #takeSnapshot(): Promise<boolean> {
    const { calls, plan, experience } = this;
    this.#pin = undefined;
    if (experience.lostChecks < experience.retryPinAt) return false;
    const keyspaces = [...experience.keyspaces];
    const deadline = performance.now() + Math.min(timeLeft(plan) / 4, SNAPSHOT_MAX_MS);
    const reply = await calls.unary({ ...plan, deadline }, SNAPSHOT, { keyspaces }).catch(() => undefined);
    if (reply) this.#pin = { at: reply.at, keyspaces: new Set(keyspaces) };
    // The cause may last, such as a missing permission. So the run goes on with checks, and tries get rarer.
    else experience.retryPinAt = Math.max(1, 2 * experience.lostChecks);
    return reply !== undefined;
  }

  /**
   * Reads the rows that the last run wanted to change, each when it is the turn of this run. The leaders keep the
   * queues. A turn ends with the write, or when its time is over.
   *
   * Fails if a turn does not come in time. A commit out of turn would make the owner of the row lose, and the deadline
   * could leave its own outcome unknown.
   */
  async #reserve(hot: RowName[]): Promise<void> {
    for (const name of hot) {
      // The function gets an error when it reads the row itself.
      const reply = await this.#waitForTurn(name).catch(() => undefined);
      if (!reply) break;
      if (reply.read?.isReserved) throw tooManyWaiters(describeRow(name));
      this.#add(name, reply, false);
    }
    await this.#prove();
  }

  /** Reads a row until it is no longer reserved for another owner, or the time to wait is over. */
  async #waitForTurn(name: RowName): Promise<GetReply> {
    const reading = this.#reading(name.keyspace);
    reading.options.reserveFor = this.experience.owner ??= randomOwner();
    for (;;) {
      const earliestNext = performance.now() + TURN_ASK_INTERVAL_MS;
      const reply = await reading.get(this.plan, name.key);
      const now = performance.now();
      if (!reply.read?.isReserved || Math.max(now, earliestNext) >= this.experience.waitUntil) return reply;
      // The next get fails if the call is aborted meanwhile.
      if (earliestNext > now) await sleep(earliestNext - now, this.plan.signal);
    }
  }
}
