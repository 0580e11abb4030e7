import { type ServiceError, status } from '@grpc/grpc-js';
import * as types from './generated/meridian/v1/types.js';
import { BadRequest, ErrorInfo, RetryInfo, Status } from './generated/status.js';

/** Whether a write that has failed was applied. */
export type Outcome = 'applied' | 'not applied' | 'unknown';

/** After these errors, another node may do better. */
const KINDS_OF_NODES = new Set(
  `NOT_LEADER WRONG_PARTITION LEADER_UNKNOWN NO_QUORUM UNREACHABLE STOPPING TOO_STALE NOT_INITIALIZED NODE_REMOVED
   OUTCOME_UNKNOWN DEADLINE_EXCEEDED`.split(/\s+/),
);

/** An error of the cluster, or of the way to it. */
export class MeridianError extends Error {
  override readonly name = 'MeridianError';
  /** The cause, as docs/use/errors.md names it. `CANCELLED`: a signal has aborted the call, or the client is closed. */
  readonly kind: string;
  /** Whether the write was applied. Undefined for reads. */
  readonly outcome: Outcome | undefined;
  /** The part of the request that is wrong, if any. */
  readonly field: string | undefined;
  /** The time to wait before the request is sent again. 0: waiting alone does not help. */
  readonly retryAfterMs: number;
  /** The facts of the message, such as `limit`. */
  readonly metadata: Readonly<Record<string, string>>;
  /** After `writeEach`: the `Written` or the error of each write, in their order. */
  declare readonly results?: readonly ({ readonly applied: boolean; readonly version: bigint } | MeridianError)[];

  /** @internal */
  constructor(failure: Failure) {
    super(`${failure.kind}: ${failure.message}`, failure.cause === undefined ? {} : { cause: failure.cause });
    this.kind = failure.kind;
    this.outcome = failure.outcome;
    this.field = failure.field || undefined;
    this.retryAfterMs = failure.retryAfterMs ?? 0;
    this.metadata = failure.metadata ?? {};
  }

  /**
   * Whether the same request may succeed later. If the outcome of a write is `unknown`, repeating the call can apply it
   * twice.
   */
  get retryable(): boolean {
    return this.retryAfterMs > 0 || KINDS_OF_NODES.has(this.kind) || this.kind === 'TRANSACTION_CONFLICT';
  }

  /** @internal */
  with(outcome: Outcome): MeridianError {
    return new MeridianError({
      ...this,
      message: this.message.slice(this.kind.length + 2),
      cause: this.cause,
      outcome,
    });
  }
}

/** The error of one attempt. It is no `Error`, because thousands of stack traces would slow down a failover. */
export class Failure {
  declare kind: string;
  declare message: string;
  declare outcome?: Outcome;
  declare field?: string;
  declare retryAfterMs?: number;
  /** Set if a node has sent the error. */
  declare metadata?: Record<string, string>;
  declare cause?: unknown;
  /** Set if it says only that the client has chosen the wrong replica. */
  declare isMisrouted?: boolean;

  constructor(kind: string, message: string, more?: Partial<Failure>) {
    Object.assign(this, more, { kind, message });
  }
}

export const withOutcome = (failure: Failure, outcome: Outcome | undefined): Failure =>
  new Failure(failure.kind, failure.message, { ...failure, outcome });

export const errorOf = (kind: string, message: string, more?: Partial<Failure>): MeridianError =>
  new MeridianError(new Failure(kind, message, more));

export const conflict = (changed = 'a row'): MeridianError =>
  errorOf('TRANSACTION_CONFLICT', `${changed} has changed since the transaction has read it`, {
    outcome: 'not applied',
  });

export const tooManyWaiters = (row: string): MeridianError =>
  errorOf('TRANSACTION_CONFLICT', `too many transactions wait for ${row}`, { outcome: 'not applied' });

export const cancelled = (signal?: AbortSignal): Failure =>
  new Failure('CANCELLED', signal?.aborted ? 'the call was aborted' : 'the client is closed', {
    cause: signal?.reason,
  });

export const isMismatch = ({ kind }: { kind: string }): boolean => kind === 'CLUSTER_MISMATCH';

/** A node of another cluster counts as unreachable. */
export const blamesNode = (failure: { kind: string }): boolean =>
  KINDS_OF_NODES.has(failure.kind) || isMismatch(failure);

/**
 * Whether a greeting has named too low a feature level. Calls retry, because the node's map may be stale, or the cluster
 * may be about to raise its level.
 */
export const isBehind = ({ kind, retryAfterMs }: { kind: string; retryAfterMs?: number }): boolean =>
  kind === 'VERSION_MISMATCH' && Boolean(retryAfterMs);

/** Whether the error usually passes within the time of a call. A full disk does not. */
export const isBrief = (failure: { kind: string; retryAfterMs?: number }): boolean =>
  blamesNode(failure) || isBehind(failure) || ['OVERLOADED', 'RATE_LIMITED', 'ROW_LOCKED'].includes(failure.kind);

const OUTCOMES: Record<number, Outcome> = { 1: 'applied', 2: 'not applied', 3: 'unknown' };

export function failureOfReply({ reason, message, metadata, outcome, field, retryAfterMs }: types.Error): Failure {
  return new Failure(metadata['kind'] ?? reason, message, {
    metadata,
    outcome: OUTCOMES[outcome],
    field,
    retryAfterMs,
  });
}

/** Reads the error of a gRPC call. One that no node has made is `UNREACHABLE`, unless a retry cannot help. */
export function failureOfStatus(address: string, error: ServiceError): Failure {
  const failure = new Failure('UNREACHABLE', `${address}: ${error.details}`);
  if (error.code === status.DEADLINE_EXCEEDED) failure.kind = 'DEADLINE_EXCEEDED';
  // gRPC uses this code also for a peer that asks it to calm down. Only the text tells the two apart.
  if (error.code === status.RESOURCE_EXHAUSTED && error.details.includes('larger than'))
    failure.kind = 'BATCH_TOO_LARGE';
  if (error.code === status.UNIMPLEMENTED) {
    const advice = 'check the address and any proxy, or upgrade the node';
    return new Failure('VERSION_MISMATCH', `${address} lacks a method of Meridian's API: ${advice}`);
  }
  const [details] = error.metadata?.get('grpc-status-details-bin') ?? [];
  for (const { type, value } of details instanceof Buffer ? Status.decode(details).details : []) {
    if (type.endsWith('.ErrorInfo')) {
      const { reason, metadata } = ErrorInfo.decode(value);
      Object.assign(failure, { kind: metadata['kind'] ?? reason, message: error.details, metadata });
    } else if (type.endsWith('.RetryInfo')) {
      const { seconds = 0, nanos = 0 } = RetryInfo.decode(value).delay ?? {};
      failure.retryAfterMs = seconds * 1e3 + nanos / 1e6;
    } else if (type.endsWith('.BadRequest')) {
      failure.field = BadRequest.decode(value).violations[0]?.field;
    }
  }
  return failure;
}
