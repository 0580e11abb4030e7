// A CommonJS program gets the same classes as an ES module. The compiler turns the static imports into `require`.
import assert from 'node:assert/strict';
import { MeridianError, connect } from 'meridian-kv';
import { startCluster } from 'meridian-kv/testing';

assert.equal(typeof connect, 'function');
assert.equal(typeof startCluster, 'function');
void import('meridian-kv').then((imported) => assert.equal(imported.MeridianError, MeridianError));
