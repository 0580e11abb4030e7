// Checks that the clock of leases never goes back, although the system's uptime has only whole seconds, as on macOS.

import assert from 'node:assert/strict';
import { syncBuiltinESMExports } from 'node:module';
import os from 'node:os';
import process from 'node:process';
import { pathToFileURL } from 'node:url';

const clocks = { monotonicMs: 0, wallMs: 0, uptimeSeconds: 100 };
os.uptime = () => clocks.uptimeSeconds;
syncBuiltinESMExports();
const { uptimeMs } = await import(pathToFileURL(process.argv[2]).href);
globalThis.performance.now = () => clocks.monotonicMs;
Date.now = () => clocks.wallMs;
assert.equal(uptimeMs(), 0);

// The wall clock is set before the uptime's next second.
Object.assign(clocks, { monotonicMs: 900, wallMs: 60_000 });
assert.equal(uptimeMs(), 900);

// A suspension of ten seconds.
Object.assign(clocks, { wallMs: 70_000, uptimeSeconds: 110 });
assert.equal(uptimeMs(), 10_900);
