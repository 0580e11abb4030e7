import { Failure } from '../errors.js';
import { within } from '../signals.js';
import { type SecurityOptions, type Token, parseToken, readText } from './security.js';

/** A callback that has not returned after this time is called again. */
const CALLBACK_MS = 60_000;

/** Gets the token from a text, a file or a callback. */
export class TokenSource {
  #reading: Promise<Token | undefined | Failure> | undefined;

  constructor(
    private readonly options: SecurityOptions,
    private readonly signal: AbortSignal,
  ) {}

  /** Returns the current token, or undefined if the client has none. Concurrent callers share one read. */
  read(): Promise<Token | undefined | Failure> {
    return (this.#reading ??= this.#text().then((text) => {
      this.#reading = undefined;
      return typeof text === 'string' ? parseToken(text) : text;
    }));
  }

  async #text(): Promise<string | undefined | Failure> {
    const { token, tokenFile, tokenCallback } = this.options;
    if (!tokenCallback) return tokenFile === undefined ? token : readText('token', tokenFile);
    // The callback may ask a service that is down for a moment, so calls retry after its errors.
    try {
      const returned = (async () => String(await tokenCallback()))();
      const text = await within(returned, CALLBACK_MS, this.signal);
      return text ?? new Failure('UNREACHABLE', 'the token callback has not returned');
    } catch (cause) {
      return new Failure('UNREACHABLE', 'the token callback has failed', { cause });
    }
  }
}
