/**
 * The client of Meridian, a strongly consistent, distributed, in-memory key-value store.
 *
 * ```ts
 * const client = await connect(['n1:7170', 'n2:7170']);
 * await client.keyspace('default').put('hello', 'world');
 * client.close();
 * ```
 *
 * A client sends all requests to one node, which finds their partitions. It leaves a node that is dead, frozen or
 * disconnected, and retries each call until its timeout. A retried write is applied once. So a {@link MeridianError} is
 * final. A wrong argument or an unknown option is a `TypeError`, and nothing is sent.
 *
 * @module
 */
export { type ClientOptions, Client, connect } from './client.js';
export { MeridianError, type Outcome } from './errors.js';
export { Keyspace } from './keyspace.js';
export { Lease } from './lease.js';
export { Lock, type LockOptions } from './lock.js';
export { Mirror } from './mirror.js';
export type { Bytes, CallOptions, Key } from './options.js';
export type { Page, Range, ScanOptions } from './ranges.js';
export { type ReadOptions, Row, type Served } from './reads.js';
export type { SecurityOptions } from './security.js';
export { Session } from './session.js';
export { Transaction } from './transaction.js';
export { Watch, WatchEvent, type WatchOptions } from './watch.js';
export type { Condition, Expiry, Write, WriteOptions, Written } from './writes.js';
