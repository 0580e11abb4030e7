import type { CreateKeyspaceRequest } from './generated/meridian/v1/admin.js';
import { KeyKind, Layout } from './generated/meridian/v1/topology.js';
import { CALL, COUNT, type CallOptions, FLAG, KEY, type Key, type Rule, type Rules, keyOf } from './options.js';

/** The settings of a new keyspace. */
export interface KeyspaceOptions extends CallOptions {
  /** The number of replicas of each partition. The default is that of the cluster. */
  replicas?: number;
  /** Distributes the rows by a hash of their keys, and not by ranges of keys. */
  hashed?: boolean;
  /** The keys are `bigint`. */
  integerKeys?: boolean;
  /** With `integerKeys`: all keys are lower than this. */
  keyMax?: bigint;
  /** With `hashed` or `integerKeys`: the number of equal partitions to begin with. */
  partitions?: number;
  /** In place of `partitions`: the keys at which partitions begin, in ascending order. */
  splitAt?: readonly Key[];
}

const UINT32: Rule = ['a positive integer of 32 bits', (value) => COUNT[1](value) && Number(value) < 2 ** 32];

export const KEYSPACE: Rules<KeyspaceOptions> = {
  ...CALL,
  replicas: UINT32,
  hashed: FLAG,
  integerKeys: FLAG,
  keyMax: ['a bigint of 64 bits', (value) => typeof value === 'bigint' && KEY[1](value)],
  partitions: UINT32,
  splitAt: ['an array of keys', (value) => Array.isArray(value) && value.every(KEY[1])],
};

export const creationOf = (name: string, options: KeyspaceOptions): Partial<CreateKeyspaceRequest> => ({
  name,
  keys: options.integerKeys ? KeyKind.KEY_KIND_INTEGER : KeyKind.KEY_KIND_BYTES,
  max: options.keyMax,
  layout: options.hashed ? Layout.LAYOUT_HASHED : Layout.LAYOUT_ORDERED,
  replicas: options.replicas,
  partitions: options.partitions,
  splitAt: options.splitAt?.map(keyOf),
});
