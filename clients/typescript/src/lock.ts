import { hostname } from 'node:os';
import { type Calls, PAUSE_MAX_MS } from './calls.js';
import { MeridianError, cancelled, errorOf } from './errors.js';
import type { Keyspace } from './keyspace.js';
import { Lease } from './lease.js';
import { CALL, type CallOptions, type Key, TIME, check, keyOf } from './options.js';
import { controllerOf, sleep } from './signals.js';
import type { Watch } from './watch.js';

/** The holder reads its row this often, because somebody may have deleted or overwritten it. */
const CHECK_MS = 1000;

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
  readonly #lease: Lease;
  readonly #life: AbortController;

  private constructor(
    readonly keyspace: Keyspace,
    readonly key: Buffer,
    /** The version of the lock's row. Each later holder has a higher one, so it is a fencing token. */
    readonly version: bigint,
    lease: Lease,
  ) {
    this.#lease = lease;
    this.#life = controllerOf(lease.signal);
    void this.#check();
  }

  /** @internal */
  static async take(calls: Calls, keyspace: Keyspace, key: Key, options: LockOptions): Promise<Lock> {
    check(options, { ...CALL, ttlMs: TIME });
    const [{ ttlMs, timeoutMs, signal }, bytes] = [options, keyOf(key)];
    const late = timeoutMs === undefined ? undefined : AbortSignal.timeout(Math.min(Math.ceil(timeoutMs), 2 ** 31 - 1));
    const lease = await Lease.grant(calls, ttlMs, { timeoutMs, signal });
    const wait = controllerOf(signal, late, lease.signal);
    try {
      return new Lock(keyspace, bytes, await write(keyspace, bytes, lease, wait.signal), lease);
    } catch (error) {
      const isInterrupted = wait.signal.aborted;
      // This removes the row if a write with an unknown outcome has made it.
      lease.revoke().catch(() => {});
      if (signal?.aborted || calls.life.signal.aborted) throw new MeridianError(cancelled(signal));
      if (late?.aborted) throw errorOf('DEADLINE_EXCEEDED', 'the lock was not free in time');
      throw isInterrupted ? wait.signal.reason : error;
    } finally {
      wait.abort();
    }
  }

  /** Whether the lock is held. A deleted row is noticed after about a second. */
  get held(): boolean {
    return !this.signal.aborted && this.#lease.valid;
  }

  /** Aborts when the lock is lost or released. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  /** Releases the lock. If that fails, it is free after its TTL. */
  async unlock(): Promise<void> {
    this.#life.abort(errorOf('CANCELLED', 'the lock was released'));
    await Promise.all([this.keyspace.delete(this.key, { ifVersion: this.version }), this.#lease.revoke()]);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.unlock();
  }

  async #check(): Promise<void> {
    const { signal, version } = this;
    while (await sleep(CHECK_MS, signal)) {
      // While the row cannot be read, only the lease tells whether the lock is held.
      const row = await this.keyspace.get(this.key, { signal }).catch(() => ({ version }));
      if (row?.version === version) continue;
      this.#life.abort(errorOf('REQUIREMENT_FAILED', 'the lock was lost: its row was deleted or overwritten'));
    }
  }
}

/** Writes the row of a lock as soon as there is none. Returns its version. */
async function write(keyspace: Keyspace, key: Buffer, lease: Lease, signal: AbortSignal): Promise<bigint> {
  // The number tells this attempt from all others, also if the answer to its write is lost.
  const value = `${hostname()}:${process.pid} ${lease.id.toString(16).padStart(16, '0')}`;
  for (let watch: Watch | undefined; ;) {
    try {
      const written = await keyspace.put(key, value, { ifAbsent: true, lease, returnPrevious: true, signal });
      if (written.applied || written.previous?.text() === value) return written.version;
      // The row may go before the watch begins, so the put comes again first.
      if (watch) await watch.next();
      else watch = await keyspace.watch({ key, keysOnly: true, signal });
    } catch (error) {
      if (!(error instanceof MeridianError)) throw error;
      if (!error.retryable && !['HISTORY_COMPACTED', 'CLUSTER_MISMATCH'].includes(error.kind)) throw error;
      watch?.close();
      watch = undefined;
      await sleep(PAUSE_MAX_MS, signal);
    }
  }
}
