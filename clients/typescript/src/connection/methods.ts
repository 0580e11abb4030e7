import type { BinaryWriter } from '@bufbuild/protobuf/wire';
import * as admin from '../generated/meridian/v1/admin.js';
import * as kv from '../generated/meridian/v1/kv.js';
import * as topology from '../generated/meridian/v1/topology.js';

/** The generated code of a message. */
interface Codec<T> {
  create(fields: Partial<T>): T;
  encode(message: T): BinaryWriter;
  decode(bytes: Uint8Array): T;
}

/** A gRPC method with one request. */
export interface Method<Q, A> {
  path: string;
  encode(fields: Partial<Q>): Uint8Array;
  decode(bytes: Uint8Array): A;
}

const method = <Q, A>(name: string, request: Codec<Q>, answer: Codec<A>): Method<Q, A> => ({
  path: `/meridian.v1.${name}`,
  encode: (fields) => request.encode(request.create(fields)).finish(),
  decode: (bytes) => answer.decode(bytes),
});

export const CREATE_KEYSPACE = method('Admin/CreateKeyspace', admin.CreateKeyspaceRequest, admin.CreateKeyspaceReply);
export const LIST_KEYSPACES = method('Admin/ListKeyspaces', admin.ListKeyspacesRequest, admin.ListKeyspacesReply);
export const LEASE = method('Kv/Lease', kv.LeaseRequest, kv.LeaseReply);
export const SCAN_STREAM = method('Kv/ScanStream', kv.ScanRequest, kv.ScanReply);
export const SNAPSHOT = method('Kv/Snapshot', kv.SnapshotRequest, kv.SnapshotReply);
export const WATCH_ROWS = method('Kv/WatchRows', kv.WatchRowsRequest, kv.WatchRowsReply);
export const PING = method('Topology/ListEndpoints', topology.ListEndpointsRequest, topology.ListEndpointsReply);
export const LIST_LEADERS = method('Topology/ListLeaders', topology.ListLeadersRequest, topology.ListLeadersReply);
export const LIST_PARTITIONS = method(
  'Topology/ListPartitions',
  topology.ListPartitionsRequest,
  topology.ListPartitionsReply,
);
