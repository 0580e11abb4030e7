import type { Calls } from './calls.js';
import { MeridianError, cancelled, errorOf } from './errors.js';
import type { Keyspace } from './keyspace.js';
import { CALL, type CallOptions, FLAG, type Key, VERSION, check, checkValue, keyOf } from './options.js';
import { RANGE, type Range, sorted } from './ranges.js';
import type { Row } from './reads.js';
import { controllerOf, onAbort, sleep, within } from './signals.js';
import type { Watch } from './watch.js';

/** After an error, mirrors read their rows again within this time, so that not all programs do so at once. */
const RELOAD_MS = 2000;

/**
 * A copy of some rows in memory that stays up to date. It always has the rows of one moment, with each transaction whole
 * or not at all. While the cluster does not answer, it keeps its rows.
 */
export class Mirror implements Disposable {
  readonly #calls: Calls;
  readonly #keyspace: Keyspace;
  readonly #source: Range & CallOptions;
  readonly #life: AbortController;
  readonly #listeners = new Set<() => void>();
  #rows = new Map<string, Row>();
  #version = 0n;
  #error: MeridianError | undefined;

  private constructor(calls: Calls, keyspace: Keyspace, options: Range) {
    this.#calls = calls;
    this.#keyspace = keyspace;
    this.#life = controllerOf(calls.life.signal);
    this.#source = { ...options, signal: this.#life.signal };
  }

  /** @internal */
  static async begin(calls: Calls, keyspace: Keyspace, options: Range & CallOptions & { keysOnly?: boolean }) {
    check(options, { ...RANGE, ...CALL, keysOnly: FLAG });
    const mirror = new Mirror(calls, keyspace, options);
    const stop = onAbort(options.signal, () => mirror.close());
    try {
      void mirror.#follow(await mirror.#load());
      return mirror;
    } catch (error) {
      mirror.close();
      throw error;
    } finally {
      stop();
    }
  }

  /** Returns a row of the copy. It sends no request. */
  get(key: Key): Row | undefined {
    return this.#rows.get(keyOf(key).toString('latin1'));
  }

  /** Returns all rows, in the order of their keys. */
  rows(): Row[] {
    return sorted(this.#rows.values());
  }

  /** A version at which the rows were as in the copy. */
  get version(): bigint {
    return this.#version;
  }

  /**
   * Why the copy is not up to date: the cluster has refused, or has not answered for half a minute. The mirror keeps
   * trying, and this is undefined again when it has succeeded.
   */
  get error(): MeridianError | undefined {
    return this.#error;
  }

  /** Calls a function after each change. Returns the function that stops this. */
  onChange(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Waits until the copy has the write with this version, which must have changed one of its rows. */
  async waitFor(version: bigint, options: CallOptions = {}): Promise<void> {
    check(options, CALL);
    checkValue('version', version, VERSION);
    if (this.#version >= version) return;
    let stop = (): void => {};
    const reached = new Promise<void>((resolve) => (stop = this.onChange(() => this.#version >= version && resolve())));
    await within(reached, this.#calls.plan(options).deadline - performance.now(), options.signal, this.#life.signal);
    stop();
    if (this.#version >= version) return;
    if (options.signal?.aborted || this.#life.signal.aborted) throw new MeridianError(cancelled(options.signal));
    throw errorOf('DEADLINE_EXCEEDED', `the mirror has not got the write with version ${version} in time`);
  }

  close(): void {
    this.#life.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #moveTo(version: bigint): void {
    [this.#version, this.#error] = [version, undefined];
    // An exception of a listener must not stop the mirror.
    this.#listeners.forEach(queueMicrotask);
  }

  /** Begins a watch, and reads the rows as they were at that moment. */
  async #load(): Promise<Watch> {
    const [watch, rows] = [await this.#keyspace.watch({ ...this.#source, ordered: true }), new Map<string, Row>()];
    try {
      for await (const row of this.#keyspace.scan({ ...this.#source, at: watch.resolved })) {
        rows.set(row.key.toString('latin1'), row);
      }
    } catch (error) {
      watch.close();
      throw error;
    }
    this.#rows = rows;
    this.#moveTo(watch.resolved);
    return watch;
  }

  async #follow(first: Watch | undefined): Promise<void> {
    do {
      try {
        using watch = first ?? (await this.#load());
        for (first = undefined; ; this.#moveTo(watch.resolved)) {
          for (const event of await watch.next()) {
            if (event.removed) this.#rows.delete(event.key.toString('latin1'));
            else this.#rows.set(event.key.toString('latin1'), event);
          }
        }
      } catch (error) {
        this.#error = error as MeridianError;
      }
    } while (await sleep(Math.random() * RELOAD_MS, this.#life.signal));
  }
}
