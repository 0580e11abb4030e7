import { Calls } from './calls.js';
import { SnapshotReply, SnapshotRequest } from './generated/meridian/v1/kv.js';
import { Keyspace } from './keyspace.js';
import { Lease } from './lease.js';
import { CALL, COUNT, type CallOptions, type Rule, TEXT, check, checkValue } from './options.js';
import type { SecurityOptions } from './security.js';
import { Transaction } from './transaction.js';
import type { WriteOptions } from './writes.js';

/** The settings of a client. `timeoutMs` is the default of all its calls, 10 seconds. `signal` aborts only `connect`. */
export interface ClientOptions extends SecurityOptions, CallOptions {
  /**
   * Limits the size of all calls that wait for their answers. Each counts at least 1 KiB. Further calls fail with
   * `OVERLOADED`. The default is 256 MiB.
   */
  pendingBytesMax?: number;
  /**
   * The id of the cluster to use, as `meridian cluster status` shows it. By default, it is that of the first node that
   * answers. Nodes of other clusters get no request; if only they answer, calls fail with `CLUSTER_MISMATCH`.
   */
  clusterId?: string;
}

const CLUSTER_ID: Rule = ['the id of a cluster', (text) => typeof text === 'string' && /^[!-~]{1,128}$/.test(text)];
const ADDRESS: Rule = ['host:port', (text) => typeof text === 'string' && /^(\[[\da-f:.]+\]|[\w.-]+):\d+$/i.test(text)];

/**
 * Returns a client as soon as one of these nodes has answered. Addresses have the form `host:port`. The client learns
 * other nodes by itself.
 */
export async function connect(addresses: string | readonly string[], options: ClientOptions = {}): Promise<Client> {
  check(options, {
    ...CALL,
    token: TEXT,
    tokenFile: TEXT,
    caFile: TEXT,
    tlsName: TEXT,
    pendingBytesMax: COUNT,
    clusterId: CLUSTER_ID,
  });
  const all = typeof addresses === 'string' ? [addresses] : addresses;
  if (all.length === 0) throw new TypeError('name at least one node');
  for (const address of all) checkValue(`the address ${address}`, address, ADDRESS);
  const { timeoutMs = 10_000, pendingBytesMax = 256 << 20 } = options;
  const calls = new Calls(all, { ...options, timeoutMs, pendingBytesMax });
  try {
    return await calls.retry(calls.plan(options), () => Promise.resolve(new Client(calls)));
  } catch (error) {
    calls.life.abort();
    throw error;
  }
}

/** A connection to a cluster. Share one in the whole program. It keeps the process alive until `close`. */
export class Client implements Disposable {
  readonly #calls: Calls;

  /** @internal */
  constructor(calls: Calls) {
    this.#calls = calls;
  }

  /** The id of the client's cluster. It never changes. */
  get clusterId(): string {
    return this.#calls.nodes.identity.id!;
  }

  /** Returns the rows of a keyspace. It sends no request. */
  keyspace(name = 'default'): Keyspace {
    checkValue('name', name, TEXT);
    return new Keyspace(this.#calls, name || 'default');
  }

  /**
   * Runs a function as a transaction: all its writes are applied together, or none. The rows can lie in any partitions
   * and keyspaces.
   *
   * If a row that the function has read changes before the end, the function runs again, until the timeout. So it must
   * not have other effects. If it throws, nothing is written.
   */
  transaction<T>(body: (t: Transaction) => T | Promise<T>, options: WriteOptions = {}): Promise<T> {
    return Transaction.run(this.#calls, body, options);
  }

  /**
   * Returns a version at which all rows of these keyspaces can be read with the option `at`, for five minutes. It has
   * every write that was acknowledged before.
   */
  async snapshot(keyspaces: readonly Keyspace[], options: CallOptions = {}): Promise<bigint> {
    check(options, CALL);
    const request = { keyspaces: keyspaces.map(({ name }) => name) };
    const { at } = await this.#calls.retry(this.#calls.plan(options), (link, limitMs) =>
      link.unary('Kv/Snapshot', SnapshotRequest, SnapshotReply, request, limitMs, options.signal),
    );
    return at;
  }

  /** Grants a lease, which lasts for `ttlMs` after each renewal: from a second to a day. */
  lease(ttlMs: number, options: CallOptions = {}): Promise<Lease> {
    return Lease.grant(this.#calls, ttlMs, options);
  }

  /** Fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more. */
  close(): void {
    this.#calls.life.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}
