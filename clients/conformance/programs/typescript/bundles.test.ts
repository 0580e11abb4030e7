// Programs that a bundler has joined with the client.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import { type BuildOptions, build } from 'esbuild';
import { cluster } from './cluster.js';

// Below the project, so that a bundle finds its external packages.
const folder = await mkdtemp(fileURLToPath(new URL('bundles-', import.meta.url)));
after(() => rm(folder, { recursive: true }));

/** Bundles a program, runs it with the addresses of the cluster, and returns what it prints. */
async function runBundled(name: string, contents: string, options: BuildOptions): Promise<string> {
  const outfile = join(folder, name);
  const source = `${outfile}.source.mjs`;
  await writeFile(source, contents);
  await build({ ...options, entryPoints: [source], bundle: true, platform: 'node', outfile });
  const env = { ...process.env, MERIDIAN_PROGRAM: '' };
  const { stdout } = await promisify(execFile)(process.execPath, [outfile, ...cluster.addresses], { env });
  return stdout.trim();
}

/** Loads the client in three ways, which must give the same classes. */
const PROGRAM = `
  import whole, { MeridianError, connect } from 'meridian-kv';
  const required = require('meridian-kv');
  connect(process.argv.slice(2), { timeoutMs: 60_000 }).then(async (client) => {
    const error = await client.keyspace('missing').get('a', { session: new required.Session() }).catch((error) => error);
    const classes = [MeridianError, whole.MeridianError, required.MeridianError];
    console.log(error.kind, classes.every((one) => error instanceof one));
    client.close();
  });`;
const ES_MODULE: BuildOptions = { format: 'esm', external: ['@grpc/grpc-js'] };
const FORMS: Record<string, BuildOptions> = {
  'module.mjs': ES_MODULE,
  'external.cjs': { format: 'cjs', external: ['@grpc/grpc-js'] },
  'whole.cjs': { format: 'cjs' },
};

for (const [name, options] of Object.entries(FORMS)) {
  void test(`the bundle ${name} runs, and has each class once`, async () => {
    assert.equal(await runBundled(name, PROGRAM, options), 'KEYSPACE_UNKNOWN true');
  });
}

void test('a bundle that is an ES module finds the package of the server', async () => {
  const server = join(folder, 'node_modules/meridian-kv-server');
  await mkdir(server, { recursive: true });
  await writeFile(join(server, 'meridian'), '#!/bin/sh\necho the packaged program has run >&2\n', { mode: 0o755 });
  const program = `
    import { startCluster } from 'meridian-kv/testing';
    await startCluster().catch((error) => console.log(error.message));`;
  assert.match(await runBundled('testing.mjs', program, ES_MODULE), /the packaged program has run/);
});
