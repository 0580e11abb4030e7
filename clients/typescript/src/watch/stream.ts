import type { ServiceError } from '@grpc/grpc-js';
import type { Link } from '../connection/link.js';
import { WATCH_ROWS } from '../connection/methods.js';
import { Failure, failureOfStatus } from '../errors.js';
import type { WatchRowsReply, WatchRowsRequest } from '../generated/meridian/v1/kv.js';
import type { Trace } from '../hooks.js';
import { controllerOf, onAbort } from '../signals.js';

/** One `Kv.WatchRows` on one link. It ends with the link, with `signal`, or with `close`. */
export class RowStream {
  readonly #life: AbortController;
  readonly #replies: AsyncIterator<WatchRowsReply, undefined> | undefined;
  #failure: Failure | undefined;

  constructor(
    readonly link: Link,
    request: WatchRowsRequest,
    signal: AbortSignal,
    trace: Trace | undefined,
  ) {
    this.#life = controllerOf(signal, link.signal);
    if (this.#life.signal.aborted || !link.isUsable) return;
    const stream = link.stream(WATCH_ROWS, request, trace);
    this.#replies = stream[Symbol.asyncIterator]() as AsyncIterator<WatchRowsReply, undefined>;
    stream.on('error', (error: ServiceError) => {
      if (!this.#life.signal.aborted) this.#failure = failureOfStatus(link.address, error);
    });
    link.watches++;
    onAbort(this.#life.signal, () => {
      link.watches--;
      stream.cancel();
      // A stream with unread replies reports its end only after them.
      stream.destroy();
    });
  }

  /** Returns the next reply, or why the stream has ended. */
  async next(): Promise<WatchRowsReply | Failure> {
    const result = await this.#replies?.next().catch(() => undefined);
    if (result?.value) return result.value;
    this.close();
    return this.#failure ?? new Failure('UNREACHABLE', `the watch at ${this.link.address} has ended`);
  }

  close(): void {
    this.#life.abort();
  }
}
