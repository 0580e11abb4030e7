// The cluster of the native tests.
import { after } from 'node:test';
import { startCluster } from 'meridian-kv/testing';

export const cluster = await startCluster();
export const rows = await cluster.createKeyspace('rows');
after(() => cluster.stop());
