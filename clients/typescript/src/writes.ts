import type { Calls, Plan } from './calls.js';
import { BatchItem, type WriteReply, type WriteSession } from './generated/meridian/v1/kv.js';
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
import { Session, observe } from './session.js';

/** The condition of a write: at most one of these. If it does not hold, the write is not applied. That is no error. */
export interface Condition {
  ifAbsent?: boolean;
  ifPresent?: boolean;
  /** With `undefined`, the write has no condition. For a row that may be absent, use `ifUnchanged`. */
  ifVersion?: bigint;
  /** Compare-and-set. */
  ifValue?: Bytes;
  /** The result of a read: the row still has this version, or with `undefined`, it is absent. */
  ifUnchanged?: Row | undefined;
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
  | { increment: Key; by?: bigint | number; ttlMs?: number }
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
export const CONDITION: Rules<Condition> = {
  ifAbsent: FLAG,
  ifPresent: FLAG,
  ifVersion: VERSION,
  ifValue: BYTES,
  ifUnchanged: instanceOf(Row),
};
export const EXPIRY: Rules<Expiry> = { ttlMs: TIME, lease: instanceOf(Lease) };
export const WRITE: Rules<WriteOptions> = { ...CALL, session: instanceOf(Session) };
const ITEMS = {
  put: { put: KEY, value: BYTES, returnPrevious: FLAG, ...CONDITION, ...EXPIRY },
  delete: { delete: KEY, returnPrevious: FLAG, ...CONDITION },
  increment: { increment: KEY, by: DELTA, ttlMs: TIME, returnPrevious: FLAG },
};

function conditionOf(given: Condition) {
  const { ifAbsent, ifPresent, ifVersion, ifValue, ifUnchanged } = given;
  const conditions = [];
  if (ifAbsent) conditions.push({ absent: true });
  if (ifPresent) conditions.push({ present: true });
  if (ifVersion !== undefined) conditions.push({ version: ifVersion });
  if (ifValue !== undefined) conditions.push({ value: bytesOf(ifValue) });
  if ('ifUnchanged' in given) conditions.push(ifUnchanged ? { version: ifUnchanged.version } : { absent: true });
  if (conditions.length > 1) throw new TypeError('a write can have only one condition');
  return conditions[0];
}

export function itemOf(write: Write): BatchItem {
  const { returnPrevious } = write;
  if ('put' in write) {
    const row = { key: keyOf(write.put), value: bytesOf(write.value) };
    const expiry = { ttlMs: millisOf(write.ttlMs), lease: write.lease?.id };
    return BatchItem.create({ put: { ...row, ...expiry, condition: conditionOf(write), returnPrevious } });
  }
  if ('delete' in write) {
    return BatchItem.create({ delete: { key: keyOf(write.delete), condition: conditionOf(write), returnPrevious } });
  }
  checkValue('the number to add', write.by ?? 1, DELTA);
  const delta = BigInt(write.by ?? 1);
  const ttlMs = millisOf(write.ttlMs);
  return BatchItem.create({ increment: { key: keyOf(write.increment), delta, ttlMs, returnPrevious } });
}

export function checkedItemOf(write: Write): BatchItem {
  check<object>(write, ITEMS['put' in write ? 'put' : 'delete' in write ? 'delete' : 'increment']);
  return itemOf(write);
}

function writtenOf({ applied, version, existed, previous, number }: WriteReply): Written {
  return { applied, version, existed, previous: previous && new Row(previous), number };
}

const requestOf = (item: BatchItem) => (item.put ?? item.delete ?? item.increment)!;

export const leaseOf = (write: Write): Lease | undefined => ('put' in write ? write.lease : undefined);

export function checkLease(calls: Calls, lease: Lease | undefined): void {
  calls.dialer.identity.checkOwner('lease', lease, 'not applied');
}

/** Makes a single write. `lease` is that of the item, and `session` is to see the write. */
export async function sendWrite(
  calls: Calls,
  plan: Plan,
  keyspace: string,
  item: BatchItem,
  { lease, session: reader }: WriteOptions & Expiry = {},
) {
  if (lease) checkLease(calls, lease);
  const request = requestOf(item);
  request.keyspace = keyspace;
  const op = (session: WriteSession): BatchItem => {
    request.session = session;
    return item;
  };
  // A replica leaves the version of the map out of the token for a session.
  const traits = { returnsRows: request.returnPrevious, mayNamePartition: !reader };
  const { write } = await calls.write(plan, op, request, traits);
  observe(calls.dialer, reader, write!.info);
  return writtenOf(write!);
}

/** Makes an atomic batch of at least one write. */
export async function sendBatch(calls: Calls, plan: Plan, keyspace: string, items: BatchItem[], reader?: Session) {
  const requests = items.map(requestOf);
  const returnsRows = requests.some(({ returnPrevious }) => returnPrevious);
  const op = (session: WriteSession) => ({ write: { keyspace, items, atomic: true, session } });
  const { batch } = await calls.write(plan, op, { keyspace, key: requests[0]!.key }, { returnsRows });
  for (const { write } of batch!.items) observe(calls.dialer, reader, write!.info);
  return batch!.items.map(({ write }) => writtenOf(write!));
}
