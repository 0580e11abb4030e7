import * as grpc from '@grpc/grpc-js';
import { Failure, failureOfStatus, isMismatch, withOutcome } from '../errors.js';
import { PipelineReply, type Reply } from '../generated/meridian/v1/kv.js';
import { ListEndpointsReply } from '../generated/meridian/v1/topology.js';
import { type Hooks, type Trace, report } from '../hooks.js';
import { controllerOf, onAbort, sleep } from '../signals.js';
import { Health, TICK_MS } from './health.js';
import { type Method, PING } from './methods.js';
import { type Caller, Pipeline, type PipelineStream } from './pipeline.js';
import type { Security } from './security.js';
import type { Turns } from './turns.js';
import { Wire } from './wire.js';

/** The largest answer is a batch of gets, or the changes of one transaction with their previous rows. */
const ANSWER_BYTES_MAX = 64 << 20;
/** A round trip carries at most one window, and gRPC does not enlarge its 64 KiB by itself. */
const WINDOW_BYTES = 4 << 20;
/** A ping is sent when silence or an attempt has lasted this long. It is also the least time between two pings. */
const PING_AFTER_MS = 500;
/** A watch is quiet for seconds, so only pings show that its node is frozen. */
const PING_WITH_WATCHES_MS = 1000;
const PING_IDLE_MS = 30_000;
/** Longer than any silence that a link tolerates. */
const PING_LIMIT_MS = 90_000;
/** The time that a link with a problem gets to finish its attempts. */
export const RETIRE_MS = 2000;

/** What all links of a client share. */
export interface LinkContext {
  turns: Turns;
  /** Ends the links. */
  signal: AbortSignal;
  hooks: Hooks;
  /** Returns the highest version in any answer. */
  seen: () => bigint;
  /** Called when a node has refused the token of a ping. */
  onRefusal: (link: Link) => void;
}

const bufferOf = (bytes: Uint8Array): Buffer => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);

/** The connection to one node. It judges its own health, and tells its owner with `onAlarm`. */
export class Link {
  /** The answer to the latest ping. */
  status = ListEndpointsReply.create();
  /** The last other nodes that this one has named. */
  neighbours: string[] = [];
  /** Why another node would serve better. Empty if this one serves. */
  trouble = '';
  isSilent = false;
  streams = 0;
  /** Until then, weak reads name no partition here. */
  suspectUntil = 0;
  /** Called again and again while the link is silent or has trouble. */
  onAlarm: (cause: string) => void = () => {};
  readonly token: string | undefined;
  readonly wire: Wire;
  readonly health: Health;
  readonly #life: AbortController;
  readonly #channel: grpc.Client;
  readonly #metadata = new grpc.Metadata();
  readonly #pipeline: Pipeline;
  /** The unary calls under way, the oldest first. */
  readonly #unaries = new Set<{ began: number }>();
  #isStarted = false;
  #ticker: NodeJS.Timeout | undefined;
  #wantsPing = false;
  #isPinging = false;
  #pingedAt = 0;
  /** A retired link is closed at this time at the latest. */
  #closeAt: number | undefined;
  #failure: Failure | undefined;

  /** `target` is one IP address of `address`. */
  constructor(
    readonly address: string,
    readonly target: string,
    { credentials, token, name }: Security,
    private readonly context: LinkContext,
  ) {
    this.token = token;
    this.wire = new Wire(credentials);
    this.health = new Health(this.wire);
    this.#channel = new grpc.Client(`dns:///${target}`, credentials, {
      'grpc.max_receive_message_length': ANSWER_BYTES_MAX,
      'grpc-node.flow_control_window': WINDOW_BYTES,
      // A new link needs a new connection, and nothing repeats its requests behind its back.
      'grpc.use_local_subchannel_pool': 1,
      'grpc.enable_retries': 0,
      'grpc.enable_http_proxy': 0,
      'grpc.service_config_disable_resolution': 1,
      'grpc.default_authority': name || address,
      ...(name && { 'grpc.ssl_target_name_override': name }),
    });
    this.wire.ownDials(this.#channel.getChannel());
    if (token) this.#metadata.set('authorization', `Bearer ${token}`);
    this.#pipeline = new Pipeline({
      open: () => this.#openPipeline(),
      seen: context.seen,
      turns: context.turns,
      noteSend: () => this.#noteSend(),
    });
    this.#life = controllerOf(context.signal);
    onAbort(this.signal, () => this.#release());
    this.#watchConnection(false);
  }

  /** Whether the link takes new calls. */
  get isUsable(): boolean {
    return !this.#failure;
  }

  /** Aborts when the link has ended. */
  get signal(): AbortSignal {
    return this.#life.signal;
  }

  /** Names the cluster in all further calls. Nodes of other clusters refuse them. */
  expect(clusterId: string): void {
    this.#metadata.set('meridian-cluster', clusterId);
  }

  /** Begins to judge the link, after its node has proved its cluster. */
  start(): void {
    this.#isStarted = true;
    report(this.context.hooks, 'connected', this.address);
    // The time of the greeting includes the handshakes, so it is more than a round trip.
    void this.#checkNode();
    void this.#pingRegularly();
  }

  close(cause: string): void {
    this.#refuseCalls(cause);
    this.#life.abort();
  }

  /** Closes the link when its attempts have ended, or after `ms`. */
  retire(ms: number): void {
    this.#closeAt = Math.min(this.#closeAt ?? Infinity, performance.now() + ms);
    this.#tickLater();
  }

  /** Takes no new calls, and retires the link. */
  drain(cause: string): void {
    this.#refuseCalls(cause);
    this.retire(RETIRE_MS);
  }

  noteTrouble(trouble: string): void {
    this.trouble = trouble;
    if (trouble) this.onAlarm(trouble);
  }

  pingSoon(): void {
    this.#wantsPing = true;
    this.#tickLater();
  }

  /** Asks the node for its status. */
  async ping(ms: number, signal?: AbortSignal): Promise<ListEndpointsReply | Failure> {
    const began = performance.now();
    const reply = await this.#request(PING, {}, ms, signal, undefined);
    if (reply instanceof Failure) return reply;
    this.health.notePing(performance.now() - began);
    this.status = reply;
    if (reply.addresses.length > 0) this.neighbours = reply.addresses;
    this.noteTrouble(reply.trouble);
    return reply;
  }

  /** Makes one attempt over the pipeline. */
  call(body: Uint8Array, limitMs: number, caller: Caller): Promise<Reply | Failure> {
    if (this.#failure) return Promise.resolve(withOutcome(this.#failure, 'not applied'));
    this.#tickLater();
    return this.#pipeline.call(body, Number(this.status.messageBytesMax), limitMs, caller);
  }

  /** Makes one attempt as a gRPC call of its own. */
  async unary<Q, A>(method: Method<Q, A>, fields: Partial<Q>, ms: number, caller?: Caller): Promise<A | Failure> {
    const attempt = { began: performance.now() };
    this.#unaries.add(attempt);
    try {
      return await this.#request(method, fields, ms, caller?.signal, caller?.trace);
    } finally {
      this.#unaries.delete(attempt);
    }
  }

  /** Opens a stream of answers. The link must be usable. */
  stream<Q, A>(method: Method<Q, A>, fields: Partial<Q>, trace?: Trace): grpc.ClientReadableStream<A> {
    this.#noteSend();
    const body = method.encode(fields);
    return this.#channel.makeServerStreamRequest(method.path, bufferOf, this.#decoder(method), body, this.#with(trace));
  }

  #request<Q, A>(method: Method<Q, A>, fields: Partial<Q>, ms: number, signal?: AbortSignal, trace?: Trace) {
    return new Promise<A | Failure>((resolve) => {
      if (this.#failure) return resolve(this.#failure);
      this.#noteSend();
      const call = this.#channel.makeUnaryRequest(
        method.path,
        bufferOf,
        this.#decoder(method),
        method.encode(fields),
        this.#with(trace),
        { deadline: Date.now() + ms },
        (error, reply) => {
          stops.forEach((stop) => stop());
          if (!error) resolve(reply!);
          else resolve(this.signal.aborted ? this.#failure! : failureOfStatus(this.address, error));
        },
      );
      const stops = [signal, this.signal].map((one) => onAbort(one, () => call.cancel()));
    });
  }

  #with(trace: Trace | undefined): grpc.Metadata {
    if (!trace?.context) return this.#metadata;
    const metadata = this.#metadata.clone();
    metadata.set('traceparent', trace.context.traceparent);
    if (trace.context.tracestate) metadata.set('tracestate', trace.context.tracestate);
    return metadata;
  }

  #decoder<A>(codec: { decode(bytes: Uint8Array): A }): (bytes: Buffer) => A {
    return (bytes) => {
      this.wire.addMessage(bytes);
      return codec.decode(bytes);
    };
  }

  #openPipeline(): PipelineStream {
    const metadata = this.#metadata.clone();
    metadata.set('meridian-heartbeats', '1');
    const decode = this.#decoder(PipelineReply);
    const stream = this.#channel.makeBidiStreamRequest('/meridian.v1.Kv/Pipeline', bufferOf, decode, metadata);
    stream.on('error', (error: grpc.ServiceError) => {
      const failure = failureOfStatus(this.address, error);
      // Another status may blame one request, so its kind must not reach the others.
      if (isMismatch(failure)) this.#failure ??= failure;
      else this.#refuseCalls(error.details);
    });
    return stream.on('status', () => this.close('the node has ended the pipeline'));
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
    channel.close();
    // A node that stops still answers on an open pipeline.
    if (this.#pipeline.isOpen) this.drain('the connection has ended');
    else this.close('the connection has ended');
  }

  #refuseCalls(cause: string): Failure {
    return (this.#failure ??= new Failure('UNREACHABLE', `${this.address}: ${cause}`));
  }

  #release(): void {
    const failure = this.#refuseCalls('the client has closed the connection');
    clearTimeout(this.#ticker);
    this.#pipeline.close(failure);
    this.#channel.close();
    // gRPC reports the address of a new channel in the next turn. If the channel is closed by then, it would dial for ever.
    setImmediate(() => this.#channel.close());
    this.wire.close();
    if (this.#isStarted) report(this.context.hooks, 'closed', this.address, failure.message);
  }

  #noteSend(): void {
    this.health.noteSend();
    this.#tickLater();
  }

  /** One timer for all attempts costs less than one for each. It runs only while there is something to wait for. */
  #tickLater(): void {
    if (this.#isStarted && !this.signal.aborted) this.#ticker ??= setTimeout(this.#tick, TICK_MS);
  }

  readonly #tick = (): void => {
    this.#ticker = undefined;
    const now = performance.now();
    this.#pipeline.expire(now, this.address);
    const [unary] = this.#unaries;
    const oldest = Math.min(this.#pipeline.oldest, unary?.began ?? Infinity);
    const hasAttempts = oldest < Infinity;
    this.health.tick(now, hasAttempts);
    this.#judgeSilence();
    if (this.#closeAt !== undefined && (!hasAttempts || now >= this.#closeAt || this.isSilent)) {
      return this.close('the connection is not needed any more');
    }
    if (Math.max(this.health.silenceMs, now - oldest) >= PING_AFTER_MS) this.#wantsPing = true;
    if (this.#wantsPing && now - this.#pingedAt >= PING_AFTER_MS) void this.#checkNode();
    if (hasAttempts || this.health.isOwed || this.#wantsPing) this.#tickLater();
  };

  #judgeSilence(): void {
    const wasSilent = this.isSilent;
    this.isSilent = this.health.isSilent;
    if (!this.isSilent) return;
    const cause = `no byte has arrived for ${Math.round(this.health.silenceMs)} ms`;
    if (!wasSilent) report(this.context.hooks, 'silent', this.address, cause);
    this.onAlarm(cause);
  }

  /** Sends a ping, unless one is under way. */
  async #checkNode(): Promise<void> {
    this.#wantsPing = false;
    if (this.#isPinging) return;
    this.#isPinging = true;
    this.#pingedAt = performance.now();
    const reply = await this.ping(PING_LIMIT_MS);
    this.#isPinging = false;
    if (!(reply instanceof Failure) || !this.isUsable) return;
    if (reply.kind === 'UNAUTHENTICATED') this.context.onRefusal(this);
    else this.noteTrouble(reply.message);
  }

  async #pingRegularly(): Promise<void> {
    while (await sleep(PING_WITH_WATCHES_MS, this.signal)) {
      if (this.streams > 0 || performance.now() - this.#pingedAt >= PING_IDLE_MS) this.pingSoon();
    }
  }
}
