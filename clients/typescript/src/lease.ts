import type { Calls, Plan } from './calls.js';
import { LEASE } from './connection/methods.js';
import { uptimeMs } from './connection/uptime.js';
import { Failure, type MeridianError, errorOf } from './errors.js';
import type { LeaseReply, LeaseRequest } from './generated/meridian/v1/kv.js';
import { log } from './log.js';
import { CALL, type CallOptions, check, millisOf } from './options.js';
import { PAUSE_MAX_MS } from './pauses.js';
import { controllerOf, sleep } from './signals.js';

/** The first attempt of a renewal gets this time and three round trips, so that a second one can still be in time. */
const RENEWAL_MS = 1000;
/** Timers stand still while the machine is suspended, so a lease reads its clock this often. */
const CHECK_EVERY_MS = 1000;

/**
 * Lasts while this program renews it, which the client does in the background. When it ends, the rows that were written
 * with it are removed.
 */
export class Lease implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #ttlMs: number;
  readonly #life: AbortController;
  #id = 0n;
  /** The lease is sure to last until then. */
  #until = 0;

  private constructor(calls: Calls, ttlMs: number) {
    this.#calls = calls;
    this.#ttlMs = ttlMs;
    this.#life = controllerOf(calls.life.signal);
  }

  /** @internal */
  static async grant(calls: Calls, ttlMs: number, plan: Plan): Promise<Lease> {
    const lease = new Lease(calls, ttlMs);
    try {
      lease.#id = (await lease.#call({ ttlMs: millisOf(ttlMs) }, plan)).id;
    } catch (error) {
      lease.#life.abort();
      throw error;
    }
    void lease.#keepAlive();
    return lease;
  }

  /** The id of the lease, as {@link Row.lease} has it. */
  get id(): bigint {
    return this.#id;
  }

  /** @internal */
  get clusterId(): string | undefined {
    return this.#calls.dialer.identity.id;
  }

  /** Whether the lease is sure to last at this moment. */
  get valid(): boolean {
    return !this.signal.aborted && this.#left() > 0;
  }

  /** Aborts when the lease has ended or could not be renewed in time. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  /**
   * Ends the lease now, and removes its rows. If that fails or is aborted, the client tries on in the background, and the
   * lease ends after its TTL at the latest.
   */
  async revoke(options: CallOptions = {}): Promise<void> {
    check(options, CALL);
    await this.#calls.run('revoke', '', options, (plan) => this.end(plan));
  }

  /** @internal Revokes the lease as a part of another call. */
  async end(plan: Plan): Promise<void> {
    await this.#calls.orCleanUp(this.discard(this.#calls, plan), (calls) => this.discard(calls));
  }

  /** @internal Revokes the lease, also after its own client was closed. */
  discard(calls: Calls, plan = calls.plan({})): Promise<LeaseReply> {
    this.#life.abort(errorOf('LEASE_ENDED', 'the lease was revoked'));
    return calls.unary(plan, LEASE, { id: this.#id, revoke: true });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.revoke();
  }

  #left(): number {
    return this.#until - uptimeMs();
  }

  #lose(why: string): void {
    if (this.signal.aborted) return;
    log('warn', `lease ${this.#id.toString(16)} is lost: ${why}`);
    this.#life.abort(errorOf('LEASE_ENDED', why));
  }

  /** Grants or renews the lease. The limit of an attempt begins at `firstMs`, and doubles after a timeout. */
  #call(request: Partial<LeaseRequest>, plan: Plan, firstMs = Infinity): Promise<LeaseReply> {
    let factor = 1;
    return this.#calls.retry(plan, async (link, limitMs) => {
      const until = uptimeMs() + this.#ttlMs;
      const attemptMs = Math.min(limitMs, factor * (firstMs + 3 * link.health.roundTripMs));
      const reply = await link.unary(LEASE, request, attemptMs, plan);
      if (!(reply instanceof Failure) && reply.ttlMs > 0) this.#until = until;
      if (reply instanceof Failure && reply.kind === 'DEADLINE_EXCEEDED') factor *= 2;
      return reply;
    });
  }

  async #keepAlive(): Promise<void> {
    const dueInMs = (): number => this.#left() - (this.#ttlMs * 2) / 3;
    while (await sleep(Math.min(dueInMs(), CHECK_EVERY_MS), this.signal)) {
      if (dueInMs() <= 0) await this.#renew();
    }
  }

  /** Tries until the time of the lease is over. Even a refusal can pass: the token may be replaced in a moment. */
  async #renew(): Promise<void> {
    let cause = 'the process was paused or blocked';
    while (this.valid) {
      try {
        const plan = this.#calls.plan({ timeoutMs: this.#left(), signal: this.signal });
        const { ttlMs } = await this.#call({ id: this.#id }, plan, RENEWAL_MS);
        if (ttlMs === 0n) this.#lose('the lease has ended');
        return;
      } catch (error) {
        const { message, retryAfterMs } = error as MeridianError;
        cause = message;
        await sleep(Math.min(Math.max(retryAfterMs, PAUSE_MAX_MS), this.#left()), this.signal);
      }
    }
    this.#lose(`the lease could not be renewed in time: ${cause}`);
  }
}
