import { KEYSPACE, type KeyspaceOptions, creationOf } from './admin.js';
import { Calls } from './calls.js';
import { CREATE_KEYSPACE, LIST_KEYSPACES, SNAPSHOT } from './connection/methods.js';
import type { SecurityOptions } from './connection/security.js';
import type { Hooks } from './hooks.js';
import { Keyspace } from './keyspace.js';
import { Lease } from './lease.js';
import {
  CALL,
  COUNT,
  type CallOptions,
  FLAG,
  FUNCTION,
  type Rule,
  TEXT,
  TIME,
  check,
  checkValue,
  warnOfEmpty,
} from './options.js';
import { Transaction } from './transaction/transaction.js';
import { WRITE, type WriteOptions } from './writes.js';

/** The settings of a client. `timeoutMs` is the default of all its calls, 10 seconds. `signal` aborts only `connect`. */
export interface ClientOptions extends SecurityOptions, CallOptions, Hooks {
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
  /** Sends all requests to one node, which forwards them. By default, the client also uses leaders and near nodes. */
  oneConnection?: boolean;
}

const CLUSTER_ID: Rule = ['the id of a cluster', (text) => typeof text === 'string' && /^[!-~]{1,128}$/.test(text)];
/** A call of a generator function runs none of its code. Unlike `util.types`, the tag also finds a bound one. */
const NO_GENERATOR: Rule = [
  'a plain or async function, and no generator',
  (body) => !Object.prototype.toString.call(body).endsWith('GeneratorFunction]'),
];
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
    tokenCallback: FUNCTION,
    caFile: TEXT,
    caPem: TEXT,
    tlsName: TEXT,
    pendingBytesMax: COUNT,
    clusterId: CLUSTER_ID,
    oneConnection: FLAG,
    onCall: FUNCTION,
    onConnection: FUNCTION,
  });
  if (options.tokenCallback && (options.token ?? options.tokenFile) !== undefined) {
    throw new TypeError('set either tokenCallback, or token or tokenFile');
  }
  if (options.caFile !== undefined && options.caPem !== undefined) throw new TypeError('set either caFile or caPem');
  const all = typeof addresses === 'string' ? [addresses] : addresses;
  if (all.length === 0) throw new TypeError('name at least one node');
  for (const address of all) checkValue(`the address ${address}`, address, ADDRESS);
  const { timeoutMs = 10_000, pendingBytesMax = 256 << 20 } = options;
  const calls = new Calls(all, { ...options, timeoutMs, pendingBytesMax });
  try {
    const client = await calls.retry(calls.plan(options), () => Promise.resolve(new Client(calls)));
    return client;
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
    return this.#calls.dialer.identity.id!;
  }

  /** The address of the home node. It gets all retries, and requests that go neither to a leader nor to a near node. */
  get address(): string {
    return this.#calls.home.address;
  }

  /** Returns the rows of a keyspace. Without a name, that is `default`. It sends no request. */
  keyspace(name = ''): Keyspace {
    checkValue('name', name, TEXT);
    if (!name && arguments.length > 0) warnOfEmpty('an empty name, or undefined, opens the keyspace default');
    return new Keyspace(this.#calls, name || 'default');
  }

  /**
   * Creates a keyspace. Returns false if it exists with these settings, which can also be the work of an attempt whose
   * answer was lost. With other settings, the error is `KEYSPACE_EXISTS`.
   */
  async createKeyspace(name: string, options: KeyspaceOptions = {}): Promise<boolean> {
    checkValue('name', name, TEXT);
    check(options, KEYSPACE);
    const request = creationOf(name, options);
    const reply = await this.#calls.run('createKeyspace', name, options, (plan) =>
      this.#calls.unary(plan, CREATE_KEYSPACE, request),
    );
    return reply.created;
  }

  /** Returns the names of the keyspaces that the user may see, in order. */
  async keyspaces(options: CallOptions = {}): Promise<string[]> {
    check(options, CALL);
    const reply = await this.#calls.run('keyspaces', '', options, (plan) =>
      this.#calls.unary(plan, LIST_KEYSPACES, {}),
    );
    return reply.keyspaces.map(({ name }) => name);
  }

  /**
   * Runs a function as a transaction: all its writes are applied together, or none. The rows can lie in any partitions
   * and keyspaces of the client's cluster.
   *
   * If a row that the function has read changes before the end, the function runs again, until the timeout. So it must
   * not have other effects. If it throws, or returns while a part of it waits for a read, nothing is written.
   */
  async transaction<T>(body: (t: Transaction) => T | Promise<T>, options: WriteOptions = {}): Promise<T> {
    checkValue('the function of a transaction', body, NO_GENERATOR);
    check(options, WRITE);
    return this.#calls.run('transaction', '', options, (plan) =>
      Transaction.run(this.#calls, plan, body, options.session),
    );
  }

  /**
   * Returns a version at which all rows of these keyspaces can be read with the option `at`, for five minutes. It has
   * every write that was acknowledged before.
   */
  async snapshot(keyspaces: readonly Keyspace[], options: CallOptions = {}): Promise<bigint> {
    check(options, CALL);
    const request = { keyspaces: keyspaces.map(({ name }) => name) };
    const { at } = await this.#calls.run('snapshot', '', options, (plan) => {
      for (const keyspace of keyspaces) this.#calls.dialer.identity.checkOwner('keyspace', keyspace);
      return this.#calls.unary(plan, SNAPSHOT, request);
    });
    return at;
  }

  /** Grants a lease, which lasts for `ttlMs` after each renewal: from a second to a day. */
  async lease(ttlMs: number, options: CallOptions = {}): Promise<Lease> {
    check(options, CALL);
    checkValue('ttlMs', ttlMs, TIME);
    return this.#calls.run('lease', '', options, (plan) => Lease.grant(this.#calls, ttlMs, plan));
  }

  /**
   * Fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more.
   *
   * It also finishes the releases that have begun, and lets the cluster forget the answers to the latest writes. That keeps
   * the process alive for up to a second, or up to five on a far link.
   */
  close(): void {
    this.#calls.close();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}
