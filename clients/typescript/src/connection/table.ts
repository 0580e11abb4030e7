import { createHash } from 'node:crypto';
import {
  KeyKind,
  type LeaderRange,
  type ListLeadersReply,
  type ListPartitionsReply,
  type Partition,
} from '../generated/meridian/v1/topology.js';
import type { KeyRange } from '../generated/meridian/v1/types.js';

/** The row by which a request finds its partition. */
export interface Place {
  keyspace: string;
  key: Buffer;
}

/** The keys by which a scan or a count finds its partition. */
export interface RangePlace {
  keyspace: string;
  range: KeyRange;
  /** Where the read begins. Only nodes know that for a page token. */
  edge: 'lower' | 'upper' | 'unknown';
  /** The key of the last row before the page token. */
  lastKey?: Buffer;
}

/** A partition with the addresses of its replicas. */
export interface Part extends Partition {
  table: Table;
  /** Neighbours with the same leader share it. */
  led: LeaderRange | undefined;
  leaderAddress: string | undefined;
  /** Undefined unless all are known. A replica may have moved between the two requests of the fetch. */
  members: string[] | undefined;
}

/** The last range that begins within an upper bound. */
function lastWithin<R extends { start: Buffer }>(ranges: R[], key: Buffer, inclusive: boolean): R | undefined {
  let low = 0;
  let high = ranges.length - 1;
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (ranges[middle]!.start.compare(key) < Number(inclusive)) low = middle;
    else high = middle - 1;
  }
  return ranges[low];
}

/** Says where the rows of one keyspace are. A fetch replaces it as a whole. */
export class Table {
  readonly fetchedAt = performance.now();
  readonly mapVersion: bigint;
  readonly hasOrderedBytes: boolean;
  /** In ascending order. Empty if the node could not list them. */
  readonly parts: Part[];
  /** This many further eventual gets expect an absent row. */
  waryGets = 0;
  readonly #isHashed: boolean;

  /** `refresh` fetches the next table in the background, unless that has just happened. */
  constructor(
    { ranges, addresses, hashed }: ListLeadersReply,
    { partitions, keyspaces, mapVersion }: ListPartitionsReply,
    readonly refresh: () => void,
  ) {
    this.mapVersion = mapVersion;
    this.#isHashed = hashed;
    this.hasOrderedBytes = !hashed && keyspaces[0]?.keys === KeyKind.KEY_KIND_BYTES;
    this.parts = partitions.map((partition) => {
      const led = lastWithin(ranges, partition.start, true);
      const known = partition.replicas.flatMap(({ node }) => addresses.get(node) ?? []);
      const members = known.length === partition.replicas.length ? known : undefined;
      return { ...partition, table: this, led, leaderAddress: led && addresses.get(led.node), members };
    });
  }

  /** Undefined if the first rows of a read may have several leaders. */
  partOf(place: Place | RangePlace): Part | undefined {
    const { parts } = this;
    if (parts.length <= 1) return parts[0];
    if ('key' in place) {
      const position = this.#isHashed ? createHash('sha256').update(place.key).digest().subarray(0, 8) : place.key;
      return lastWithin(parts, position, true);
    }
    if (this.#isHashed) return parts[0]!.led === parts.at(-1)!.led ? parts[0] : undefined;
    if (place.lastKey) return lastWithin(parts, place.lastKey, true);
    if (place.edge === 'upper') return this.#highest(place.range);
    const lowest = this.#lowest(place.range);
    return place.edge === 'lower' || lowest?.led === this.#highest(place.range)?.led ? lowest : undefined;
  }

  /** Whether a range of an ordered keyspace lies in one partition. */
  isInOnePart(range: KeyRange): boolean {
    return this.#lowest(range) === this.#highest(range);
  }

  #lowest({ lower }: KeyRange): Part | undefined {
    return lower ? lastWithin(this.parts, lower.key, true) : this.parts[0];
  }

  #highest({ upper }: KeyRange): Part | undefined {
    return upper ? lastWithin(this.parts, upper.key, upper.inclusive) : this.parts.at(-1);
  }
}
