import { type Calls, type Plan, timeLeft } from '../calls.js';
import { uptimeMs } from '../connection/uptime.js';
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
/** A wait for a version reads the keys of the range after this time, which grows with the copy. It doubles each time. */
const COMPARE_AFTER_MS = 100;
const COMPARE_AFTER_MS_PER_ROW = 0.001;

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
  /** The changes up to this version cancel each other, and a wait has returned for that reason. So none may be shown. */
  #skipsUntil = 0n;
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
   * The time since the cluster last confirmed the copy. It does so about every 10 seconds, also without changes. So a
   * much higher age means that the copy may be stale.
   */
  get ageMs(): number {
    return uptimeMs() - Math.max(this.#loadedAt, this.#watch!.progressedAt);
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

  /**
   * Waits until the copy has the write with this version. If that has changed no row of the copy, the wait ends after a scan
   * of the keys has shown so.
   */
  async waitFor(version: bigint, options: CallOptions = {}): Promise<void> {
    check(options, CALL);
    checkValue('version', version, VERSION);
    if (this.#version >= version) return;
    let stop = (): void => {};
    const reached = new Promise<void>((resolve) => (stop = this.onChange(() => this.#version >= version && resolve())));
    const waiting = controllerOf(options.signal, this.#life.signal);
    const plan = this.#calls.plan({ ...options, signal: waiting.signal });
    const isSame = await within(
      Promise.race([reached, this.#untilSameAt(version, plan)]),
      timeLeft(plan),
      waiting.signal,
    );
    waiting.abort();
    stop();

    if (isSame || this.#version >= version) return;
    if (options.signal?.aborted || this.#life.signal.aborted) throw new MeridianError(cancelled(options.signal));
    throw errorOf('DEADLINE_EXCEEDED', `the mirror has not received the write with version ${version} in time`);
  }

  close(): void {
    this.#life.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  /** False if the wait has ended before. */
  async #untilSameAt(version: bigint, plan: Plan): Promise<boolean> {
    const firstMs = COMPARE_AFTER_MS + COMPARE_AFTER_MS_PER_ROW * this.#rows.size;
    for (let pauseMs = firstMs; await sleep(pauseMs, plan.signal); pauseMs *= 2) {
      // After an error, the watch may still bring the version.
      if (await this.#skipTo(version, plan).catch(() => false)) return true;
    }
    return false;
  }

  /** Succeeds if the range had the rows of the copy at a later version: none is newer, and none is missing. */
  async #skipTo(at: bigint, plan: Plan): Promise<boolean> {
    const copiedAt = this.#version;
    let missing = this.#rows.size;
    const reading = new Reading(this.#calls, this.#keyspace, { at });
    const scanner = new Scanner(reading, scanOf({ ...this.#source, keysOnly: true }));
    do {
      const { rows } = await scanner.next(plan);
      if (rows.some(({ version }) => version > copiedAt)) return false;
      missing -= rows.length;
    } while (scanner.hasMore);

    // After an error, the rows are being read again, possibly at an earlier version.
    if (missing !== 0 || this.#version !== copiedAt || this.#error) return false;
    if (at > this.#skipsUntil) this.#skipsUntil = at;
    return true;
  }

  #moveTo(version: bigint): void {
    this.#version = version > this.#skipsUntil ? version : this.#skipsUntil;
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
    this.#skipsUntil = 0n;
    this.#watch = watch;
    this.#loadedAt = uptimeMs();
    this.#moveTo(watch.resolved);
    return watch;
  }

  async #follow(first: Watch | undefined): Promise<void> {
    do {
      try {
        using watch = first ?? (await this.#load());
        for (first = undefined; ; this.#moveTo(watch.resolved)) {
          for (const event of await watch.next()) {
            if (event.version <= this.#skipsUntil) continue;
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
