import { MeridianError, conflict } from './errors.js';
import { log } from './log.js';

/** A call that begins. */
export interface CallStart {
  /** The name of the method, such as `get`. Each page of a scan and each write of `writeEach` is a call. */
  operation: string;
  /** Empty if the call is not about one keyspace. */
  keyspace: string;
}

/** How a call has ended. */
export interface CallEnd {
  /** Undefined after a success. A `MeridianError`, unless the function of a transaction has thrown another. */
  error: unknown;
  /** The number of requests, with retries. */
  attempts: number;
  /** The node that got the last request. Empty if none was sent. */
  address: string;
}

/** What {@link Hooks.onCall} can return. */
export interface CallObserver {
  /** The header of W3C Trace Context that the nodes get with this call. A malformed one is left out. */
  traceparent?: string;
  tracestate?: string;
  onEnd?: (end: CallEnd) => void;
}

/** A change of the connection to a node. */
export interface ConnectionEvent {
  /** `failed`: no connection could be made. `silent`: the node has stopped answering. */
  event: 'connected' | 'failed' | 'silent' | 'closed';
  address: string;
  /** Empty for `connected`. */
  cause: string;
}

/** Functions that see what a client does. They must be quick. Their exceptions are ignored. */
export interface Hooks {
  /** Called at the start of each call, in the caller's asynchronous context. */
  onCall?: (call: CallStart) => CallObserver | void;
  onConnection?: (event: ConnectionEvent) => void;
}

/** The headers of W3C Trace Context. */
export interface TraceContext {
  traceparent: string;
  tracestate: string;
}

/** What the requests of an observed call share. */
export interface Trace {
  context: TraceContext | undefined;
  attempts: number;
  address: string;
}

const TRACEPARENT = /^[\da-f]{2}-[\da-f]{32}-[\da-f]{16}-[\da-f]{2}$/;
const TRACESTATE = /^[ -~]{0,512}$/;

function guarded<T>(hook: () => T): T | undefined {
  const failed = (): void => log('debug', 'a hook has thrown an exception');
  try {
    const result = hook();
    if (result instanceof Promise) result.catch(failed);
    return result;
  } catch {
    failed();
    return undefined;
  }
}

function contextOf({ traceparent, tracestate }: CallObserver): TraceContext | undefined {
  if (typeof traceparent !== 'string' || !TRACEPARENT.test(traceparent)) return undefined;
  const isValid = typeof tracestate === 'string' && TRACESTATE.test(tracestate);
  return { traceparent, tracestate: isValid ? tracestate : '' };
}

/** Runs a call between its two hooks. */
export async function observeCall<T>(hooks: Hooks, call: CallStart, run: (trace: Trace) => Promise<T>): Promise<T> {
  const observer = guarded(() => hooks.onCall?.(call)) || {};
  const trace: Trace = { context: contextOf(observer), attempts: 0, address: '' };
  let error: unknown;
  try {
    return await run(trace);
  } catch (thrown) {
    // Only the caller learns the key of a conflict.
    error = thrown instanceof MeridianError && thrown.kind === 'TRANSACTION_CONFLICT' ? conflict() : thrown;
    throw thrown;
  } finally {
    guarded(() => observer.onEnd?.({ error, attempts: trace.attempts, address: trace.address }));
  }
}

/** Gives an event to the log and to the hook. */
export function report(hooks: Hooks, event: ConnectionEvent['event'], address: string, cause = ''): void {
  log(event === 'silent' ? 'warn' : 'debug', `connection to ${address}: ${event}${cause && `: ${cause}`}`);
  guarded(() => hooks.onConnection?.({ event, address, cause }));
}
