import { BinaryWriter } from '@bufbuild/protobuf/wire';
import * as grpc from '@grpc/grpc-js';
import { Failure, cancelled, failureOfReply, failureOfStatus, isMismatch, withOutcome } from './errors.js';
import { PipelineReply, type Reply } from './generated/meridian/v1/kv.js';
import { ListEndpointsReply, ListEndpointsRequest } from './generated/meridian/v1/topology.js';
import type { Security } from './security.js';
import { controllerOf, onAbort } from './signals.js';

/** A message takes further requests while it stays below this size. */
const MESSAGE_BYTES = 256 << 10;
/** The largest answer is a batch of gets, or the changes of one transaction with their previous rows. */
const ANSWER_BYTES_MAX = 64 << 20;
/** Room in a message for the fields around a request. */
const ENVELOPE_BYTES = 64;
/** A node answers when the limit of an attempt has passed. This is the time for that answer to arrive. */
const ANSWER_SLACK_MS = 250;
/** One timer for all attempts costs less than one for each. */
const SWEEP_MS = 50;

/** The generated code of a message. */
export interface Codec<T> {
  create(fields: Partial<T>): T;
  encode(message: T): BinaryWriter;
  decode(bytes: Uint8Array): T;
}

/** A request that waits for its answer. */
interface Attempt {
  id: number;
  body: Uint8Array;
  limitMs: number;
  began: number;
  deadline: number;
  resolve(answer: Reply | Failure): void;
}

const bufferOf = (bytes: Uint8Array): Buffer => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);

/** The connection to one node, with one `Kv.Pipeline`. */
export class Link {
  readonly opened = performance.now();
  /** The first answer of the node. */
  greeting = ListEndpointsReply.create();
  watches = 0;
  readonly #life: AbortController;
  readonly #channel: grpc.Client;
  readonly #metadata = new grpc.Metadata();
  readonly #pending = new Map<number, Attempt>();
  readonly #unsent = new Set<Attempt>();
  #pipeline: grpc.ClientDuplexStream<Uint8Array, PipelineReply> | undefined;
  #lastId = 0;
  #heard = 0;
  #flushIsDue = false;
  #sweeper: NodeJS.Timeout | undefined;
  #isRetired = false;
  #failure: Failure | undefined;

  /**
   * `target` is one IP address of `address`. The link ends with `signal`. `seen` returns the highest version in any
   * answer.
   */
  constructor(
    readonly address: string,
    readonly target: string,
    { credentials, token, name }: Security,
    signal: AbortSignal,
    private readonly seen: () => bigint,
  ) {
    this.#channel = new grpc.Client(`dns:///${target}`, credentials, {
      'grpc.max_receive_message_length': ANSWER_BYTES_MAX,
      // A new link needs a new connection, and nothing repeats its requests behind its back.
      'grpc.use_local_subchannel_pool': 1,
      'grpc.enable_retries': 0,
      'grpc.enable_http_proxy': 0,
      'grpc.service_config_disable_resolution': 1,
      'grpc.default_authority': name || address,
      ...(name && { 'grpc.ssl_target_name_override': name }),
    });
    if (token) this.#metadata.set('authorization', `Bearer ${token}`);
    this.#life = controllerOf(signal);
    onAbort(this.signal, () => {
      this.#failure ??= new Failure('UNREACHABLE', `the connection to ${address} was closed`);
      for (const attempt of this.#pending.values()) this.#abandon(attempt, this.#failure);
      clearTimeout(this.#sweeper);
      this.#pipeline?.cancel();
      this.#channel.close();
    });
    this.#watchConnection(false);
  }

  /**
   * Keeps gRPC from reconnecting. The address may have a new owner, which only a new link checks. gRPC reports the end of
   * a connection in the same turn of the event loop, so no new one can be ready before.
   */
  #watchConnection(wasReady: boolean): void {
    if (this.signal.aborted) return;
    const channel = this.#channel.getChannel();
    if (!wasReady) {
      const state = channel.getConnectivityState(false);
      const isReady = state === grpc.connectivityState.READY;
      return channel.watchConnectivityState(state, Infinity, () =>
        queueMicrotask(() => this.#watchConnection(isReady)),
      );
    }
    this.#failure ??= new Failure('UNREACHABLE', `the connection to ${this.address} has ended`);
    channel.close();
    // A node that stops still answers on an open pipeline.
    if (this.#pipeline) this.retire();
    else this.close();
  }

  /** Names the cluster in all further calls. Nodes of other clusters refuse them. */
  expect(clusterId: string): void {
    this.#metadata.set('meridian-cluster', clusterId);
  }

  /** Whether the link takes new calls. */
  get isUsable(): boolean {
    return !this.#failure;
  }

  /** Aborts when the link has ended. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  close(): void {
    this.#life.abort();
  }

  /** Closes the link when its attempts have ended. */
  retire(): void {
    this.#isRetired = true;
    this.#sweepLater();
  }

  ping(ms: number): Promise<ListEndpointsReply | Failure> {
    return this.unary('Topology/ListEndpoints', ListEndpointsRequest, ListEndpointsReply, {}, ms);
  }

  unary<Q, A>(method: string, ask: Codec<Q>, answer: Codec<A>, fields: Partial<Q>, ms: number, signal?: AbortSignal) {
    return new Promise<A | Failure>((resolve) => {
      if (this.#failure) return resolve(this.#failure);
      const call = this.#channel.makeUnaryRequest(
        `/meridian.v1.${method}`,
        bufferOf,
        (bytes) => answer.decode(bytes),
        ask.encode(ask.create(fields)).finish(),
        this.#metadata,
        { deadline: Date.now() + ms },
        (error, reply) => {
          stops.forEach((stop) => stop());
          resolve(error ? failureOfStatus(this.address, error) : reply!);
        },
      );
      const stops = [signal, this.signal].map((one) => onAbort(one, () => call.cancel()));
    });
  }

  /** Opens a stream of answers. The link must be usable. */
  stream<Q, A>(method: string, ask: Codec<Q>, answer: Codec<A>, request: Q): grpc.ClientReadableStream<A> {
    const [path, body] = [`/meridian.v1.${method}`, ask.encode(request).finish()];
    return this.#channel.makeServerStreamRequest(path, bufferOf, (bytes) => answer.decode(bytes), body, this.#metadata);
  }

  /** Makes one attempt, which may take `limitMs`. A failure has the outcome that a write would have. */
  call(body: Uint8Array, limitMs: number, deadline: number, signal?: AbortSignal): Promise<Reply | Failure> {
    return new Promise((resolve) => {
      if (this.#failure) return resolve(withOutcome(this.#failure, 'not applied'));
      if (body.length + ENVELOPE_BYTES > this.greeting.messageBytesMax) {
        const message = `the request has ${body.length} bytes, and a node accepts ${this.greeting.messageBytesMax}`;
        return resolve(new Failure('BATCH_TOO_LARGE', message, { outcome: 'not applied' }));
      }
      const attempt: Attempt = { id: ++this.#lastId, body, limitMs, began: performance.now(), deadline, resolve };
      this.#pending.set(attempt.id, attempt);
      this.#unsent.add(attempt);
      this.#sweepLater();
      if (!this.#flushIsDue) setImmediate(this.#flush);
      this.#flushIsDue = true;
      if (!signal) return;
      const stop = onAbort(signal, () => this.#abandon(attempt, cancelled(signal)));
      attempt.resolve = (answer) => (stop(), resolve(answer));
    });
  }

  #abandon(attempt: Attempt, failure: Failure): void {
    this.#pending.delete(attempt.id);
    const isUnsent = this.#unsent.delete(attempt);
    // A node of another cluster refuses the pipeline before it reads a request.
    attempt.resolve(withOutcome(failure, isUnsent || isMismatch(failure) ? 'not applied' : 'unknown'));
  }

  /** Sends the requests of this turn of the event loop, in as few messages as possible. */
  readonly #flush = (): void => {
    while (this.#unsent.size > 0) {
      // PipelineRequest.seen, and each of PipelineRequest.requests with its id and its deadline_ms.
      const message = new BinaryWriter().uint32(17).fixed64(this.seen());
      let bytes = 0;
      for (const attempt of this.#unsent) {
        const { id, body, limitMs } = attempt;
        if (bytes > 0 && bytes + body.length > MESSAGE_BYTES) break;
        bytes += body.length + ENVELOPE_BYTES;
        this.#unsent.delete(attempt);
        message.uint32(10).fork().uint32(8).uint64(id).uint32(16).uint32(Math.ceil(limitMs)).raw(body).join();
      }
      this.#pipeline ??= this.#openPipeline();
      if (!this.#pipeline.write(message.finish())) return void this.#pipeline.once('drain', this.#flush);
    }
    this.#flushIsDue = false;
  };

  #openPipeline(): grpc.ClientDuplexStream<Uint8Array, PipelineReply> {
    const decode = (bytes: Buffer): PipelineReply => PipelineReply.decode(bytes);
    const pipeline = this.#channel.makeBidiStreamRequest('/meridian.v1.Kv/Pipeline', bufferOf, decode, this.#metadata);
    pipeline.on('data', ({ replies }: PipelineReply) => {
      this.#heard = performance.now();
      for (const reply of replies) {
        const attempt = this.#pending.get(Number(reply.id));
        this.#pending.delete(Number(reply.id));
        attempt?.resolve(reply.error ? failureOfReply(reply.error) : reply);
      }
    });
    pipeline.on('error', (error: grpc.ServiceError) => {
      const failure = failureOfStatus(this.address, error);
      // Another status may blame one request, so its kind must not reach the others.
      this.#failure ??= isMismatch(failure) ? failure : new Failure('UNREACHABLE', `${this.address}: ${error.details}`);
    });
    return pipeline.on('status', () => this.close());
  }

  #sweepLater(): void {
    if (!this.signal.aborted) this.#sweeper ??= setTimeout(this.#sweep, SWEEP_MS);
  }

  /** Fails the attempts that are late. While a node answers other requests, it is busy and not frozen. */
  readonly #sweep = (): void => {
    const [now, late] = [performance.now(), `${this.address} has not answered in time`];
    for (const attempt of this.#pending.values()) {
      if (now > attempt.deadline || now - Math.max(attempt.began, this.#heard) > attempt.limitMs + ANSWER_SLACK_MS) {
        this.#abandon(attempt, new Failure('DEADLINE_EXCEEDED', late));
      }
    }
    this.#sweeper = undefined;
    if (this.#pending.size > 0) this.#sweepLater();
    else if (this.#isRetired) this.close();
  };
}
