import { BinaryReader } from '@bufbuild/protobuf/wire';
import type * as types from '../generated/meridian/v1/types.js';
import { Row } from '../reads.js';
import { NO_BYTES } from './covered.js';

/** The tags of `PackedRows` and of `Row`. */
const TAGS = { rows: 10, key: 10, value: 18, version: 24, expires: 33, lease: 41 };

/**
 * Keys and values lie in copies of this size, so that a row which the caller keeps does not keep its page. Small buffers of
 * Node.js share as much.
 */
const PIECE_BYTES = 8 << 10;

/** Reads `PackedRows` without a message for each row. */
class Unpacker {
  readonly #reader: BinaryReader;
  readonly #fields: types.Row = { key: NO_BYTES, value: NO_BYTES, version: 0n, expires: 0n, lease: 0n };
  #piece = NO_BYTES;
  #pieceStart = 0;

  constructor(private readonly packed: Buffer) {
    this.#reader = new BinaryReader(packed);
  }

  rows(): Row[] {
    const reader = this.#reader;
    const rows: Row[] = [];
    while (reader.pos < reader.len) {
      const tag = reader.uint32();
      if (tag === TAGS.rows) rows.push(this.#row());
      else reader.skip(tag & 7);
    }
    return rows;
  }

  #row(): Row {
    const reader = this.#reader;
    const fields = this.#fields;
    fields.key = fields.value = NO_BYTES;
    fields.version = fields.expires = fields.lease = 0n;
    for (const end = this.#endOfField(); reader.pos < end;) {
      const tag = reader.uint32();
      if (tag === TAGS.key) fields.key = this.#bytes();
      else if (tag === TAGS.value) fields.value = this.#bytes();
      else if (tag === TAGS.version) fields.version = reader.uint64() as bigint;
      else if (tag === TAGS.expires) fields.expires = reader.fixed64() as bigint;
      else if (tag === TAGS.lease) fields.lease = reader.fixed64() as bigint;
      else reader.skip(tag & 7);
    }
    return new Row(fields);
  }

  #endOfField(): number {
    const length = this.#reader.uint32();
    const end = this.#reader.pos + length;
    if (end > this.packed.length) throw new RangeError('a row of the answer is incomplete');
    return end;
  }

  #bytes(): Buffer {
    const end = this.#endOfField();
    const start = this.#reader.pos;
    this.#reader.pos = end;
    if (end > this.#pieceStart + this.#piece.length) {
      this.#piece = Buffer.from(this.packed.subarray(start, Math.max(end, start + PIECE_BYTES)));
      this.#pieceStart = start;
    }
    return this.#piece.subarray(start - this.#pieceStart, end - this.#pieceStart);
  }
}

export const unpack = (packed: Buffer): Row[] => new Unpacker(packed).rows();
