import { Order, ScanRequest } from './generated/meridian/v1/kv.js';
import type { KeyRange } from './generated/meridian/v1/types.js';
import { BYTES, type Bytes, COUNT, FLAG, KEY, type Key, type Rules, keyOf } from './options.js';
import type { Row } from './reads.js';

/** A range of keys: a prefix, one key, or `from` and `to`. Without any of these, it has all keys. */
export interface Range {
  prefix?: Bytes;
  key?: Key;
  /** The first key of the range. */
  from?: Key;
  /** The first key after the range. */
  to?: Key;
}

/** Which rows of a range a scan returns. */
export interface ScanOptions extends Range {
  /** Begins with the highest key. */
  reverse?: boolean;
  /** Ends after this number of rows, in all pages together. */
  limit?: number;
  /** Leaves out the values. */
  keysOnly?: boolean;
}

/** A part of a scan. */
export interface Page {
  items: Row[];
  /** The cursor of the next page. Undefined after the last page. */
  next: string | undefined;
}

export const RANGE: Rules<Range> = { prefix: BYTES, key: KEY, from: KEY, to: KEY };
export const SCAN: Rules<ScanOptions> = { ...RANGE, reverse: FLAG, limit: COUNT, keysOnly: FLAG };

function endOfPrefix(prefix: Buffer): Buffer | undefined {
  const last = prefix.findLastIndex((byte) => byte < 0xff);
  return last < 0 ? undefined : Buffer.concat([prefix.subarray(0, last), Buffer.of(prefix[last]! + 1)]);
}

export function rangeOf({ prefix, key, from, to }: Range): KeyRange {
  if ([prefix, key, from ?? to].filter((one) => one !== undefined).length > 1) {
    throw new TypeError('set either prefix, or key, or from and to');
  }
  const [lower, last] = [keyOf(prefix ?? key ?? from ?? ''), key ?? to];
  const upper = prefix !== undefined ? endOfPrefix(lower) : last !== undefined ? keyOf(last) : undefined;
  return {
    lower: lower.length > 0 ? { key: lower, inclusive: true } : undefined,
    upper: upper && { key: upper, inclusive: key !== undefined },
  };
}

export const contains = ({ lower, upper }: KeyRange, key: Buffer): boolean =>
  (!lower || key.compare(lower.key) >= 0) && (!upper || key.compare(upper.key) < Number(upper.inclusive));

export const scanOf = (options: ScanOptions): ScanRequest =>
  ScanRequest.create({
    range: rangeOf(options),
    order: options.reverse ? Order.ORDER_DESCENDING : undefined,
    limit: options.limit === undefined ? undefined : BigInt(options.limit),
    keysOnly: options.keysOnly,
  });

export const sorted = (rows: Iterable<Row>): Row[] => [...rows].sort((one, other) => one.key.compare(other.key));
