import { ATTEMPT_FIRST_MS, type Calls } from './calls.js';
import { Failure, errorOf } from './errors.js';
import { LeaseReply, LeaseRequest } from './generated/meridian/v1/kv.js';
import { CALL, type CallOptions, TIME, check, checkValue, millisOf } from './options.js';
import { controllerOf, sleep } from './signals.js';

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
  static async grant(calls: Calls, ttlMs: number, options: CallOptions): Promise<Lease> {
    check(options, CALL);
    checkValue('ttlMs', ttlMs, TIME);
    const lease = new Lease(calls, ttlMs);
    try {
      lease.#id = (await lease.#call({ ttlMs: millisOf(ttlMs) }, options)).id;
    } catch (error) {
      lease.#life.abort();
      throw error;
    }
    void lease.#renew();
    return lease;
  }

  /** The id of the lease, as {@link Row.lease} has it. */
  get id(): bigint {
    return this.#id;
  }

  /** Whether the lease is sure to last at this moment. */
  get valid(): boolean {
    return !this.signal.aborted && performance.now() < this.#until;
  }

  /** Aborts when the lease has ended or could not be renewed in time. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  /** Ends the lease now, and removes its rows. If that fails, the lease ends after its TTL. */
  async revoke(options: CallOptions = {}): Promise<void> {
    check(options, CALL);
    this.#end('the lease was revoked');
    await this.#call({ id: this.#id, revoke: true }, options);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.revoke();
  }

  #end(why: string): void {
    this.#life.abort(errorOf('LEASE_ENDED', why));
  }

  /** Grants, renews or revokes the lease. Its attempts are short, so that another node can renew it in time. */
  #call(request: Partial<LeaseRequest>, options: CallOptions): Promise<LeaseReply> {
    const attemptMs = Math.min(ATTEMPT_FIRST_MS, Math.max(this.#ttlMs, 1000) / 4);
    return this.#calls.retry({ ...this.#calls.plan(options), attemptMs }, async (link, limitMs) => {
      const until = performance.now() + this.#ttlMs;
      const reply = await link.unary('Kv/Lease', LeaseRequest, LeaseReply, request, limitMs, options.signal);
      if (!(reply instanceof Failure) && reply.ttlMs > 0) this.#until = until;
      return reply;
    });
  }

  async #renew(): Promise<void> {
    const left = (): number => this.#until - performance.now();
    try {
      while (await sleep(left() - (this.#ttlMs * 2) / 3, this.signal)) {
        const { ttlMs } = await this.#call({ id: this.#id }, { timeoutMs: left(), signal: this.signal });
        if (ttlMs === 0n) this.#end('the lease has ended');
      }
    } catch (error) {
      this.#end(`the lease could not be renewed in time: ${(error as Error).message}`);
    }
  }
}
