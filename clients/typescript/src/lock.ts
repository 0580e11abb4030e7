import { hostname } from 'node:os';
import type { Calls, Plan } from './calls.js';
import { MeridianError, cancelled, errorOf } from './errors.js';
import type { Trace } from './hooks.js';
import type { Keyspace } from './keyspace.js';
import { Lease } from './lease.js';
import { log } from './log.js';
import { CALL, type CallOptions, type Key, TIME, check, checkValue, keyOf } from './options.js';
import { PAUSE_MAX_MS } from './pauses.js';
import { Reading, randomOwner } from './reads.js';
import { controllerOf, sleep } from './signals.js';
import { itemOf, sendWrite } from './writes.js';

/** The holder reads its row this often, because somebody may have deleted or overwritten it. */
const CHECK_MS = 1000;
/** A waiter that is in no queue asks this often. */
const POLL_MS = 200;
/** The least timeout of a waiter's request. The node holds a get for a fifth of it, and at most 2 s. */
const REQUEST_MS = 10_000;
/** A wait goes on after these errors, and after those that are retryable. */
const KINDS_THAT_PASS = ['CLUSTER_MISMATCH', 'LEASE_ENDED', 'SESSION_EXPIRED'];

/** How a lock is taken. Signal and timeout limit the wait for it. */
export interface LockOptions extends CallOptions {
  /** If this program dies, the lock is free after this time. */
  ttlMs: number;
}

/**
 * A row that only one program holds at a time, in any language. A holder that was paused may have lost it without
 * knowing. So make changes in a transaction with {@link Transaction.require}, or use `version` as a fencing token.
 */
export class Lock implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #lease: Lease;
  readonly #life: AbortController;

  private constructor(
    calls: Calls,
    readonly keyspace: Keyspace,
    readonly key: Buffer,
    /** The version of the lock's row. Each later holder has a higher one, so it is a fencing token. */
    readonly version: bigint,
    lease: Lease,
  ) {
    this.#calls = calls;
    this.#lease = lease;
    this.#life = controllerOf(lease.signal);
    void this.#check();
  }

  /** @internal */
  static async take(calls: Calls, keyspace: Keyspace, key: Key, options: LockOptions): Promise<Lock> {
    checkOptions(options);
    const bytes = keyOf(key);
    return calls.run('lock', keyspace.name, options, async ({ trace }) => {
      const { version, lease } = await new Waiter(calls, keyspace.name, bytes, options, trace).wait();
      return new Lock(calls, keyspace, bytes, version, lease);
    });
  }

  /** @internal */
  static async tryTake(calls: Calls, keyspace: Keyspace, key: Key, options: LockOptions): Promise<Lock | undefined> {
    checkOptions(options);
    const bytes = keyOf(key);
    return calls.run('tryLock', keyspace.name, options, async (plan) => {
      const lease = await Lease.grant(calls, options.ttlMs, plan);
      const claimed = claim(calls, plan, keyspace.name, bytes, lease);
      const version = await calls.orCleanUp(claimed, (others) => lease.discard(others));
      // If the answer has outlasted the lease, another program may have the row.
      if (version !== undefined && lease.valid) return new Lock(calls, keyspace, bytes, version, lease);
      await endQuietly(lease, plan);
      return undefined;
    });
  }

  /** Whether the lock is held. A deleted row is noticed after about a second. */
  get held(): boolean {
    return !this.signal.aborted && this.#lease.valid;
  }

  /** Aborts when the lock is lost or released. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  /**
   * Releases the lock. If that fails, the client tries on in the background, and the lock is free after its TTL at the
   * latest. A lock that was lost is no error.
   */
  async unlock(): Promise<void> {
    await this.release();
  }

  /**
   * As `unlock`, and returns whether the lock was held until its release. If it was not, another program may have had it
   * meanwhile.
   */
  async release(options: CallOptions = {}): Promise<boolean> {
    check(options, CALL);
    const wasHeld = this.held;
    this.#life.abort(errorOf('CANCELLED', 'the lock was released'));
    const { name } = this.keyspace;
    const item = itemOf({ delete: this.key, ifVersion: this.version });
    return this.#calls.run('unlock', name, options, async (plan) => {
      // The revocation removes the row, too. It comes second, so that the deletion tells whether the row was there.
      const deleted = sendWrite(this.#calls, plan, name, item);
      const { applied } = await this.#calls.orCleanUp(deleted, (calls) => this.#lease.discard(calls));
      await endQuietly(this.#lease, plan);
      return wasHeld && applied;
    });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.unlock();
  }

  async #check(): Promise<void> {
    const { signal, version } = this;
    const reading = new Reading(this.#calls, this.keyspace.name, {});
    while (await sleep(CHECK_MS, signal)) {
      // While the row cannot be read, only the lease tells whether the lock is held.
      const reply = await reading.get(this.#calls.plan({ signal }), this.key).catch(() => undefined);
      if (!reply || reply.row?.version === version || signal.aborted) continue;
      log('warn', `a lock in the keyspace ${this.keyspace.name} is lost: its row was deleted or overwritten`);
      this.#life.abort(errorOf('REQUIREMENT_FAILED', 'the lock was lost: its row was deleted or overwritten'));
    }
  }
}

function checkOptions(options: LockOptions): void {
  checkValue('ttlMs', options?.ttlMs, TIME);
  check(options, { ...CALL, ttlMs: TIME });
}

/** The value of a lock's row. The lease tells this holder from all others, also if the answer to its write is lost. */
const valueOf = (lease: Lease): string => `${hostname()}:${process.pid} ${lease.id.toString(16).padStart(16, '0')}`;

/** Writes the row of a lock if there is none. Returns its version. */
async function claim(calls: Calls, plan: Plan, keyspace: string, key: Buffer, lease: Lease) {
  const item = itemOf({ put: key, value: valueOf(lease), ifAbsent: true, lease });
  const { applied, version } = await sendWrite(calls, plan, keyspace, item);
  return applied ? version : undefined;
}

/** Ends a lease that is not needed. This removes the row if a write with an unknown outcome has made it. */
const endQuietly = (lease: Lease, plan: Plan): Promise<void> => lease.end(plan).catch(() => {});

/** One wait for a lock. The leader of the row keeps a queue, which decides only who tries next. */
class Waiter {
  readonly #reading: Reading;
  readonly #late: AbortSignal | undefined;
  /** The time of `#late`, whose timer fires too late if the event loop was blocked. */
  readonly #deadline: number;
  readonly #life: AbortController;
  #lease: Lease | undefined;

  constructor(
    private readonly calls: Calls,
    private readonly keyspace: string,
    private readonly key: Buffer,
    private readonly options: LockOptions,
    private readonly trace: Trace | undefined,
  ) {
    const { timeoutMs, signal } = options;
    this.#reading = new Reading(calls, keyspace, {});
    this.#reading.options.lockWaiter = randomOwner();
    this.#deadline = performance.now() + (timeoutMs ?? Infinity);
    if (timeoutMs !== undefined) this.#late = AbortSignal.timeout(Math.min(Math.ceil(timeoutMs), 2 ** 31 - 1));
    this.#life = controllerOf(signal, this.#late, calls.life.signal);
  }

  wait(): Promise<{ version: bigint; lease: Lease }> {
    return this.calls.orCleanUp(this.#askUntilHeld(), (calls) => this.#giveUp(calls));
  }

  async #askUntilHeld(): Promise<{ version: bigint; lease: Lease }> {
    const { signal } = this.options;
    try {
      while (!this.#life.signal.aborted) {
        const version = await this.#ask().catch((error: unknown) => this.#endure(error));
        if (version !== undefined && this.#lease?.valid) return { version, lease: this.#lease };
      }
      if (signal?.aborted || this.calls.life.signal.aborted) throw new MeridianError(cancelled(signal));
      throw errorOf('DEADLINE_EXCEEDED', 'the lock was not free in time');
    } finally {
      this.#life.abort();
    }
  }

  /** Asks the queue once, and writes the row if it is this waiter's turn. Returns the version if the lock is held. */
  async #ask(): Promise<bigint | undefined> {
    if (!this.#lease?.valid) this.#dropLease();
    this.#lease ??= await Lease.grant(this.calls, this.options.ttlMs, this.#plan());
    const lease = this.#lease;
    const { row, read } = await this.#reading.get(this.#plan(), this.key);
    if (read?.waitsSince) this.#reading.options.waitsSince = read.waitsSince;
    if (row?.value.toString() === valueOf(lease)) return row.version;
    if (!row && !read?.isReserved) return this.#claim(lease);
    if (!read?.waitsSince) await sleep(POLL_MS, this.#life.signal);
    return undefined;
  }

  #claim(lease: Lease): Promise<bigint | undefined> {
    const plan = this.#plan();
    plan.deadline = Math.min(plan.deadline, this.#deadline);
    return claim(this.calls, plan, this.keyspace, this.key, lease);
  }

  /** Pauses after an error that can pass, and throws any other. */
  async #endure(error: unknown): Promise<undefined> {
    if (this.#life.signal.aborted) return;
    if (!(error instanceof MeridianError) || !(error.retryable || KINDS_THAT_PASS.includes(error.kind))) throw error;
    if (error.kind === 'LEASE_ENDED') this.#dropLease();
    await sleep(Math.max(error.retryAfterMs, PAUSE_MAX_MS), this.#life.signal);
  }

  #plan(): Plan {
    const timeoutMs = Math.max(REQUEST_MS, this.calls.settings.timeoutMs);
    return this.calls.plan({ timeoutMs, signal: this.#life.signal }, this.trace);
  }

  #dropLease(): void {
    const lease = this.#lease;
    if (lease) this.calls.cleanUp((calls) => lease.discard(calls));
    this.#lease = undefined;
  }

  /** Leaves the queue, and revokes the lease. */
  #giveUp(calls: Calls): Promise<unknown> {
    const leaving = new Reading(calls, this.keyspace, {});
    Object.assign(leaving.options, this.#reading.options, { release: true });
    return Promise.allSettled([this.#lease?.discard(calls), leaving.get(calls.plan({}), this.key)]);
  }
}
