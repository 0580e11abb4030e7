/**
 * The client of Meridian, a strongly consistent, distributed, in-memory key-value store.
 *
 * ```ts
 * const client = await connect(['n1:7170', 'n2:7170']);
 * await client.keyspace('default').put('hello', 'world');
 * client.close();
 * ```
 *
 * A client sends a request to the leader of its row, or to a node that finds the leader. It leaves a node that is dead, frozen or
 * disconnected, and retries each call until its timeout. A retried write is applied once. So a {@link MeridianError} is
 * final. A wrong argument or an unknown option is a `TypeError`, and nothing is sent.
 *
 * @module
 */
export type { KeyspaceOptions } from './admin.js';
export { type ClientOptions, Client, connect } from './client.js';
export type { SecurityOptions } from './connection/security.js';
export { MeridianError, type Outcome } from './errors.js';
export type { CallEnd, CallObserver, CallStart, ConnectionEvent, Hooks } from './hooks.js';
export { Float, Int, type Part, type PartType, type Parts, endOf, key, parts } from './keys.js';
export { Keyspace } from './keyspace.js';
export { Lease } from './lease.js';
export { Lock, type LockOptions } from './lock.js';
export type { LogRecord } from './log.js';
export type { Bytes, CallOptions, Key } from './options.js';
export type { DeletedRange, ListOptions, Page, Range, ScanOptions } from './ranges.js';
export { type ReadOptions, Row, type RowJson, type Served } from './reads.js';
export { Session } from './session.js';
export { Transaction } from './transaction/transaction.js';
export { Mirror } from './watch/mirror.js';
export { Watch, WatchEvent, type WatchOptions } from './watch/watch.js';
export type { Condition, Expiry, Write, WriteOptions, Written } from './writes.js';
