import { type Bytes, bytesOf, hasLoneSurrogate } from './options.js';

const SIGN = 1n << 63n;
const ALL_BITS = (1n << 64n) - 1n;
/** The codes of the letters for integers with one digit. */
const POSITIVE = 'a'.charCodeAt(0);
const NEGATIVE = 'Z'.charCodeAt(0);

/** A part of a key. A plain number is none, because 2 and 2.0 have different forms: use {@link Int} or {@link Float}. */
export type Part = string | bigint | { float: number };
/** The type of a part, for {@link parts}. */
export type PartType = StringConstructor | typeof Int | typeof Float;
/** The values of parts with these types. */
export type Parts<Types> = {
  [At in keyof Types]: Types[At] extends StringConstructor ? string : Types[At] extends typeof Int ? bigint : number;
};

/** A part that is an integer of 64 bits. */
export function Int(value: number | bigint): bigint {
  if (typeof value !== 'bigint' && !Number.isSafeInteger(value))
    throw new TypeError('Int takes a safe integer or a bigint');
  return BigInt(value);
}

/** A part that is a floating-point number. */
export const Float = (float: number): { float: number } => ({ float });

/**
 * Makes a key, such as `city#New%20York#Y57#` from `key('city', 'New York', Int(-42))`. Keys sort as their parts do, and have
 * the same bytes in all libraries. A key of the first parts is a prefix. NaN and lone surrogates are a `TypeError`.
 */
export const key = (...values: Part[]): string => values.map((value) => `${encode(value)}#`).join('');

/**
 * A bound above all keys that begin with these parts, and below all higher ones. So the range from `key('score', Int(6))` to
 * `endOf('score', Int(8))` has the scores 6, 7 and 8.
 */
export function endOf(...values: Part[]): string {
  if (values.length === 0) throw new TypeError('a bound needs at least one part');
  // `$` follows `#`, and parts have it only in an escaped form.
  return `${key(...values).slice(0, -1)}$`;
}

/** The inverse of {@link key}: `parts(row.key, String, String, Int)`. Any other key is a `TypeError`. */
export function parts<Types extends PartType[]>(whole: Bytes, ...types: Types): Parts<Types> {
  const bytes = bytesOf(whole);
  const forms = bytes.toString().split('#');
  let cause: unknown;
  try {
    const found = types.map((type, at) => decode(forms[at] ?? '', type));
    const values = found.map((part) => (typeof part === 'object' ? part.float : part));
    if (bytes.equals(Buffer.from(key(...found)))) return values as Parts<Types>;
  } catch (error) {
    cause = error;
  }
  throw new TypeError(`the key ${JSON.stringify(bytes.toString())} has other parts`, { cause });
}

const complement = (digits: string): string => digits.replace(/\d/g, (digit) => `${9 - Number(digit)}`);

function encode(part: Part): string {
  if (typeof part === 'string') {
    if (hasLoneSurrogate(part)) throw new TypeError('a text in a key must have no lone surrogate');
    return part.replace(/[^&-\uffff]/g, (low) => `%${Buffer.from(low).toString('hex').toUpperCase()}`);
  }

  if (typeof part === 'bigint') {
    if (BigInt.asIntN(64, part) !== part) throw new TypeError('an integer in a key must fit into 64 bits');
    const digits = `${part < 0n ? -part : part}`;
    if (part < 0n) return String.fromCharCode(NEGATIVE + 1 - digits.length) + complement(digits);
    return String.fromCharCode(POSITIVE - 1 + digits.length) + digits;
  }

  if (typeof part?.float !== 'number') throw new TypeError('a part of a key is a string, Int(…) or Float(…)');
  if (Number.isNaN(part.float)) throw new TypeError('NaN has no order, so it cannot be a part of a key');
  const bits = new BigUint64Array(Float64Array.of(part.float).buffer)[0]!;
  // This also gives -0 the form of 0.
  return (part.float < 0 ? bits ^ ALL_BITS : bits | SIGN).toString(16).padStart(16, '0');
}

/** May accept a wrong form, because `parts` encodes the result again. */
function decode(form: string, type: PartType): Part {
  if (type === String) return decodeURIComponent(form);
  if (type === Int) return form >= 'a' ? BigInt(form.slice(1)) : -BigInt(complement(form.slice(1)));
  if (type !== Float) throw new TypeError('the type of a part is String, Int or Float');
  const ordered = BigInt(`0x${form}`);
  const bits = ordered ^ (ordered < SIGN ? ALL_BITS : SIGN);
  return Float(new Float64Array(BigUint64Array.of(bits).buffer)[0]!);
}
