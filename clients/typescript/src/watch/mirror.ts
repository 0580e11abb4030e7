import { type Calls, timeLeft } from '../calls.js';
import { MeridianError, cancelled, errorOf } from '../errors.js';
import type { Trace } from '../hooks.js';
import { log } from '../log.js';
import { CALL, type CallOptions, FLAG, type Key, VERSION, check, checkValue, keyOf } from '../options.js';
import { RANGE, type Range, scanOf, sorted } from '../ranges.js';
import { Reading, Row } from '../reads.js';
import { ReadAhead } from '../scan/read-ahead.js';
import { Scanner } from '../scan/scanner.js';
import { controllerOf, onAbort, sleep, within } from '../signals.js';
import { Watch } from './watch.js';

/** After an error, mirrors read their rows again within this time, so that not all programs do so at once. */
const RELOAD_MS = 2000;

/**
 * A copy of some rows in memory that stays up to date. It always has the rows of one moment, with each transaction whole
 * or not at all. While the cluster does not answer, it keeps its rows.
 */
export class Mirror implements Disposable {
  readonly #calls: Calls;
  readonly #keyspace: string;
  readonly #source: Range & CallOptions;
  readonly #life: AbortController;
  readonly #listeners = new Set<() => void>();
  #rows = new Map<string, Row>();
  #version = 0n;
  #error: MeridianError | undefined;
  /** The watch that began with the last load, and the time of that load. */
  #watch: Watch | undefined;
  #loadedAt = 0;

  private constructor(calls: Calls, keyspace: string, options: Range) {
    this.#calls = calls;
    this.#keyspace = keyspace;
    this.#life = controllerOf(calls.life.signal);
    this.#source = { ...options, signal: this.#life.signal };
  }

  /** @internal */
  static async begin(calls: Calls, keyspace: string, options: Range & CallOptions & { keysOnly?: boolean }) {
    check(options, { ...RANGE, ...CALL, keysOnly: FLAG });
    const mirror = new Mirror(calls, keyspace, options);
    const stop = onAbort(options.signal, () => mirror.close());
    try {
      void mirror.#follow(await calls.run('mirror', keyspace, options, ({ trace }) => mirror.#load(trace)));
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
   * The time since the cluster last confirmed the copy. It does so at least every 10 seconds, also without changes. So a
   * higher age means that the copy may be stale.
   */
  get ageMs(): number {
    return performance.now() - Math.max(this.#loadedAt, this.#watch!.progressedAt);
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
    await within(reached, timeLeft(this.#calls.plan(options)), options.signal, this.#life.signal);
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
    this.#version = version;
    this.#error = undefined;
    // An exception of a listener must not stop the mirror.
    this.#listeners.forEach(queueMicrotask);
  }

  /** Begins a watch, and reads the rows as they were at that moment. */
  async #load(trace?: Trace): Promise<Watch> {
    const plan = () => this.#calls.plan(this.#source, trace);
    const watch = await Watch.begin(this.#calls, this.#keyspace, { ...this.#source, ordered: true }, plan());
    const reading = new Reading(this.#calls, this.#keyspace, { at: watch.resolved });
    const pages = new ReadAhead(new Scanner(reading, scanOf(this.#source)));
    const rows = new Map<string, Row>();
    try {
      do {
        const page = await pages.next(plan());
        for (const row of page.rows) rows.set(row.key.toString('latin1'), row);
      } while (pages.hasMore);
    } catch (error) {
      watch.close();
      throw error;
    } finally {
      pages.close();
    }
    this.#rows = rows;
    this.#watch = watch;
    this.#loadedAt = performance.now();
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
        this.#fail(error as MeridianError);
      }
    } while (await sleep(Math.random() * RELOAD_MS, this.#life.signal));
  }

  #fail(error: MeridianError): void {
    const isNews = !this.#error && !this.#life.signal.aborted;
    if (isNews) log('warn', `a mirror of the keyspace ${this.#keyspace} is not up to date: ${error.kind}`);
    this.#error = error;
  }
}
