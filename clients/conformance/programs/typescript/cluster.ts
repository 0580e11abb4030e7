// The clusters of the native tests.
import { after } from 'node:test';
import { startCluster } from 'meridian-kv/testing';

export const cluster = await startCluster();
export const rows = await cluster.createKeyspace('rows');
/** A client of one node learns no address that leads around a relay. */
export const single = await startCluster('--nodes=1');
after(() => Promise.all([cluster.stop(), single.stop()]));
