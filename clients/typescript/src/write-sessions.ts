import type { Plan } from './calls.js';
import type { MeridianError } from './errors.js';
import type { OpenSessionReply, WriteSession } from './generated/meridian/v1/kv.js';

/**
 * A partition remembers the answers to this many numbers of a session. If more writes pass a slow one, they get a new
 * session, so that the slow one can still be retried.
 */
const NUMBERS_MAX = 4096;
/**
 * A partition forgets a session after an idle hour. A deletion of a range that meets such a partition halfway
 * cannot be retried, so a session is used for less time.
 */
const AGE_MAX_MS = 30 * 60_000;

/** The current session of some writes. */
export class SessionSlot {
  numbers: Numbers | undefined;
  /** The request for the next session, while it is under way. */
  opening: { plan: Plan; done: Promise<MeridianError | undefined> } | undefined;
}

/** Gives writes their numbers in one session. */
export class Numbers {
  /** A partition has refused the session. */
  isRefused = false;
  /** The writes below this number have ended. */
  #lowest = 1;
  #next = 1;
  readonly #began = performance.now();
  readonly #over = new Set<number>();

  constructor(private readonly session: OpenSessionReply) {}

  get isUsable(): boolean {
    return !this.isRefused && this.#next - this.#lowest < NUMBERS_MAX && performance.now() - this.#began < AGE_MAX_MS;
  }

  next(): WriteSession {
    const { clientId, opened } = this.session;
    return { clientId, opened, sequence: BigInt(this.#next++), acknowledgedBelow: BigInt(this.#lowest) };
  }

  /** Notes that the write will not be sent again. */
  finish({ sequence }: WriteSession): void {
    this.#over.add(Number(sequence));
    while (this.#over.delete(this.#lowest)) this.#lowest++;
  }
}
