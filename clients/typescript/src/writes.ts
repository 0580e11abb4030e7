import { BatchItem, type WriteReply } from './generated/meridian/v1/kv.js';
import { Lease } from './lease.js';
import {
  BYTES,
  type Bytes,
  CALL,
  type CallOptions,
  FLAG,
  KEY,
  type Key,
  type Rule,
  type Rules,
  TIME,
  VERSION,
} from './options.js';
import { bytesOf, check, checkValue, instanceOf, keyOf, millisOf } from './options.js';
import { Row } from './reads.js';
import { Session } from './session.js';

/** The condition of a write: at most one of these. If it does not hold, the write is not applied. That is no error. */
export interface Condition {
  ifAbsent?: boolean;
  ifPresent?: boolean;
  ifVersion?: bigint;
  /** Compare-and-set. */
  ifValue?: Bytes;
}

/** When a row expires. With neither option, it stays until it is deleted. */
export interface Expiry {
  /** After this time, unless it is written again. */
  ttlMs?: number;
  /** With this lease. */
  lease?: Lease;
}

/** The options of every write. */
export interface WriteOptions extends CallOptions {
  /** Later reads in this session see the write. */
  session?: Session;
}

/** A change of one row in a batch. `returnPrevious` asks for {@link Written.previous}. */
export type Write = { returnPrevious?: boolean } & (
  | ({ put: Key; value: Bytes } & Condition & Expiry)
  | ({ delete: Key } & Condition)
  | { increment: Key; by?: bigint | number }
);

/** What became of a write. */
export interface Written {
  /** False if a condition did not hold. */
  applied: boolean;
  /** The new version of the row. If the write was not applied, it is that of the existing row, or 0. */
  version: bigint;
  /** Whether there was a row before. */
  existed: boolean;
  /** That row, with `returnPrevious`. */
  previous: Row | undefined;
  /** The result of an increment. */
  number: bigint | undefined;
}

const isInt64 = (n: unknown): boolean => (typeof n === 'bigint' ? BigInt.asIntN(64, n) === n : Number.isSafeInteger(n));
const DELTA: Rule = ['an integer of 64 bits', isInt64];
export const CONDITION: Rules<Condition> = { ifAbsent: FLAG, ifPresent: FLAG, ifVersion: VERSION, ifValue: BYTES };
export const EXPIRY: Rules<Expiry> = { ttlMs: TIME, lease: instanceOf(Lease) };
export const WRITE: Rules<WriteOptions> = { ...CALL, session: instanceOf(Session) };
const ITEMS = {
  put: { put: KEY, value: BYTES, returnPrevious: FLAG, ...CONDITION, ...EXPIRY },
  delete: { delete: KEY, returnPrevious: FLAG, ...CONDITION },
  increment: { increment: KEY, by: DELTA, returnPrevious: FLAG },
};

function conditionOf({ ifAbsent, ifPresent, ifVersion, ifValue }: Condition) {
  const value = ifValue === undefined ? undefined : bytesOf(ifValue);
  const condition = { absent: ifAbsent || undefined, present: ifPresent || undefined, version: ifVersion, value };
  const count = Object.values(condition).filter((one) => one !== undefined).length;
  if (count > 1) throw new TypeError('a write can have only one condition');
  return count === 0 ? undefined : condition;
}

export function itemOf(write: Write): BatchItem {
  const { returnPrevious } = write;
  if ('put' in write) {
    const [key, value, ttlMs] = [keyOf(write.put), bytesOf(write.value), millisOf(write.ttlMs)];
    const put = { key, value, ttlMs, lease: write.lease?.id, condition: conditionOf(write), returnPrevious };
    return BatchItem.create({ put });
  }
  if ('delete' in write) {
    return BatchItem.create({ delete: { key: keyOf(write.delete), condition: conditionOf(write), returnPrevious } });
  }
  checkValue('the number to add', write.by ?? 1, DELTA);
  return BatchItem.create({ increment: { key: keyOf(write.increment), delta: BigInt(write.by ?? 1), returnPrevious } });
}

export function checkedItemOf(write: Write): BatchItem {
  check<object>(write, ITEMS['put' in write ? 'put' : 'delete' in write ? 'delete' : 'increment']);
  return itemOf(write);
}

export function writtenOf({ applied, version, existed, previous, number }: WriteReply): Written {
  return { applied, version, existed, previous: previous && new Row(previous), number };
}
