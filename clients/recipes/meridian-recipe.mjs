// Safe calls to Meridian with plain gRPC. Copy this file into your program; docs/use/grpc.md explains it.
import { setTimeout as sleep } from 'node:timers/promises';
import grpc from '@grpc/grpc-js';
import loader from '@grpc/proto-loader';
import protobuf from 'protobufjs';

// `proto` is the folder with meridian/v1/kv.proto.
const files = loader.loadSync('meridian/v1/kv.proto', { includeDirs: ['proto'], longs: String, defaults: true });
const { Kv } = grpc.loadPackageDefinition(files).meridian.v1;
// The parts of google.rpc.Status and google.rpc.ErrorInfo that are needed.
const { Status, ErrorInfo } = protobuf.parse(`syntax = "proto3";
  message Status { repeated Any details = 3; }
  message Any { string type = 1; bytes value = 2; }
  message ErrorInfo { string reason = 1; map<string, string> metadata = 3; }`).root.nested;

/** After these errors, the same request may succeed at another node. */
const PASSING_CODES = [grpc.status.UNAVAILABLE, grpc.status.UNKNOWN, grpc.status.DEADLINE_EXCEEDED];
const PASSING_KINDS = ['NOT_LEADER', 'WRONG_PARTITION', 'CLUSTER_MISMATCH'];
/** A partition remembers the answers to this many writes of a session. */
const REMEMBERED = 4096;

/** What a node says about a gRPC error, such as `kind` and `outcome`. */
export function factsOf(error) {
  const [status] = error.metadata?.get('grpc-status-details-bin') ?? [];
  const detail = status && Status.decode(status).details.find(({ type }) => type.endsWith('/google.rpc.ErrorInfo'));
  if (!detail) return { kind: grpc.status[error.code] };
  const { reason, metadata } = ErrorInfo.decode(detail.value);
  return { kind: reason, ...metadata };
}

/** Joins session tokens. The result has one record of 25 bytes for each partition. */
export function joinTokens(...tokens) {
  const joined = Buffer.concat(tokens), seen = new Map();
  for (let at = 0; at < joined.length; at += 25) {
    const record = joined.subarray(at, at + 25), partition = record.toString('hex', 0, 9);
    const known = seen.get(partition) ?? record;
    // The index and the version.
    for (const from of [9, 17]) {
      if (record.readBigUInt64BE(from) > known.readBigUInt64BE(from)) record.copy(known, from, from, from + 8);
    }
    seen.set(partition, known);
  }
  return Buffer.concat([...seen.values()]);
}

/**
 * Reads and writes through whichever node answers. All handlers of a program can share one client.
 *
 * An error has `mayBeApplied` and `kind`: a code of docs/use/errors.md, or the gRPC status if no node has answered.
 */
export class Client {
  #nodes;
  #attemptMs;
  #retryMs;
  #metadata = new grpc.Metadata();
  #turn = 0;
  #session;

  /** With a `clusterId`, nodes of other clusters refuse all calls. */
  constructor(addresses, { attemptMs = 2000, retryMs = 15000, clusterId } = {}) {
    if (clusterId) this.#metadata.set('meridian-cluster', clusterId);
    const options = { 'grpc.max_reconnect_backoff_ms': 1000 };
    this.#nodes = addresses.map((address) => new Kv(address, grpc.credentials.createInsecure(), options));
    [this.#attemptMs, this.#retryMs] = [attemptMs, retryMs];
  }

  close() {
    for (const node of this.#nodes) node.close();
  }

  /** Calls a method of `Kv` that changes nothing, such as 'Get'. */
  read(method, request) {
    return this.#call(method, request, false);
  }

  /** Calls a method of `Kv` that writes, such as 'Put'. The write is applied once, however often it is sent. */
  async write(method, request) {
    const reply = await this.#write(method, request, true);
    // The error of a batch has the `reply`, with the results of all items.
    const failed = method === 'Write' && reply.items.find((item) => item.error)?.error;
    if (!failed) return reply;
    throw Object.assign(new Error(failed.message), { kind: failed.metadata.kind ?? failed.reason, mayBeApplied: true, reply });
  }

  async #write(method, request, mayRepeat) {
    if (!this.#session) {
      const { clientId, opened } = await this.read('OpenSession', {});
      // Another handler may have opened a session meanwhile.
      this.#session ??= { clientId, opened, last: 0, waiting: new Set() };
    }
    const session = this.#session, { clientId, opened, waiting } = session, sequence = ++session.last;
    // A set keeps its order, so its first number is the lowest.
    const [acknowledgedBelow] = waiting.add(sequence);
    try {
      return await this.#call(method, { ...request, session: { clientId, opened, sequence, acknowledgedBelow } }, true);
    } catch (error) {
      if (error.kind !== 'SESSION_EXPIRED') throw error;
      if (this.#session === session) this.#session = undefined;
      // A new session knows nothing of earlier attempts, so it may repeat only a write that had none.
      if (!mayRepeat || error.attempts > 1 || session.last - sequence >= REMEMBERED) throw error;
    } finally {
      waiting.delete(sequence);
    }
    return this.#write(method, request, false);
  }

  async #call(method, request, isWrite) {
    const end = performance.now() + this.#retryMs;
    let mayBeApplied = false;
    for (let attempts = 1; ; attempts++) {
      const turn = this.#turn, node = this.#nodes[turn % this.#nodes.length];
      try {
        return await new Promise((resolve, reject) => {
          const options = { deadline: Date.now() + this.#attemptMs };
          node[method](request, this.#metadata, options, (error, reply) => (error ? reject(error) : resolve(reply)));
        });
      } catch (error) {
        const { kind, outcome } = factsOf(error);
        mayBeApplied ||= isWrite && outcome !== 'not applied';
        const isPassing = PASSING_CODES.includes(error.code) || PASSING_KINDS.includes(kind);
        // Many calls fail together. They all go on to the same next node.
        if (isPassing) this.#turn = Math.max(this.#turn, turn + 1);
        if (!isPassing || performance.now() >= end) throw Object.assign(error, { kind, mayBeApplied, attempts });
      }
      await sleep(Math.random() * Math.min(50 * attempts, 500));
    }
  }
}
