import type { ServiceError } from '@grpc/grpc-js';
import { Failure, failureOfStatus } from '../errors.js';
import type { Trace } from '../hooks.js';
import { controllerOf, onAbort } from '../signals.js';
import type { Link } from './link.js';
import type { Method } from './methods.js';

/** One call with many replies on one link. It ends with the link, with `signal`, or with `close`. */
export class ReplyStream<Q, A> {
  readonly #life: AbortController;
  readonly #replies: AsyncIterator<A, undefined> | undefined;
  #failure: Failure | undefined;

  constructor(
    readonly link: Link,
    method: Method<Q, A>,
    request: Q,
    signal: AbortSignal | undefined,
    trace: Trace | undefined,
  ) {
    this.#life = controllerOf(signal, link.signal);
    if (this.#life.signal.aborted || !link.isUsable) return;
    const stream = link.stream(method, request, trace);
    this.#replies = stream[Symbol.asyncIterator]() as AsyncIterator<A, undefined>;
    stream.on('error', (error: ServiceError) => {
      if (!this.#life.signal.aborted) this.#failure = failureOfStatus(link.address, error);
    });
    link.streams++;
    onAbort(this.#life.signal, () => {
      link.streams--;
      stream.cancel();
      // A stream with unread replies reports its end only after them.
      stream.destroy();
    });
  }

  /** Returns the next reply, or why the stream has ended. */
  async next(): Promise<A | Failure> {
    const result = await this.#replies?.next().catch(() => undefined);
    if (result?.value) return result.value;
    this.close();
    return this.#failure ?? new Failure('UNREACHABLE', `the stream from ${this.link.address} has ended`);
  }

  close(): void {
    this.#life.abort();
  }
}
