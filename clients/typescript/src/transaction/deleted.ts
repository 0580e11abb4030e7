import type { DeleteRangeRequest, KeyedItem } from '../generated/meridian/v1/kv.js';
import type { KeyRange } from '../generated/meridian/v1/types.js';
import { contains, without } from '../ranges.js';
import type { RowName } from './read-set.js';

/** The ranges that a transaction deletes when it ends. Its own reads leave them out. */
export class DeletedRanges {
  readonly #all: DeleteRangeRequest[] = [];

  get size(): number {
    return this.#all.length;
  }

  add(deletion: DeleteRangeRequest): void {
    this.#all.push(deletion);
  }

  has({ keyspace, key }: RowName): boolean {
    return this.#all.some((deleted) => deleted.keyspace === keyspace && contains(deleted.range!, key));
  }

  /** The pieces of a range that are not deleted, in ascending order. */
  restOf(keyspace: string, range: KeyRange): KeyRange[] {
    let pieces = [range];
    for (const deleted of this.#all) {
      if (deleted.keyspace === keyspace) pieces = pieces.flatMap((piece) => without(piece, deleted.range!));
    }
    return pieces;
  }

  /** The writes that delete them, each with its first key. */
  writes(): (KeyedItem & { key: Buffer })[] {
    return this.#all.map((deleteRange) => ({
      keyspace: deleteRange.keyspace,
      key: deleteRange.range!.lower?.key ?? Buffer.alloc(0),
      item: undefined,
      deleteRange,
    }));
  }
}
