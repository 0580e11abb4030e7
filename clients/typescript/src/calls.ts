import { Dialer } from './connection/dialer.js';
import { Home } from './connection/home.js';
import type { Link } from './connection/link.js';
import type { Method } from './connection/methods.js';
import { type Caller, SHARE_OF_NODE } from './connection/pipeline.js';
import { type Route, Routes } from './connection/routes.js';
import type { SecurityOptions } from './connection/security.js';
import type { Place } from './connection/table.js';
import { finish, takeWriter } from './connection/writers.js';
import { Failure, MeridianError, type Outcome, cancelled, errorOf, isBrief, withOutcome } from './errors.js';
import { type Reply, Request, type WriteSession } from './generated/meridian/v1/kv.js';
import { type Hooks, type Trace, observeCall } from './hooks.js';
import { log } from './log.js';
import type { CallOptions } from './options.js';
import { PAUSE_MAX_MS, Pauses } from './pauses.js';
import { sleep, within } from './signals.js';
import { SessionSlot } from './write-sessions.js';

/** The most time that a node gets for one attempt. */
const ATTEMPT_MAX_MS = 3_600_000;
/** A read that names its partition gets a quarter of the time, within these limits. */
const ROUTED_MIN_MS = 500;
const ROUTED_MAX_MS = 2500;
/** A call that has met a lock is not sent again with less time. Its answer could come too late to say "not applied". */
const LOCKED_LEFT_MIN_MS = 400;
/** A replica can answer so only because its node has another map than the client. */
const KINDS_OF_OTHER_MAP = ['WRONG_PARTITION', 'NOT_LEADER', 'KEYSPACE_UNKNOWN'];
/** What a call needs beside its request, for `pendingBytesMax`. */
const CALL_BYTES = 1 << 10;
/** A write tries this many sessions. Partitions refuse old ones, and those of a node with a wrong clock. */
const SESSIONS_MAX = 3;
/** Only one retry in this time is logged. */
const LOG_EVERY_MS = 1000;
/** For how long `close` tries to connect, to clean up and to acknowledge answers: near a node, and at most. */
const CLOSE_NEAR_MS = 1000;
const CLOSE_MAX_MS = 5000;
/** The round trips that `close` gets in addition: TCP, TLS, the greeting and the request, and one for a lost packet. */
const CLOSE_ROUND_TRIPS = 5;

/** The limits of one call. */
export interface Plan extends Caller {
  /** The most telling error of its latest request. */
  last: Failure | undefined;
}

/** The settings of a client, with their defaults. */
export interface Settings extends SecurityOptions, Hooks {
  timeoutMs: number;
  pendingBytesMax: number;
  clusterId?: string;
  oneConnection?: boolean;
}

/** An operation of the pipeline. */
export type Op = Omit<Parameters<typeof Request.create>[0] & {}, 'id' | 'deadlineMs'>;

/**
 * Frees something in the cluster, such as a lease. It may run twice, because `close` repeats it with other `calls`. Its error
 * is ignored: all that it frees also expires.
 */
export type CleanUp = (calls: Calls) => Promise<unknown>;

/** One attempt, for which the node has `limitMs`. */
type Attempt<T> = (link: Link, limitMs: number) => Promise<T | Failure>;

export const timeLeft = ({ deadline }: Plan): number => deadline - performance.now();

function encode(op: Op, route?: Route): Uint8Array {
  const request = Request.create(op);
  if (route?.namesPartition) request.route = { partition: route.part!.id, tokens: undefined };
  return finish(Request.encode(request, takeWriter()));
}

/** Makes calls, with retries. */
export class Calls {
  readonly life = new AbortController();
  readonly dialer: Dialer;
  readonly home: Home;
  /** Undefined if all requests go home. */
  readonly routes: Routes | undefined;
  readonly #plainWrites = new SessionSlot();
  /** A partition remembers 2 MiB of answers for each session. Previous rows must not push out those of other writes. */
  readonly #writesWithRows = new SessionSlot();
  /** The clean-ups that have not ended, and those that an unfinished call may need. */
  readonly #cleanUps = new Set<CleanUp>();
  #pendingBytes = 0;
  #loggedAt = -Infinity;

  constructor(
    addresses: readonly string[],
    readonly settings: Settings,
  ) {
    this.dialer = new Dialer(settings, this.life.signal);
    this.home = new Home(addresses, this.dialer);
    this.routes = settings.oneConnection ? undefined : new Routes(this.home, this.dialer);
  }

  plan({ timeoutMs = this.settings.timeoutMs, signal }: CallOptions, trace?: Trace): Plan {
    return { deadline: performance.now() + timeoutMs, signal, trace, last: undefined };
  }

  /** Runs a call of the program, which its hook sees. */
  run<T>(operation: string, keyspace: string, options: CallOptions, body: (plan: Plan) => Promise<T>): Promise<T> {
    if (!this.settings.onCall) return body(this.plan(options));
    return observeCall(this.settings, { operation, keyspace }, (trace) => body(this.plan(options, trace)));
  }

  /** Makes attempts until one succeeds, an error is final, or the deadline passes. Only the first one uses `first`. */
  async retry<T>(plan: Plan, attempt: Attempt<T>, isWrite = false, first?: Link): Promise<T> {
    const { signal, trace } = plan;
    let last: Failure | undefined;
    let outcome: Outcome = 'not applied';
    let pauses: Pauses | undefined;
    for (let count = 1; this.#goesOn(plan); count++) {
      const link = (count === 1 && first) || this.home.link || (await this.#awaitHome(plan));
      if (!link) break;
      if (trace && !(link instanceof Failure)) {
        trace.attempts++;
        trace.address = link.address;
      }
      const limitMs = Math.max(1, Math.min(ATTEMPT_MAX_MS, timeLeft(plan) * SHARE_OF_NODE));
      const result = link instanceof Failure ? link : await attempt(link, limitMs);
      if (!(result instanceof Failure)) return result;
      // The outcome of SESSION_EXPIRED allows for earlier attempts, which this client has counted itself.
      const told = link instanceof Failure ? 'not applied' : (result.metadata?.['this_attempt'] ?? result.outcome);
      if (told !== 'not applied') outcome = result.outcome ?? 'unknown';
      // NO_QUORUM tells the caller more than the timeout of the last attempt. The refusal of an outdated route tells less.
      if (!last || last.isMisrouted || !['DEADLINE_EXCEEDED', 'OUTCOME_UNKNOWN'].includes(result.kind)) last = result;
      plan.last = last;
      const mayPass = link instanceof Failure ? isBrief(result) : await this.recover(link, result, plan);
      pauses ??= new Pauses();
      const pause = pauses.after(result);
      const needed = result.kind === 'ROW_LOCKED' ? pause + LOCKED_LEFT_MIN_MS : pause;
      if (!mayPass || needed >= timeLeft(plan)) break;
      this.#logRetry(result);
      await sleep(pause, signal, this.life.signal);
    }
    throw this.#errorOf(plan, last, isWrite ? outcome : undefined);
  }

  /** Reacts to the error of an attempt. Returns whether another attempt can succeed. */
  async recover(link: Link, failure: Failure, plan: Plan): Promise<boolean> {
    if (plan.signal?.aborted || this.life.signal.aborted) return false;
    if (failure.kind === 'UNAUTHENTICATED') return (await this.#wait(this.dialer.renewToken(link), plan)) ?? false;
    this.home.blame(link, failure);
    return isBrief(failure);
  }

  /** Calls a method that is safe to repeat. */
  unary<Q, A>(plan: Plan, method: Method<Q, A>, fields: Partial<Q>): Promise<A> {
    return this.retry(plan, (link, limitMs) => link.unary(method, fields, limitMs, plan));
  }

  /** Sends a request over a pipeline. */
  async send(plan: Plan, op: Op, route?: Route, isWrite = false): Promise<Reply> {
    let body = encode(op, route);
    const bytes = body.length + CALL_BYTES;
    this.#admit(bytes, isWrite);
    let hasPartition = route?.namesPartition;
    const attempt: Attempt<Reply> = (link, limitMs) => {
      if (route?.namesPartition) return this.#askReplica(link, body, routedLimit(limitMs, isWrite), plan, route);
      if (hasPartition) body = encode(op);
      hasPartition = false;
      return link.call(body, limitMs, plan);
    };
    try {
      const reply = await this.retry(plan, attempt, isWrite, route?.link);
      route?.check(reply);
      return reply;
    } finally {
      this.#pendingBytes -= bytes;
    }
  }

  /** Sends a write under one sequence number, so that it is applied once. */
  async write(
    plan: Plan,
    op: (session: WriteSession) => Op,
    place?: Place,
    { returnsRows = false, mayNamePartition = false } = {},
  ): Promise<Reply> {
    const slot = returnsRows ? this.#writesWithRows : this.#plainWrites;
    for (let count = 1; ; count++) {
      while (!slot.numbers?.isUsable) await this.#awaitSession(slot, plan);
      const { numbers } = slot;
      const route = place && this.routes?.choose(place, 'leader');
      if (route) route.namesPartition = mayNamePartition;
      const session = numbers.next();
      try {
        const reply = await this.send(plan, op(session), route, true);
        if (place) numbers.note(session, place, reply);
        return reply;
      } catch (error) {
        const isRefusal = error instanceof MeridianError && ['SESSION_EXPIRED', 'SESSION_AHEAD'].includes(error.kind);
        if (!isRefusal) throw error;
        numbers.isRefused = true;
        // A new session knows nothing of earlier attempts, so it may repeat only a write that was not applied.
        if (error.outcome !== 'not applied' || count === SESSIONS_MAX) throw error;
        if (error.kind === 'SESSION_AHEAD') await this.#wait(this.home.search(), plan);
      } finally {
        numbers.finish(session);
      }
    }
  }

  /** Runs a clean-up in the background. */
  cleanUp(work: CleanUp): void {
    this.#cleanUps.add(work);
    void Promise.allSettled([work(this)]).then(() => this.#cleanUps.delete(work));
  }

  /** Waits for a call. If that fails, or `close` ends it, the clean-up runs in the background. */
  async orCleanUp<T>(call: Promise<T>, work: CleanUp): Promise<T> {
    this.#cleanUps.add(work);
    try {
      const result = await call;
      this.#cleanUps.delete(work);
      return result;
    } catch (error) {
      this.cleanUp(work);
      throw error;
    }
  }

  /** Ends all calls and connections at once. So the clean-ups and acknowledgements get a connection of their own. */
  close(): void {
    if (this.life.signal.aborted) return;
    const sessions = [...this.#plainWrites.latest, ...this.#writesWithRows.latest];
    const deletions = sessions.flatMap((numbers) => numbers.takeAcknowledgements());
    const addresses = this.home.link ? [this.home.address] : this.home.candidates();
    const limitMs = Math.min(CLOSE_NEAR_MS + CLOSE_ROUND_TRIPS * this.home.roundTripMs, CLOSE_MAX_MS);
    // Only a clean-up is worth a search for a node. A client that has never reached one has nothing to free.
    const hasCleanUps = this.#cleanUps.size > 0 && this.home.address !== '';
    const canAcknowledge = deletions.length > 0 && this.home.link !== undefined;
    this.life.abort();
    if (!hasCleanUps && !canAcknowledge) return;

    const unobserved = { ...this.settings, onCall: undefined, onConnection: undefined };
    const last = new Calls(addresses, { ...unobserved, clusterId: this.dialer.identity.id, oneConnection: true });
    const cleaned = [...this.#cleanUps].map((work) => work(last));
    const acknowledged = deletions.map((deletion) => last.send(last.plan({}), { delete: deletion }));
    void within(Promise.allSettled([...cleaned, ...acknowledged]), limitMs).finally(() => last.life.abort());
  }

  /** Returns no link if the call has ended. The search can end before the timer fires, if the event loop was blocked. */
  async #awaitHome(plan: Plan): Promise<Link | Failure | undefined> {
    const found = await this.#wait(this.home.search(), plan);
    return found instanceof Failure || this.#goesOn(plan) ? found : undefined;
  }

  /** Makes an attempt that names its partition. Later ones leave it to the node. */
  async #askReplica(link: Link, body: Uint8Array, limitMs: number, plan: Plan, route: Route): Promise<Reply | Failure> {
    const result = await link.call(body, limitMs, plan);
    if (!(result instanceof Failure) || plan.signal?.aborted) return result;
    route.fail();
    // A replica says "unknown" only because of earlier attempts, and this is the first.
    if (result.kind === 'SESSION_EXPIRED') return withOutcome(result, 'not applied');
    return KINDS_OF_OTHER_MAP.includes(result.kind)
      ? new Failure('LEADER_UNKNOWN', result.message, { outcome: result.outcome, isMisrouted: true })
      : result;
  }

  /** Waits for one try to open a session. All writes share it, so it does not end with the signal of one. */
  async #awaitSession(slot: SessionSlot, plan: Plan): Promise<void> {
    if (!this.#goesOn(plan)) throw this.#errorOf(plan, plan.last, 'not applied');
    this.#admit(CALL_BYTES, true);
    const opening = (slot.opening ??= this.#openSession(slot, Math.max(timeLeft(plan), this.settings.timeoutMs)));
    const error = await this.#wait(opening.done, plan);
    this.#pendingBytes -= CALL_BYTES;
    plan.last = opening.plan.last;
    if (!error) return;
    const pause = Math.max(error.retryAfterMs, PAUSE_MAX_MS);
    if (!isBrief(error) || pause >= timeLeft(plan)) throw error.with('not applied');
    await sleep(pause, plan.signal, this.life.signal);
  }

  #openSession(slot: SessionSlot, timeoutMs: number): NonNullable<SessionSlot['opening']> {
    const plan = this.plan({ timeoutMs });
    const body = encode({ openSession: {} });
    const done = this.retry(plan, (link, limitMs) => link.call(body, limitMs, plan))
      .then(({ openSession }) => void slot.begin(openSession!))
      .catch((error: MeridianError) => error)
      .finally(() => (slot.opening = undefined));
    return { plan, done };
  }

  #admit(bytes: number, isWrite: boolean): void {
    if (this.#pendingBytes + bytes > this.settings.pendingBytesMax) {
      const more = { outcome: isWrite ? ('not applied' as const) : undefined, retryAfterMs: PAUSE_MAX_MS };
      throw errorOf('OVERLOADED', 'too many calls of this client wait for answers', more);
    }
    this.#pendingBytes += bytes;
  }

  #goesOn(plan: Plan): boolean {
    return !plan.signal?.aborted && !this.life.signal.aborted && timeLeft(plan) > 0;
  }

  #wait<T>(promise: Promise<T>, plan: Plan): Promise<T | undefined> {
    return within(promise, timeLeft(plan), plan.signal, this.life.signal);
  }

  #errorOf({ signal }: Plan, last: Failure | undefined, outcome: Outcome | undefined): MeridianError {
    const cause = signal?.aborted || this.life.signal.aborted ? cancelled(signal) : last;
    const failure = withOutcome(cause ?? new Failure('DEADLINE_EXCEEDED', 'the timeout has passed'), outcome);
    if (failure.kind === 'DEADLINE_EXCEEDED' && outcome === 'unknown') failure.kind = 'OUTCOME_UNKNOWN';
    return new MeridianError(failure);
  }

  #logRetry({ kind }: Failure): void {
    const now = performance.now();
    if (now - this.#loggedAt < LOG_EVERY_MS) return;
    this.#loggedAt = now;
    log('debug', `a call is retried after ${kind}`);
  }
}

/** The node asks no other replica, so a read leaves time for another attempt. A slow write is not sent twice. */
function routedLimit(limitMs: number, isWrite: boolean): number {
  return isWrite ? limitMs : Math.min(limitMs, Math.max(limitMs / 4, ROUTED_MIN_MS), ROUTED_MAX_MS);
}
