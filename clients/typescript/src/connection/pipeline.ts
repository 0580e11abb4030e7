import type { ClientDuplexStream } from '@grpc/grpc-js';
import { Failure, cancelled, failureOfReply, isMismatch, withOutcome } from '../errors.js';
import { type PipelineReply, type Reply, RequestTrace } from '../generated/meridian/v1/kv.js';
import type { Trace, TraceContext } from '../hooks.js';
import { onAbort } from '../signals.js';
import type { Turns } from './turns.js';
import { finish, takeWriter } from './writers.js';

/** A message takes further requests while it stays below this size. */
const MESSAGE_BYTES = 256 << 10;
/** Room in a message for the fields around a request, and for its trace context. */
const ENVELOPE_BYTES = 64;
const TRACE_BYTES = 640;
/** The tags of `PipelineRequest` and of `Request`. The rest of a request is encoded once for all its attempts. */
const TAGS = { requests: 10, seen: 17, traces: 26, id: 8, deadlineMs: 16 };

/** The share of a call's time that a node gets. It gives up a little earlier than the client, so that its error arrives. */
export const SHARE_OF_NODE = 0.9;

/** What an attempt needs to know of its call. */
export interface Caller {
  /** By `performance.now()`. */
  deadline: number;
  signal: AbortSignal | undefined;
  trace: Trace | undefined;
}

export type PipelineStream = ClientDuplexStream<Uint8Array, PipelineReply>;

/** What a pipeline needs of its link. */
export interface Carrier {
  open(): PipelineStream;
  /** Returns the highest version in any answer. */
  seen(): bigint;
  noteSend(): void;
  turns: Turns;
}

/** A request that waits for its answer. */
interface Attempt {
  id: number;
  body: Uint8Array;
  context: TraceContext | undefined;
  limitMs: number;
  began: number;
  deadline: number;
  resolve(answer: Reply | Failure): void;
}

/** Sends requests over one `Kv.Pipeline`, and gives each its answer. */
export class Pipeline {
  readonly #pending = new Map<number, Attempt>();
  readonly #unsent = new Set<Attempt>();
  #stream: PipelineStream | undefined;
  #lastId = 0;
  #flushIsDue = false;
  /** Whether the last request was answered in a message of its own, and no other one waits. */
  #isIdle = false;
  /** The bytes of messages that the stream has not passed to its socket. */
  #writingBytes = 0;
  /** Whether the flush waits until fewer bytes are being written. */
  #isFull = false;

  constructor(private readonly carrier: Carrier) {}

  get isOpen(): boolean {
    return this.#stream !== undefined;
  }

  /** When the oldest attempt began. Infinity if there is none. */
  get oldest(): number {
    for (const { began } of this.#pending.values()) return began;
    return Infinity;
  }

  /** Makes one attempt, for which the node has `limitMs`. A failure has the outcome that a write would have. */
  call(body: Uint8Array, bytesMax: number, limitMs: number, caller: Caller): Promise<Reply | Failure> {
    return new Promise((resolve) => {
      const room = bytesMax - body.length - ENVELOPE_BYTES;
      if (room < 0) {
        const message = `the request has ${body.length} bytes, and a node accepts ${bytesMax}`;
        return resolve(new Failure('BATCH_TOO_LARGE', message, { outcome: 'not applied' }));
      }
      const { deadline, signal, trace } = caller;
      const context = room < TRACE_BYTES ? undefined : trace?.context;
      const began = performance.now();
      const attempt: Attempt = { id: ++this.#lastId, body, context, limitMs, began, deadline, resolve };
      this.#pending.set(attempt.id, attempt);
      this.#unsent.add(attempt);
      this.#flushSoon();
      if (!signal) return;
      const stop = onAbort(signal, () => this.#abandon(attempt, cancelled(signal)));
      attempt.resolve = (answer) => {
        stop();
        resolve(answer);
      };
    });
  }

  /** Fails the attempts whose calls have no time left. */
  expire(now: number, address: string): void {
    for (const attempt of this.#pending.values()) {
      if (now <= attempt.deadline) continue;
      this.#abandon(attempt, new Failure('DEADLINE_EXCEEDED', `${address} has not answered in time`));
    }
  }

  close(failure: Failure): void {
    for (const attempt of this.#pending.values()) this.#abandon(attempt, failure);
    this.#stream?.cancel();
  }

  #abandon(attempt: Attempt, failure: Failure): void {
    this.#pending.delete(attempt.id);
    const isUnsent = this.#unsent.delete(attempt);
    // A node of another cluster refuses the pipeline before it reads a request.
    attempt.resolve(withOutcome(failure, isUnsent || isMismatch(failure) ? 'not applied' : 'unknown'));
  }

  /** A lone caller does not wait for other events. Requests that it makes together still share a message. */
  #flushSoon(): void {
    if (this.#flushIsDue) return;
    this.#flushIsDue = true;
    if (this.#isIdle) process.nextTick(this.#flush);
    else setImmediate(this.#flush);
    this.#isIdle = false;
  }

  /** Sends the requests of this turn of the event loop, in as few messages as possible. */
  readonly #flush = (): void => {
    while (this.#unsent.size > 0) {
      const message = this.#nextMessage();
      if (!message) break;
      this.#stream ??= this.carrier.open().on('data', this.#receive);
      this.carrier.noteSend();
      this.carrier.turns.noteMessage(this.#pending.size === 1);
      this.#writingBytes += message.length;
      const hasRoom = this.#stream.write(message, () => this.#onWritten(message.length));
      // The stream takes 16 messages of any size, and a call that ends cannot take its request back from there.
      this.#isFull = this.#writingBytes >= MESSAGE_BYTES;
      if (this.#isFull) return;
      if (!hasRoom) return void this.#stream.once('drain', this.#flush);
    }
    this.#flushIsDue = false;
  };

  #onWritten(bytes: number): void {
    this.#writingBytes -= bytes;
    if (!this.#isFull || this.#writingBytes >= MESSAGE_BYTES) return;
    this.#isFull = false;
    this.#flush();
  }

  /** Fails the requests whose time is over, and returns nothing if no other waits. Timers may not have fired yet. */
  #nextMessage(): Uint8Array | undefined {
    const now = performance.now();
    const message = takeWriter().uint32(TAGS.seen).fixed64(this.carrier.seen());
    let bytes = 0;
    for (const attempt of this.#unsent) {
      const { id, body, context, deadline } = attempt;
      if (now >= deadline) {
        this.#abandon(attempt, new Failure('DEADLINE_EXCEEDED', 'the timeout has passed before the request was sent'));
        continue;
      }
      const limitMs = Math.min(attempt.limitMs, (deadline - now) * SHARE_OF_NODE);
      if (bytes > 0 && bytes + body.length > MESSAGE_BYTES) break;
      bytes += body.length + ENVELOPE_BYTES + (context ? TRACE_BYTES : 0);
      this.#unsent.delete(attempt);
      message.uint32(TAGS.requests).fork();
      message.uint32(TAGS.id).uint64(id);
      message.uint32(TAGS.deadlineMs).uint32(Math.ceil(limitMs));
      message.raw(body).join();
      if (context) RequestTrace.encode({ id: BigInt(id), ...context }, message.uint32(TAGS.traces).fork()).join();
    }
    return bytes > 0 ? finish(message) : undefined;
  }

  readonly #receive = ({ replies }: PipelineReply): void => {
    for (const reply of replies) {
      const id = Number(reply.id);
      const attempt = this.#pending.get(id);
      this.#pending.delete(id);
      attempt?.resolve(reply.error ? failureOfReply(reply.error) : reply);
    }
    this.#isIdle = replies.length === 1 && this.#pending.size === 0;
  };
}
