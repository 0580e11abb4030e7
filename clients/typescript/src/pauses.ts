import type { Failure } from './errors.js';

const PAUSE_STEP_MS = 10;
/** The longest pause between two attempts, unless the node asks for more. */
export const PAUSE_MAX_MS = 250;
/** Nodes usually replace a crashed leader within this time. */
const FAILOVER_MS = 500;
/** The pause that a node asks for if it knows no better one. */
const USUAL_RETRY_AFTER_MS = 50;
/** The errors that a failover causes. */
const KINDS_OF_FAILOVER = new Set(
  'UNREACHABLE STOPPING NOT_LEADER LEADER_UNKNOWN WRONG_PARTITION OUTCOME_UNKNOWN'.split(' '),
);

/** The pauses between the attempts of one request. They stay short during a failover, and grow afterwards. */
export class Pauses {
  #firstFailureAt: number | undefined;
  #steps = 0;

  /** Returns the milliseconds to wait after a failure. */
  after({ kind, retryAfterMs = 0 }: Failure): number {
    const now = performance.now();
    const isFirst = this.#firstFailureAt === undefined;
    this.#firstFailureAt ??= now;
    const jitter = 1 + Math.random() / 2;
    const isFailover = KINDS_OF_FAILOVER.has(kind) && retryAfterMs <= USUAL_RETRY_AFTER_MS;
    if (isFailover && now - this.#firstFailureAt < FAILOVER_MS) return isFirst ? 0 : PAUSE_STEP_MS * jitter;
    this.#steps++;
    return Math.max(retryAfterMs, Math.min(this.#steps * PAUSE_STEP_MS, PAUSE_MAX_MS)) * jitter;
  }
}
