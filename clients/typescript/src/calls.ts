import {
  Failure,
  MeridianError,
  type Outcome,
  blamesNode,
  cancelled,
  errorOf,
  isBrief,
  withOutcome,
} from './errors.js';
import { type Reply, Request, type WriteSession } from './generated/meridian/v1/kv.js';
import { Identity } from './identity.js';
import type { Link } from './link.js';
import { Nodes } from './nodes.js';
import type { CallOptions } from './options.js';
import type { SecurityOptions } from './security.js';
import { sleep, within } from './signals.js';
import { Numbers } from './write-sessions.js';

/** The limit of the first attempt. It doubles after each timeout, so that slow requests end, too. */
export const [ATTEMPT_FIRST_MS, ATTEMPT_MAX_MS] = [2000, 3_600_000];
export const PAUSE_MAX_MS = 250;
/** What a call needs beside its request, for `pendingBytesMax`. */
const CALL_BYTES = 1 << 10;
/** A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock. */
const SESSIONS_MAX = 3;

/** The limits of one call. */
export interface Plan {
  /** By `performance.now()`. */
  deadline: number;
  signal: AbortSignal | undefined;
  attemptMs: number;
}

/** An operation of the pipeline. */
export type Op = Omit<Parameters<typeof Request.create>[0] & {}, 'id' | 'deadlineMs'>;

/** Makes calls, with retries. */
export class Calls {
  readonly life = new AbortController();
  readonly nodes: Nodes;
  #numbers: Numbers | undefined;
  #pendingBytes = 0;

  constructor(
    addresses: readonly string[],
    private readonly settings: SecurityOptions & { timeoutMs: number; pendingBytesMax: number; clusterId?: string },
  ) {
    this.nodes = new Nodes(addresses, new Identity(settings.clusterId), settings, this.life.signal);
  }

  plan({ timeoutMs = this.settings.timeoutMs, signal }: CallOptions): Plan {
    return { deadline: performance.now() + timeoutMs, signal, attemptMs: ATTEMPT_FIRST_MS };
  }

  /** Makes attempts until one succeeds, an error is final, or the deadline passes. */
  async retry<T>(
    { deadline, signal, attemptMs }: Plan,
    attempt: (link: Link, limitMs: number) => Promise<T | Failure>,
    isWrite = false,
  ): Promise<T> {
    const left = (): number => deadline - performance.now();
    let last: Failure | undefined;
    let outcome: Outcome = 'not applied';
    for (let count = 1; !signal?.aborted && !this.life.signal.aborted && left() > 0; count++) {
      const link = this.nodes.ready(count > 1) ?? (await within(this.nodes.search(), left(), signal, this.life.signal));
      if (!link) break;
      // The node gives up a little earlier than the client, so that its error arrives.
      const result =
        link instanceof Failure ? link : await attempt(link, Math.max(1, Math.min(attemptMs, left() * 0.9)));
      if (!(result instanceof Failure)) return result;
      if (!(link instanceof Failure)) {
        // The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
        const told = result.metadata?.['this_attempt'] ?? result.outcome;
        if (told !== 'not applied') outcome = result.outcome ?? 'unknown';
        // A new connection reads the token file again.
        if ((blamesNode(result) && !signal?.aborted) || result.kind === 'UNAUTHENTICATED') this.nodes.leave(link);
      }
      const isTimeout = result.kind === 'DEADLINE_EXCEEDED' || result.kind === 'OUTCOME_UNKNOWN';
      if (isTimeout) attemptMs = Math.min(2 * attemptMs, ATTEMPT_MAX_MS);
      // NO_QUORUM tells the caller more than the timeout of the last attempt.
      if (!last || !isTimeout) last = result;
      const pause = Math.max(result.retryAfterMs ?? 0, Math.min(10 * count, PAUSE_MAX_MS)) * (1 + Math.random() / 2);
      if (!isBrief(result) || pause >= left()) break;
      await sleep(pause, signal, this.life.signal);
    }
    if (signal?.aborted || this.life.signal.aborted) last = cancelled(signal);
    last = withOutcome(
      last ?? new Failure('DEADLINE_EXCEEDED', 'the timeout has passed'),
      isWrite ? outcome : undefined,
    );
    if (last.kind === 'DEADLINE_EXCEEDED' && last.outcome === 'unknown') last.kind = 'OUTCOME_UNKNOWN';
    throw new MeridianError(last);
  }

  /** Sends a request over the pipeline. */
  async send(plan: Plan, op: Op, isWrite = false): Promise<Reply> {
    const body = Request.encode(Request.create(op)).finish();
    const bytes = body.length + CALL_BYTES;
    if (this.#pendingBytes + bytes > this.settings.pendingBytesMax) {
      const more = { outcome: isWrite ? ('not applied' as const) : undefined, retryAfterMs: PAUSE_MAX_MS };
      throw errorOf('OVERLOADED', 'too many calls of this client wait for answers', more);
    }
    this.#pendingBytes += bytes;
    try {
      return await this.retry(plan, (link, limitMs) => link.call(body, limitMs, plan.deadline, plan.signal), isWrite);
    } finally {
      this.#pendingBytes -= bytes;
    }
  }

  /** Sends a write under one sequence number, so that it is applied once. */
  async write(plan: Plan, op: (session: WriteSession) => Op): Promise<Reply> {
    for (let count = 1; ; count++) {
      if (!this.#numbers?.isUsable) {
        const { openSession } = await this.send(plan, { openSession: {} }).catch((error: MeridianError) => {
          throw error.with('not applied');
        });
        // Another write may have opened a session meanwhile.
        if (!this.#numbers?.isUsable) this.#numbers = new Numbers(openSession!);
      }
      const [numbers, session] = [this.#numbers, this.#numbers.next()];
      try {
        return await this.send(plan, op(session), true);
      } catch (error) {
        if (!(error instanceof MeridianError) || !['SESSION_EXPIRED', 'SESSION_AHEAD'].includes(error.kind))
          throw error;
        numbers.isRefused = true;
        // A new session knows nothing of earlier attempts, so it may repeat only a write that was not applied.
        if (error.outcome !== 'not applied' || count === SESSIONS_MAX) throw error;
        if (error.kind === 'SESSION_AHEAD') await within(this.nodes.search(), plan.deadline - performance.now());
      } finally {
        numbers.finish(session);
      }
    }
  }
}
