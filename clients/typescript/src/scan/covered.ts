import type { Bound, KeyRange } from '../generated/meridian/v1/types.js';

export const NO_BYTES: Buffer = Buffer.alloc(0);

/** Whether an upper bound excludes a key. */
export const isBeyond = (key: Buffer, upper: Bound | undefined): boolean =>
  upper !== undefined && key.compare(upper.key) >= Number(upper.inclusive);

/** The keys of a range above the part that one partition has answered, if there are any. */
export function restAbove(covered: KeyRange | undefined, { upper }: KeyRange): KeyRange | undefined {
  const key = covered?.upper?.key;
  return key && !isBeyond(key, upper) ? { lower: { key, inclusive: true }, upper } : undefined;
}

/** The same for a reverse scan. */
export function restBelow(covered: KeyRange | undefined, { lower }: KeyRange): KeyRange | undefined {
  const key = covered?.lower?.key;
  const first = lower && !lower.inclusive ? Buffer.concat([lower.key, Buffer.alloc(1)]) : (lower?.key ?? NO_BYTES);
  return key && key.compare(first) > 0 ? { lower, upper: { key, inclusive: false } } : undefined;
}
