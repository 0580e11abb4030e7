import { DeleteRangeRequest, Order, ScanRequest } from './generated/meridian/v1/kv.js';
import type { Bound, KeyRange } from './generated/meridian/v1/types.js';
import {
  BYTES,
  type Bytes,
  COUNT,
  FLAG,
  KEY,
  type Key,
  OFFSET,
  type Rules,
  check,
  keyOf,
  warnOfEmpty,
} from './options.js';
import type { Row } from './reads.js';

/**
 * A range of keys: one key, or the keys that have a prefix and lie within all bounds. Without any of these, it has all keys.
 * No bound changes its meaning with `reverse`.
 */
export interface Range {
  prefix?: Bytes;
  key?: Key;
  /** The first key of the range. */
  from?: Key;
  /** The last key before the range. */
  after?: Key;
  /** The first key after the range. */
  to?: Key;
  /** The last key of the range. */
  through?: Key;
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

/** Outside transactions, a scan can also have either an offset or a delimiter. */
export interface ListOptions extends ScanOptions {
  /**
   * Skips this number of rows in the order of the scan, unless there is a cursor. The nodes do not read them, except in a
   * hashed keyspace, where the most is 10,000.
   */
  offset?: number;
  /**
   * Returns only the first row of each group, in the order of the scan. Keys that agree up to the first delimiter after
   * the prefix are a group. With `keysOnly`, a key ends after that delimiter, as the name of a folder. Empty: no groups.
   */
  delimiter?: Bytes;
}

/** The keys that a call deletes. */
export interface DeletedRange extends Range {
  /** Allows a range that has all keys. */
  all?: boolean;
}

/** A part of a scan. */
export interface Page {
  items: Row[];
  /** The cursor of the next page. Undefined after the last page. */
  next: string | undefined;
}

export const RANGE: Rules<Range> = { prefix: BYTES, key: KEY, from: KEY, after: KEY, to: KEY, through: KEY };
export const DELETED: Rules<DeletedRange> = { ...RANGE, all: FLAG };
export const SCAN: Rules<ScanOptions> = { ...RANGE, reverse: FLAG, limit: COUNT, keysOnly: FLAG };
export const LIST: Rules<ListOptions> = { ...SCAN, offset: OFFSET, delimiter: BYTES };

function endOfPrefix(prefix: Buffer): Buffer | undefined {
  const last = prefix.findLastIndex((byte) => byte < 0xff);
  return last < 0 ? undefined : Buffer.concat([prefix.subarray(0, last), Buffer.of(prefix[last]! + 1)]);
}

const boundOf = (key: Key | undefined, inclusive: boolean): Bound | undefined =>
  key === undefined ? undefined : { key: keyOf(key), inclusive };

/** Returns the bound that leaves fewer keys. `inward` is 1 for lower bounds, and -1 for upper ones. */
function tighter(one: Bound | undefined, other: Bound | undefined, inward: 1 | -1): Bound | undefined {
  if (!one || !other) return one ?? other;
  const order = one.key.compare(other.key);
  return order === inward || (order === 0 && !one.inclusive) ? one : other;
}

const isInverted = ({ lower, upper }: KeyRange): boolean => Boolean(lower && upper && lower.key.compare(upper.key) > 0);

/** Routing and transactions compare keys with bounds. Inverted bounds stay, so that the node refuses them. */
function intersect(prefix: Buffer, bounds: KeyRange): KeyRange {
  if (prefix.length === 0 || isInverted(bounds)) return bounds;
  const start = { key: prefix, inclusive: true };
  const end = boundOf(endOfPrefix(prefix), false);
  const range = { lower: tighter(bounds.lower, start, 1), upper: tighter(bounds.upper, end, -1) };
  return isInverted(range) ? { lower: start, upper: { key: prefix, inclusive: false } } : range;
}

const isEmpty = (key: Key | undefined): boolean => typeof key !== 'bigint' && key?.length === 0;

export function rangeOf({ prefix, key, from, after, to, through }: Range): KeyRange {
  if (key !== undefined && (prefix ?? from ?? after ?? to ?? through) !== undefined) {
    throw new TypeError('set either key, or a prefix and bounds');
  }
  if (isEmpty(prefix)) warnOfEmpty('an empty prefix matches all keys');
  if (isEmpty(from) || isEmpty(after)) warnOfEmpty('an empty lower bound leaves the range open');

  const first = boundOf(key ?? from, true);
  const bounds = {
    lower: tighter(first?.key.length ? first : undefined, boundOf(after, false), 1),
    upper: tighter(boundOf(key ?? through, true), boundOf(to, false), -1),
  };
  return prefix === undefined ? bounds : intersect(keyOf(prefix), bounds);
}

export const contains = ({ lower, upper }: KeyRange, key: Buffer): boolean =>
  (!lower || lower.key.compare(key) < Number(lower.inclusive)) &&
  (!upper || key.compare(upper.key) < Number(upper.inclusive));

const flipped = ({ key, inclusive }: Bound): Bound => ({ key, inclusive: !inclusive });

/** Whether the bounds of a range exclude each other. */
const hasNoKeys = (range: KeyRange): boolean => {
  const { lower = { key: Buffer.alloc(0), inclusive: true }, upper } = range;
  return upper !== undefined && lower.key.compare(upper.key) >= Number(lower.inclusive && upper.inclusive);
};

/** The keys of a range below and above another one. An inverted range stays, so that the node refuses it. */
export function without(range: KeyRange, other: KeyRange): KeyRange[] {
  if (isInverted(range) || hasNoKeys(other)) return [range];
  const below = other.lower && { ...range, upper: tighter(range.upper, flipped(other.lower), -1) };
  const above = other.upper && { ...range, lower: tighter(range.lower, flipped(other.upper), 1) };
  return [below, above].filter((piece) => piece !== undefined).filter((piece) => !hasNoKeys(piece));
}

/** Checks the options of a deletion. An undefined bound or an empty prefix often comes from a variable that is not set. */
export function deletionOf<T extends DeletedRange>(keyspace: string, options: T, rules: Rules<T>): DeleteRangeRequest {
  for (const [name, value] of Object.entries(options)) {
    if (Object.hasOwn(RANGE, name) && (value === undefined || (name === 'prefix' && isEmpty(options.prefix)))) {
      throw new TypeError(`${name} is undefined or empty; leave it out, and to delete all rows, pass all: true`);
    }
  }
  check(options, rules);

  const range = rangeOf(options);
  const { all = false } = options;
  if (!range.lower?.key.length && !range.upper && !all) throw new TypeError('to delete all rows, pass all: true');
  return DeleteRangeRequest.create({ keyspace, range, all });
}

export const scanOf = (options: ListOptions): ScanRequest =>
  ScanRequest.create({
    range: rangeOf(options),
    order: options.reverse ? Order.ORDER_DESCENDING : undefined,
    limit: options.limit === undefined ? undefined : BigInt(options.limit),
    keysOnly: options.keysOnly,
    offset: BigInt(options.offset ?? 0),
    ...(options.delimiter?.length && { prefix: keyOf(options.prefix ?? ''), delimiter: keyOf(options.delimiter) }),
  });

export const sorted = (rows: Iterable<Row>): Row[] => [...rows].sort((one, other) => one.key.compare(other.key));
