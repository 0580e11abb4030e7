import type { Dialer } from './connection/dialer.js';
import { errorOf } from './errors.js';

/** A token has a record for each partition: the format 1, and the partition, a log index and a version. */
const RECORD_BYTES = 25;
const INDEX_AT = 9;
const VERSION_AT = 17;
/** The record of partition 0 has a version of the map as its log index. */
const MAP_RECORD = '010000000000000000';
/** A record whose partition has this bit has an epoch of its bounds as its log index. */
const EPOCH_MARK = 1n << 62n;

/**
 * Remembers what one user has written and read. Pass it as the option `session` to writes and reads: a read then sees
 * at least that, and any replica can serve it.
 */
export class Session {
  readonly #records = new Map<string, Buffer>();

  /** Begins a session, or continues one from its token, which may come from a program in another language. */
  constructor(token = '') {
    if (typeof token !== 'string' || !/^[\da-f]*$/i.test(token) || token.replace(/01.{48}/gy, '')) {
      throw errorOf('INVALID_FIELD', 'the session token is damaged', { field: 'session_token' });
    }
    this.join(Buffer.from(token, 'hex'));
  }

  /** What the session has seen, in hexadecimal. It grows by up to 100 digits for each partition. */
  get token(): string {
    return this.encode().toString('hex');
  }

  /** @internal */
  encode(): Buffer {
    return Buffer.concat([...this.#records.values()]);
  }

  /** @internal The oldest version of the map by which a read may be routed. */
  get mapVersion(): bigint {
    return this.#records.get(MAP_RECORD)?.readBigUInt64BE(INDEX_AT) ?? 0n;
  }

  /** @internal */
  seeMap(version: bigint): void {
    if (version > this.mapVersion) this.#see(0n, version);
  }

  /** @internal */
  seeEpoch(partition: bigint, bounds: bigint): void {
    this.#see(partition | EPOCH_MARK, bounds);
  }

  #see(partition: bigint, index: bigint): void {
    const record = Buffer.alloc(RECORD_BYTES);
    record[0] = 1;
    record.writeBigUInt64BE(partition, 1);
    record.writeBigUInt64BE(index, INDEX_AT);
    this.join(record);
  }

  /** @internal */
  join(token: Buffer): void {
    for (let at = 0; at < token.length; at += RECORD_BYTES) {
      const record = token.subarray(at, at + RECORD_BYTES);
      const partition = record.toString('hex', 0, INDEX_AT);
      const known = this.#records.get(partition) ?? Buffer.from(record);
      // The index and the version are big-endian, so the higher bytes are the higher number.
      for (const from of [INDEX_AT, VERSION_AT]) {
        if (record.compare(known, from, from + 8, from, from + 8) > 0) record.copy(known, from, from, from + 8);
      }
      this.#records.set(partition, known);
    }
  }
}

/** Takes note of the token of an answer. */
export function observe(
  dialer: Dialer,
  session: Session | undefined,
  info: { sessionToken: Buffer } | undefined,
): void {
  if (!info) return;
  const token = info.sessionToken;
  session?.join(token);
  for (let at = VERSION_AT; at < token.length; at += RECORD_BYTES) dialer.see(token.readBigUInt64BE(at));
}

/** The version that a partition had reached when it was read. */
export function partitionTimeOf(read: { partition: bigint; sessionToken: Buffer }): bigint | undefined {
  const token = read.sessionToken;
  for (let at = 0; at + RECORD_BYTES <= token.length; at += RECORD_BYTES) {
    if (token.readBigUInt64BE(at + 1) === read.partition) return token.readBigUInt64BE(at + VERSION_AT);
  }
  return undefined;
}
