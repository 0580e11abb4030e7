import type { Calls } from '../calls.js';
import { HoldAction, type ScanRequest } from '../generated/meridian/v1/kv.js';

/** Partitions keep the rows of a moment for five times as long. */
const RENEW_EVERY_MS = 60_000;

/**
 * Makes partitions keep the rows of one moment, while several answers are read at it.
 *
 * A program can forget a generator without closing it. So the timer has only a weak reference, and the hold then expires.
 */
export class Hold {
  readonly #timer: NodeJS.Timeout;

  /** `scan` has the iterator and the moment. Renewals use the token that it has then. */
  constructor(
    private readonly calls: Calls,
    readonly scan: ScanRequest,
  ) {
    this.#timer = Hold.#renewWhileUsed(new WeakRef(this), calls.life.signal);
  }

  static #renewWhileUsed(used: WeakRef<Hold>, life: AbortSignal): NodeJS.Timeout {
    const timer = setInterval(() => {
      const hold = used.deref();
      if (hold && !life.aborted) void hold.#send(hold.calls, HoldAction.HOLD_ACTION_RENEW);
      else clearInterval(timer);
    }, RENEW_EVERY_MS);
    return timer.unref();
  }

  /** Stops the renewals. The last page of a scan releases its hold by itself. */
  end(releases: boolean): void {
    clearInterval(this.#timer);
    if (releases) this.calls.cleanUp((calls) => this.#send(calls, HoldAction.HOLD_ACTION_RELEASE));
  }

  /** Ignores errors: a hold expires by itself, and a page that lacks it fails. */
  #send(calls: Calls, hold: HoldAction): Promise<unknown> {
    return calls.send(calls.plan({}), { scan: { ...this.scan, hold } }).catch(() => undefined);
  }
}
