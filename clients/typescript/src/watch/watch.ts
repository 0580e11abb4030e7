import { type Calls, type Plan, timeLeft } from '../calls.js';
import { WATCH_ROWS } from '../connection/methods.js';
import { ReplyStream } from '../connection/stream.js';
import { uptimeMs } from '../connection/uptime.js';
import { Failure, MeridianError, cancelled } from '../errors.js';
import { type RowChange, type WatchRowsReply, WatchRowsRequest } from '../generated/meridian/v1/kv.js';
import { CALL, type CallOptions, FLAG, HEX, type Rules } from '../options.js';
import { RANGE, type Range, rangeOf } from '../ranges.js';
import { Row, type RowJson } from '../reads.js';
import { controllerOf, sleep, within } from '../signals.js';
import { PATIENCE_S, Patience } from './patience.js';

/** A node that ends each stream after its first reply must not cause a busy loop. */
const REOPEN_MS = 50;

/** What to watch. The timeout limits only the beginning. */
export interface WatchOptions extends Range, CallOptions {
  /** Continues after this token, which may come from a program in another language. The range must be the same. */
  token?: string | undefined;
  /** Returns all changes of a transaction in one batch, however many they are. Without it, that holds up to 8 MiB. */
  ordered?: boolean;
  /**
   * Returns the changes of each partition as they come, also while another partition has no quorum. Only the changes of one key
   * keep their order, and those of a transaction can come apart.
   */
  unordered?: boolean;
  /** Asks for {@link WatchEvent.previous}. */
  previous?: boolean;
  /** Leaves out the values. */
  keysOnly?: boolean;
}

export const WATCH: Rules<WatchOptions> = {
  ...RANGE,
  ...CALL,
  token: HEX,
  ordered: FLAG,
  unordered: FLAG,
  previous: FLAG,
  keysOnly: FLAG,
};

/** A row after a change. If it was removed, only key and version are set. */
export class WatchEvent extends Row {
  readonly removed: boolean;
  /** The row before the change, if it was asked for and there was one. */
  readonly previous: Row | undefined;

  /** @internal */
  constructor(change: RowChange) {
    super(change);
    this.removed = change.removed;
    this.previous = change.previous && new Row(change.previous);
  }

  override toJSON(): RowJson & { removed: boolean; previous?: RowJson } {
    return { ...super.toJSON(), removed: this.removed, previous: this.previous?.toJSON() };
  }
}

/**
 * Returns every change of some rows once, in the order of versions. It moves to another node by itself, and a slow reader
 * needs no more memory. Read it with `for await`, which closes it when you leave the loop, or with {@link Watch.next}.
 */
export class Watch implements AsyncIterable<WatchEvent>, Disposable {
  readonly #calls: Calls;
  readonly #request: WatchRowsRequest;
  readonly #life: AbortController;
  #token: string;
  /** Undefined after an error. */
  #stream: ReplyStream<WatchRowsRequest, WatchRowsReply> | undefined;
  /** Ends the current stream, or the attempts to open one. */
  #streamLife: AbortController | undefined;
  /** The changes of a reply whose last part has not arrived. */
  #parts: RowChange[] = [];
  /** The events of the last reply that were not returned yet, the first one last. */
  #rest: WatchEvent[] = [];
  /** @internal With `ordered`: the last reply ends with this version. */
  resolved = 0n;
  /** @internal When the last whole reply arrived that was progress, by `uptimeMs()`. */
  progressedAt = 0;

  private constructor(calls: Calls, keyspace: string, options: WatchOptions) {
    const { ordered, unordered, previous, keysOnly, token = '' } = options;
    const fields = { keyspace, range: rangeOf(options), ordered, unordered, previous, keysOnly };
    this.#calls = calls;
    this.#request = WatchRowsRequest.create({ ...fields, token: Buffer.from(token, 'hex'), parts: true });
    this.#life = controllerOf(options.signal, calls.life.signal);
    this.#token = token;
  }

  /** @internal */
  static async begin(calls: Calls, keyspace: string, options: WatchOptions, plan: Plan): Promise<Watch> {
    const watch = new Watch(calls, keyspace, options);
    try {
      watch.#accept(await watch.#open(plan));
      return watch;
    } catch (error) {
      watch.close();
      throw error;
    }
  }

  /**
   * The token to continue after the events that `next` has returned. During `for await` it moves when the body of the loop
   * has finished the last event of a batch. So a continued watch may repeat events, and skips none whose handling threw.
   */
  get token(): string {
    return this.#token;
  }

  /**
   * Waits for the next batch of events. Store {@link Watch.token} together with their effect, and each takes effect
   * once. Only one call may wait at a time. It fails if no node has served the watch for 30 seconds.
   *
   * `HISTORY_COMPACTED` says that the changes are no longer known: read the rows again, and begin a new watch. After
   * other errors, the next call continues at the same place.
   */
  async next(): Promise<WatchEvent[]> {
    await this.#fill();
    const events = this.#rest.splice(0).reverse();
    this.#moveToken();
    return events;
  }

  /** Ends without an error after `close` or the signal. */
  async *[Symbol.asyncIterator](): AsyncGenerator<WatchEvent, void> {
    try {
      for (;;) {
        await this.#fill();
        yield this.#rest.pop()!;
        this.#moveToken();
      }
    } catch (error) {
      if (!this.#life.signal.aborted) throw error;
    } finally {
      this.close();
    }
  }

  close(): void {
    this.#life.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #moveToken(): void {
    if (this.#rest.length === 0) this.#token = this.#request.token.toString('hex');
  }

  #accept({ changes, token, resolved, more }: WatchRowsReply): void {
    for (const change of changes) this.#parts.push(change);
    if (more) return;
    for (const { version } of this.#parts) this.#calls.dialer.see(version);
    this.#rest = this.#parts.map((change) => new WatchEvent(change)).reverse();
    this.#parts = [];
    this.#request.token = token;
    this.resolved = resolved;
    this.#moveToken();
  }

  /** Waits until there are events. */
  async #fill(): Promise<void> {
    if (this.#rest.length > 0) return;
    using patience = new Patience(() => this.#streamLife?.abort());
    patience.listenTo(this.#stream?.link);
    // The patience ends this plan, because the time of a paused process must not count.
    const plan = this.#calls.plan({ timeoutMs: Infinity, signal: this.#life.signal });
    while (this.#rest.length === 0) {
      const isFirst = !this.#stream;
      const reply = await this.#nextReply(plan, patience);
      if (!reply) continue;
      this.#accept(reply);
      // A node answers a new stream also if it cannot serve it.
      if (isFirst && reply.changes.length === 0) continue;
      patience.noteProgress();
      plan.last = undefined;
      if (!reply.more) this.progressedAt = uptimeMs();
    }
  }

  /** Returns the next reply, from a new stream if there is none. Undefined if the stream has broken. */
  async #nextReply(plan: Plan, patience: Patience): Promise<WatchRowsReply | undefined> {
    if (this.#life.signal.aborted) throw new MeridianError(cancelled(this.#life.signal));
    if (patience.isOver) {
      this.#stream = undefined;
      throw new MeridianError(
        plan.last ?? new Failure('UNREACHABLE', `no node has served the watch for ${PATIENCE_S} s`),
      );
    }
    const stream = this.#stream;
    if (!stream) return this.#reopen(plan, patience);
    const reply = await stream.next();
    if (!(reply instanceof Failure)) return reply;
    this.#stream = undefined;
    if (patience.isOver || this.#life.signal.aborted) return undefined;
    plan.last = reply;
    const { signal } = this.#streamLife!;
    const mayPass = await this.#calls.recover(stream.link, reply, { ...plan, signal });
    if (!mayPass && !signal.aborted) throw new MeridianError(reply);
    await sleep(Math.max(REOPEN_MS, reply.retryAfterMs ?? 0), signal);
    return undefined;
  }

  async #reopen(plan: Plan, patience: Patience): Promise<WatchRowsReply | undefined> {
    const attempts = { ...plan };
    try {
      return await this.#open(attempts, patience);
    } catch (error) {
      if (!patience.isOver) throw error;
      return undefined;
    } finally {
      if (attempts.last?.kind !== 'DEADLINE_EXCEEDED') plan.last = attempts.last;
    }
  }

  /** Begins a stream at the last token, and returns its first reply. */
  #open(plan: Plan, patience?: Patience): Promise<WatchRowsReply> {
    this.#parts = [];
    this.#streamLife?.abort();
    this.#streamLife = controllerOf(this.#life.signal);
    const { signal } = this.#streamLife;
    plan.signal = signal;
    return this.#calls.retry(plan, async (link) => {
      const stream = new ReplyStream(link, WATCH_ROWS, this.#request, signal, plan.trace);
      patience?.listenTo(link);
      const first = await within(stream.next(), timeLeft(plan), signal);
      if (first && !(first instanceof Failure)) this.#stream = stream;
      else stream.close();
      return first ?? new Failure('DEADLINE_EXCEEDED', 'the watch has not begun in time');
    });
  }
}
