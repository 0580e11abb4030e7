import type { ServiceError } from '@grpc/grpc-js';
import type { Calls, Plan } from './calls.js';
import { Failure, MeridianError, failureOfStatus, isBrief } from './errors.js';
import { type RowChange, WatchRowsReply, WatchRowsRequest } from './generated/meridian/v1/kv.js';
import type { Link } from './link.js';
import { CALL, type CallOptions, FLAG, HEX, check } from './options.js';
import { RANGE, type Range, rangeOf } from './ranges.js';
import { Row } from './reads.js';
import { controllerOf, onAbort, sleep, within } from './signals.js';

/** A watch throws the error of its nodes when none has served it for this long. */
const FAILING_MAX_MS = 30_000;
/** A node that ends each stream after its first reply must not cause a busy loop. */
const REOPEN_MS = 50;

/** What to watch. The timeout limits only the beginning. */
export interface WatchOptions extends Range, CallOptions {
  /** Continues after this token, which may come from a program in another language. The options must be the same. */
  token?: string;
  /** Returns the changes of all partitions in the order of their versions, and never a part of a transaction. */
  ordered?: boolean;
  /** Asks for {@link WatchEvent.previous}. */
  previous?: boolean;
  /** Leaves out the values. */
  keysOnly?: boolean;
}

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
}

/**
 * Returns every change of some rows, once. It moves to another node by itself, and a slow reader needs no more memory.
 * Read it with `for await`, which closes it when you leave the loop, or with {@link Watch.next}.
 */
export class Watch implements AsyncIterable<WatchEvent>, Disposable {
  readonly #calls: Calls;
  readonly #request: WatchRowsRequest;
  readonly #life: AbortController;
  #token: string;
  /** Returns the next reply of the stream. Undefined after an error. */
  #read: (() => Promise<WatchRowsReply | Failure>) | undefined;
  /** The events of the last reply that were not returned yet, the first one last. */
  #rest: WatchEvent[] = [];
  /** @internal In an ordered watch: the last reply ends with this version. */
  resolved = 0n;

  private constructor(calls: Calls, keyspace: string, options: WatchOptions) {
    const { ordered, previous, keysOnly, token = '' } = options;
    const fields = { keyspace, range: rangeOf(options), ordered, previous, keysOnly, token: Buffer.from(token, 'hex') };
    this.#calls = calls;
    this.#request = WatchRowsRequest.create(fields);
    this.#life = controllerOf(options.signal, calls.life.signal);
    this.#token = token;
  }

  /** @internal */
  static async begin(calls: Calls, keyspace: string, options: WatchOptions): Promise<Watch> {
    check(options, { ...RANGE, ...CALL, token: HEX, ordered: FLAG, previous: FLAG, keysOnly: FLAG });
    const watch = new Watch(calls, keyspace, options);
    try {
      watch.#accept(await watch.#open(calls.plan(options)));
      return watch;
    } catch (error) {
      watch.close();
      throw error;
    }
  }

  /**
   * The token to continue after the events that `next` has returned. During `for await` it moves with the last event of
   * each batch, so a continued watch may repeat the events before.
   */
  get token(): string {
    return this.#token;
  }

  /**
   * Waits for the next batch of events. Store {@link Watch.token} together with their effect, and each takes effect
   * once. Only one call may wait at a time.
   *
   * `HISTORY_COMPACTED` says that the changes are no longer known: read the rows again, and begin a new watch. After
   * other errors, the next call continues at the same place.
   */
  async next(): Promise<WatchEvent[]> {
    await this.#fill();
    return this.#take(this.#rest.length);
  }

  /** Ends without an error after `close` or the signal. */
  async *[Symbol.asyncIterator](): AsyncGenerator<WatchEvent, void> {
    try {
      for (;;) {
        await this.#fill();
        yield this.#take(1)[0]!;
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

  #take(count: number): WatchEvent[] {
    const events = this.#rest.splice(this.#rest.length - count).reverse();
    if (this.#rest.length === 0) this.#token = this.#request.token.toString('hex');
    return events;
  }

  #accept({ changes, token, resolved }: WatchRowsReply): void {
    [this.#request.token, this.resolved] = [token, resolved];
    this.#rest = changes.map((change) => new WatchEvent(change)).reverse();
    for (const { version } of changes) this.#calls.nodes.see(version);
    this.#take(0);
  }

  async #fill(): Promise<void> {
    while (this.#rest.length === 0) {
      const reply = await this.#read?.();
      if (reply instanceof Failure) {
        this.#read = undefined;
        if (!isBrief(reply)) throw new MeridianError(reply);
        await sleep(REOPEN_MS, this.#life.signal);
      } else {
        this.#accept(reply ?? (await this.#open(this.#calls.plan({ timeoutMs: FAILING_MAX_MS }))));
      }
    }
  }

  /** Begins a stream at the last token, and returns its first reply. */
  #open(plan: Plan): Promise<WatchRowsReply> {
    return this.#calls.retry({ ...plan, signal: this.#life.signal }, async (link, limitMs) => {
      const life = controllerOf(this.#life.signal, link.signal);
      const read = this.#stream(link, life);
      const first =
        (await within(read(), limitMs)) ?? new Failure('DEADLINE_EXCEEDED', 'the watch has not begun in time');
      if (first instanceof Failure) life.abort();
      else this.#read = read;
      return first;
    });
  }

  #stream(link: Link, life: AbortController): () => Promise<WatchRowsReply | Failure> {
    const ended = new Failure('UNREACHABLE', `${link.address} has ended the watch`);
    if (life.signal.aborted || !link.isUsable) return () => Promise.resolve(ended);
    const stream = link.stream('Kv/WatchRows', WatchRowsRequest, WatchRowsReply, this.#request);
    const replies = stream[Symbol.asyncIterator]() as AsyncIterator<WatchRowsReply, undefined>;
    let failure = ended;
    stream.on('error', (error: ServiceError) => (failure = failureOfStatus(link.address, error)));
    link.watches++;
    // A stream with unread replies reports its end only after them.
    onAbort(life.signal, () => (link.watches--, stream.cancel(), stream.destroy()));
    return async () => {
      const { value } = await replies.next().catch(() => ({ value: undefined }));
      if (!value) life.abort();
      return value ?? failure;
    };
  }
}
