// Makes docs/console.png: the first page of the console, for a cluster with some rows and requests.
//
//   cargo test --test binary console:: -- --ignored   # once: it installs the packages
//   PACKAGES=target/tmp/console node tests/console/picture.mjs target/debug/meridian docs/console.png
//
// docs/drill.png is made by hand: the verdict and the top of the timeline from the report of `meridian drill`, 1280 pixels wide.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { existsSync, statSync } from 'node:fs';
import { createRequire } from 'node:module';
import { resolve } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const BYTES_MAX = 150000;
// The chart of requests needs some time to fill.
const LOAD_SECONDS = 140;

const { chromium } = createRequire(`${resolve(process.env.PACKAGES)}/`)('playwright-core');
const [program, picture] = process.argv.slice(2);

async function photograph(url) {
  const path = process.env.PATH.split(':').map((folder) => `${folder}/chromium`);
  const browser = await chromium.launch({
    executablePath: path.find(existsSync) ?? assert.fail('this script needs the program chromium'),
    // Chromium must reach no address but that of the console.
    args: ['--disable-background-networking', '--disable-component-update', '--disable-sync', '--disable-quic', '--no-first-run',
      '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
  });
  try {
    const page = await browser.newPage({ viewport: { width: 1280, height: 730 } });
    await page.goto(`${url}#/overview`);
    // The start of the browser slows the cluster down, so the wait comes after it.
    await sleep(LOAD_SECONDS * 1000);
    await page.getByRole('heading', { name: 'All is well' }).waitFor();
    await page.getByText('Asking …').first().waitFor({ state: 'detached' });
    await page.getByText('The figures').waitFor();
    await page.screenshot({ path: picture });
  } finally {
    await browser.close();
  }
}

const cluster = spawn(program, ['dev', '--base-port', '0', '-o', 'json'], { stdio: ['ignore', 'pipe', 'inherit'] });
const children = [cluster];
try {
  const { value: line } = await createInterface({ input: cluster.stdout })[Symbol.asyncIterator]().next();
  const ready = JSON.parse(line);
  const words = (command) => [...command.split(' '), '--endpoints', ready.endpoints.join(',')];
  for (const [keyspace, partitions, rate, reads] of [['users', 4, 300, 90], ['orders', 3, 100, 50]]) {
    execFileSync(program, words(`keyspace create ${keyspace} --layout hashed --partitions ${partitions}`));
    const load = `bench mixed --keyspace ${keyspace} --keys ${rate * 20} --rate ${rate} --read-percent ${reads} --seconds ${LOAD_SECONDS + 60}`;
    children.push(spawn(program, words(load), { stdio: 'ignore' }));
  }
  await photograph(`http://${ready.http[0]}/console/`);
  assert.ok(statSync(picture).size < BYTES_MAX, `${picture} has more than ${BYTES_MAX} bytes`);
} finally {
  for (const child of children) child.kill('SIGKILL');
}
