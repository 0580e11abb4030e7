import type { Plan } from './calls.js';
import type { Place } from './connection/table.js';
import type { MeridianError } from './errors.js';
import { DeleteRequest, type OpenSessionReply, type Reply, type WriteSession } from './generated/meridian/v1/kv.js';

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
/** About what a partition counts for one answer, besides previous rows. */
const ANSWER_BYTES = 128;
/** An acknowledgement leaves an answer of its own. So a partition gets one only if it remembers more than this. */
const UNACKNOWLEDGED_BYTES_MAX = 2 * ANSWER_BYTES;
/** `close` acknowledges this many sessions of each kind, in this many partitions each. */
const LATEST_SESSIONS_MAX = 8;
const PARTITIONS_MAX = 1024;
/** A version that no row can have. */
const NEVER = { version: 2n ** 64n - 1n };

/** What one partition remembers of a session. `place` is the row of the latest write. */
interface Answers {
  place: Place;
  highestSequence: bigint;
  /** The partition may remember this many bytes, or less. */
  bytes: number;
}

/** The current session of some writes. */
export class SessionSlot {
  numbers: Numbers | undefined;
  /** The latest sessions, the oldest first. */
  latest: Numbers[] = [];
  /** The request for the next session, while it is under way. */
  opening: { plan: Plan; done: Promise<MeridianError | undefined> } | undefined;

  begin(session: OpenSessionReply): void {
    this.numbers = new Numbers(session);
    this.latest = [...this.latest, this.numbers].slice(-LATEST_SESSIONS_MAX);
  }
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
  /** By the id of the partition. */
  readonly #remembered = new Map<bigint, Answers>();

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

  /** Notes that a partition remembers this reply. */
  note({ sequence, acknowledgedBelow }: WriteSession, { keyspace, key }: Place, { write, batch }: Reply): void {
    const writes = write ? [write] : (batch?.transaction?.writes ?? batch?.items.map((item) => item.write) ?? []);
    const partition = writes[0]?.info?.partition;
    if (!partition) return;
    const known = this.#remembered.get(partition);
    if (!known && this.#remembered.size === PARTITIONS_MAX) return;
    let bytes = known && acknowledgedBelow <= known.highestSequence ? known.bytes : 0;
    for (const one of writes) bytes += ANSWER_BYTES + (one?.previous?.value.length ?? 0);
    const highestSequence = known && known.highestSequence > sequence ? known.highestSequence : sequence;
    this.#remembered.set(partition, { place: { keyspace, key }, highestSequence, bytes });
  }

  /**
   * Returns a write for each partition that remembers much. Only a later write acknowledges answers. This one changes
   * nothing: it deletes a row that the session has written, if the row has a version that no row can have.
   */
  takeAcknowledgements(): DeleteRequest[] {
    const large = [...this.#remembered.values()].filter(({ bytes }) => bytes > UNACKNOWLEDGED_BYTES_MAX);
    this.#remembered.clear();
    return large.map(({ place }) => DeleteRequest.create({ ...place, condition: NEVER, session: this.next() }));
  }
}
