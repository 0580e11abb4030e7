/** Bytes. A string is encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** A key: bytes, or a `bigint` in a keyspace of integers. */
export type Key = Bytes | bigint;

/** The options of every call. */
export interface CallOptions {
  /** Limits the call with all its retries. The default is that of the client. */
  timeoutMs?: number;
  /** Aborts the call. A write that was sent may still be applied: the error has its outcome. */
  signal?: AbortSignal;
}

/** What an option must be, and the test for that. */
export type Rule = readonly [string, (value: unknown) => boolean];
export type Rules<T> = { readonly [Name in keyof T]-?: Rule };

const isBytes = (value: unknown): value is Bytes => typeof value === 'string' || value instanceof Uint8Array;
const isUint64 = (value: unknown): value is bigint => typeof value === 'bigint' && BigInt.asUintN(64, value) === value;

export const FLAG: Rule = ['a boolean', (value) => typeof value === 'boolean'];
export const TEXT: Rule = ['a string', (value) => typeof value === 'string'];
export const FUNCTION: Rule = ['a function', (value) => typeof value === 'function'];
export const HEX: Rule = ['hexadecimal text', (value) => typeof value === 'string' && /^([\da-f]{2})*$/i.test(value)];
export const BYTES: Rule = ['a string or a Uint8Array', isBytes];
export const KEY: Rule = ['a string, a Uint8Array or a bigint of 64 bits', (key) => isBytes(key) || isUint64(key)];
export const VERSION: Rule = ['a bigint of 64 bits', isUint64];
export const COUNT: Rule = ['a positive integer', (value) => Number.isSafeInteger(value) && Number(value) > 0];
export const OFFSET: Rule = ['an integer, 0 or more', (value) => Number.isSafeInteger(value) && Number(value) >= 0];
export const TIME: Rule = ['a positive number', (value) => typeof value === 'number' && value > 0 && value < 2 ** 53];
export const instanceOf = (type: { name: string; prototype: object }): Rule => [
  `a ${type.name}`,
  (value) => Object.prototype.isPrototypeOf.call(type.prototype, value as object),
];
export const CALL: Rules<CallOptions> = { timeoutMs: TIME, signal: instanceOf(AbortSignal) };

const NO_EXPIRY = 'it does not let the row expire';
const NO_BOUND = 'it does not limit the range';
/** What an option means if it is set to `undefined`, where that is often a mistake. Each warning is given once. */
const warnings = new Map([
  ['ttlMs', NO_EXPIRY],
  ['lease', NO_EXPIRY],
  ['prefix', NO_BOUND],
  ['key', NO_BOUND],
  ['from', NO_BOUND],
  ['after', NO_BOUND],
  ['to', NO_BOUND],
  ['through', NO_BOUND],
]);

function checkUndefined(name: string): void {
  if (name === 'ifVersion' || name === 'ifValue') {
    throw new TypeError(`${name} is undefined; for a row that may be absent, use \`ifUnchanged: row\``);
  }
  const meaning = warnings.get(name);
  if (!meaning) return;
  warnings.delete(name);
  const message = `the option ${name} is undefined, so ${meaning}. If you mean that, leave the option out.`;
  process.emitWarning(message, { type: 'MeridianWarning', code: 'MERIDIAN_UNDEFINED_OPTION' });
}

const warnedOfEmpty = new Set<string>();

/** Warns once of an argument that often comes from a variable that is not set. */
export function warnOfEmpty(meaning: string): void {
  if (warnedOfEmpty.has(meaning)) return;
  warnedOfEmpty.add(meaning);
  const message = `${meaning}. If you mean that, leave it out.`;
  process.emitWarning(message, { type: 'MeridianWarning', code: 'MERIDIAN_EMPTY_ARGUMENT' });
}

export function checkValue(name: string, value: unknown, [what, holds]: Rule): void {
  if (!holds(value)) throw new TypeError(`${name} must be ${what}`);
}

/** Refuses unknown options. Otherwise `ttl` for `ttlMs` would keep a row for ever. */
export function check<T extends object>(options: T, rules: Rules<T>): void {
  if (typeof options !== 'object') throw new TypeError('options must be an object');
  for (const name in options) {
    if (!Object.hasOwn(rules, name)) {
      throw new TypeError(`unknown option ${name}; the options are ${Object.keys(rules).join(', ')}`);
    }
    if (options[name] === undefined) checkUndefined(name);
    else checkValue(name, options[name], rules[name]);
  }
}

/** Copies the bytes, so that the caller can change them while the request waits. */
export function bytesOf(value: Bytes): Buffer {
  checkValue('a value', value, BYTES);
  return Buffer.from(value);
}

export const hasLoneSurrogate = (text: string): boolean => /\p{Surrogate}/u.test(text);

export function keyOf(key: Key): Buffer {
  checkValue('a key', key, KEY);
  // UTF-8 has no form for half of a character. All halves would become U+FFFD, and name the same row.
  if (typeof key === 'string' && hasLoneSurrogate(key)) throw new TypeError('a key must have no lone surrogate');
  if (typeof key !== 'bigint') return Buffer.from(key);
  const bytes = Buffer.alloc(8);
  bytes.writeBigUInt64BE(key);
  return bytes;
}

/** Rounds up, because 0 means "none" in requests. */
export const millisOf = (ms: number | undefined): bigint => BigInt(Math.ceil(ms ?? 0));
