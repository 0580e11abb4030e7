import type { ReadInfo } from '../generated/meridian/v1/types.js';
import { partitionTimeOf } from '../session.js';

/** A merge brings rows of another clock, so the epoch of the bounds is part of the name. */
const clockOf = ({ partition, epoch }: ReadInfo): string => `${partition}/${epoch?.bounds ?? 0n}`;

/**
 * Proves without a request that a new result held at the same moment as all earlier ones.
 *
 * The log of a partition is its clock. Each read says at which time it was made, and a row's version is the time of its
 * last write. Suppose that all earlier results held at one moment, and a partition had reached the time T before it. A row
 * of that partition with a version up to T has not changed since then, so it held at that moment, too.
 */
export class Moment {
  /** For each partition, a time that it had reached before the moment. */
  #proved = new Map<string, bigint>();
  /** For each partition, the time of its latest read. */
  readonly #seen = new Map<string, bigint>();

  /** Notes a result, and returns whether it is proved. An absent row and a page of a scan have no `version`. */
  add(read: ReadInfo | undefined, version?: bigint): boolean {
    const time = read && partitionTimeOf(read);
    if (!read || time === undefined) return false;
    const clock = clockOf(read);
    // A transaction that holds locks can still write with a version below this time.
    if (!read.hasLocks && time > (this.#seen.get(clock) ?? -1n)) this.#seen.set(clock, time);
    return (version ?? time) <= (this.#proved.get(clock) ?? -1n);
  }

  /** Notes that all results so far held at one moment, which was not before their reads. */
  confirm(): void {
    this.#proved = new Map(this.#seen);
  }
}
