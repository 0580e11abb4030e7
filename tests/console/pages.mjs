// Looks at every page of the console in headless Chromium. Arguments: the address of an open cluster, of one that
// needs a token, and of the report of a drill. `main.rs` starts it.
import assert from 'node:assert/strict';
import { existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { checkCrowdedReport } from './report.mjs';

const require = createRequire(`${process.env.PACKAGES}/`);
const { chromium } = require('playwright-core');
const axe = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');
const [url, closedUrl, reportUrl] = process.argv.slice(2);
const PAGES = ['overview', 'heat', 'reads', 'data', 'nodes', 'decisions', 'etcd'];

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
async function please(what) {
  console.log(`do: ${what}`);
  await answers.next();
}

const path = process.env.PATH.split(':').map((folder) => `${folder}/chromium`);
const browser = await chromium.launch({
  executablePath: path.find(existsSync) ?? assert.fail('this test needs the program chromium'),
  // Chromium itself asks its makers for news. No name but our own address can be looked up.
  args: ['--disable-background-networking', '--disable-component-update', '--disable-sync', '--disable-quic', '--no-first-run',
    '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
});

const faults = [];
async function open(settings = {}) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 900 }, ignoreHTTPSErrors: true, permissions: ['clipboard-read', 'clipboard-write'], ...settings });
  context.setDefaultTimeout(60000);
  const page = await context.newPage();
  const ours = [url, closedUrl, reportUrl].map((one) => new URL(one).host);
  page.on('request', (request) => {
    if (!ours.includes(new URL(request.url()).host)) faults.push(`another host was asked: ${request.url()}`);
  });
  page.on('pageerror', (error) => faults.push(`${page.url()}: ${error}`));
  page.on('console', (message) => {
    // Chromium reports each answer with an error code. The steps below look at those.
    if (message.type() === 'error' && !message.text().startsWith('Failed to load resource')) faults.push(`${page.url()}: ${message.text()}`);
  });
  return page;
}

/** Shows a page, and waits until it has its content. */
async function go(page, name) {
  await page.goto(`${url}#/${name}`);
  await page.locator('main h1').first().waitFor();
  await page.getByText('Asking …').first().waitFor({ state: 'detached' });
}

/** Keeps a picture of the page, if somebody wants to look at it. */
async function keep(page, what) {
  if (process.env.SHOTS) await page.screenshot({ path: `${process.env.SHOTS}/${what.replaceAll(' ', '-')}.png`, fullPage: true });
}

/** Checks that people can use the page who see little, or who hear it. */
async function check(page, what) {
  // The page itself may run no foreign script, but the debugger may.
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run({ resultTypes: ['violations'] }));
  for (const { id, help, nodes } of violations) faults.push(`${what}: ${id}: ${help}: ${nodes.map(({ html }) => html).join(' ').slice(0, 300)}`);
  await keep(page, what);
}

/** Waits until the page shows what the last key changed. */
const drawn = (page) => page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done)))));

/** What the last button has copied. */
async function copied(page) {
  await page.getByRole('button', { name: 'Copied' }).waitFor();
  return page.evaluate(() => navigator.clipboard.readText());
}

async function step(name, body) {
  const began = Date.now();
  await body();
  console.log(`${name}: ok, ${Date.now() - began} ms`);
}

const page = await open();
const button = (name) => page.getByRole('button', { name, exact: true });

/** Waits for a page of a list, and checks its first key. */
async function showsPage(number, first) {
  await page.getByText(`Page ${number}`, { exact: true }).waitFor();
  assert.equal(await page.locator('td').first().textContent(), first);
}

try {
  await step('every page of an empty cluster', async () => {
    for (const name of PAGES) {
      await go(page, name);
      await keep(page, `empty ${name}`);
    }
  });
  await please('fill');

  await step('overview', async () => {
    await go(page, 'overview');
    await page.getByRole('heading', { name: 'All is well' }).waitFor();
    await page.locator('.figures').getByRole('definition').filter({ hasText: 'each counted once' }).getByText('125', { exact: true }).waitFor();
    await page.getByRole('region', { name: 'Their rows and requests' }).locator('td:nth-child(4)').getByText('125', { exact: true }).waitFor();
    await page.getByText('The figures').click();
    await page.getByRole('region', { name: 'Per second' }).locator('td:nth-child(3)').filter({ hasText: /[1-9]/ }).first().waitFor();
    await page.getByText('The times').click();
    await page.getByRole('region', { name: 'Latency' }).locator('td:nth-child(5)').filter({ hasText: /\d/ }).first().waitFor();
    await page.getByRole('region', { name: 'by kind' }).getByText('KEYSPACE_UNKNOWN').waitFor();
    await page.getByRole('button', { name: 'Copy the line for a terminal' }).click();
    assert.match(await copied(page), /^meridian shell --endpoints 127.0.0.1:\d+,/);
    await page.getByText('As a table').click();
    await page.getByRole('button', { name: /^p\d+$/ }).nth(2).waitFor();
    await page.getByRole('combobox', { name: 'Node' }).selectOption({ index: 1 });
    await page.getByText('All rows could still be read and written.').waitFor();
    await check(page, 'overview');
    await page.getByRole('button', { name: /^p\d+$/ }).first().click();
    await page.getByRole('dialog').getByText('Replicas', { exact: true }).waitFor();
    await check(page, 'partition');
    await page.keyboard.press('Escape');
    await page.getByRole('dialog').waitFor({ state: 'detached' });
  });

  await step('data shows rows as text', async () => {
    await go(page, 'data');
    await page.getByRole('button', { name: 'bad/<img src=x onerror=hacked=1>' }).click();
    await page.getByRole('dialog').getByLabel('Value', { exact: true }).getByText('<img src=x onerror=hacked=1>').waitFor();
    await page.getByRole('button', { name: 'Close' }).click();
    await page.getByText('\\u{202e}txt.exe␀').first().waitFor();
    assert.equal(await page.evaluate(() => globalThis.hacked), undefined);
    await check(page, 'data');
    await page.getByRole('button', { name: 'Next page' }).click();
    await page.getByText('Page 2').waitFor();
    await page.getByRole('button', { name: 'user/060' }).waitFor();
    await page.getByLabel('Keys that begin with').fill('user/11');
    await page.keyboard.press('Enter');
    await page.getByRole('button', { name: 'user/110' }).waitFor();
    assert.equal(await page.locator('tbody tr').count(), 10);
  });

  await step('data shows whole values, and locks', async () => {
    await go(page, 'data?begin=json');
    await page.getByRole('button', { name: 'json' }).click();
    const value = page.getByRole('dialog').getByLabel('Value', { exact: true });
    assert.match(await value.textContent(), /^{\n {2}"id": 12345678901234567890,\n {2}"tags": \[\],\n.*, the end"\n}$/);
    await page.getByRole('button', { name: 'Copy the value' }).click();
    assert.match(await copied(page), /^{"id":12345678901234567890,.{100000,}the end"}$/);
    await check(page, 'row');
    await page.keyboard.press('Escape');
    await page.getByLabel('Keys that begin with').fill('');
    await page.getByRole('combobox', { name: 'Rows' }).selectOption('held');
    await page.getByText('lock of cron on h2').waitFor();
    await page.getByText('of the user anonymous, 600 seconds').waitFor();
    assert.equal(await page.locator('tbody tr').count(), 1);
    await check(page, 'locks');
  });

  await step('data as folders', async () => {
    await go(page, 'data?rows=tree');
    await button('zzz/').waitFor();
    assert.deepEqual(await page.locator('td').allTextContents(), ['bad/', '3 rows', 'json', '', 'user/', '120 rows', 'zzz/', '1 row']);
    await button('bad/').click();
    await button('<img src=x onerror=hacked=1>').waitFor();
    assert.equal(await page.evaluate(() => globalThis.hacked), undefined);
    await button('default').click();
    await button('user/').click();
    await button('Page 3').click();
    await showsPage('3 of 3', '100');
    await check(page, 'folder');
    await button('100').click();
    await page.getByRole('dialog').getByText('user/100').waitFor();
    await page.keyboard.press('Escape');
  });

  await step('news keeps the focus and typed text', async () => {
    await go(page, 'reads');
    const key = page.getByLabel('Key', { exact: true });
    await key.fill('half typed');
    // The chart begins with the first news, and is drawn again with the next.
    await page.getByRole('img').evaluate((canvas) => new Promise((done) => { new MutationObserver(done).observe(canvas, { attributes: true }); }));
    assert.deepEqual(await key.evaluate((field) => [field.value, field === document.activeElement]), ['half typed', true]);
  });

  await step('the report of a drill', async () => {
    const report = await open();
    await report.goto(reportUrl);
    await report.getByRole('heading', { name: 'Latency of answered operations' }).waitFor();
    await report.locator('.plots canvas').first().waitFor();
    await keep(report, 'report');
    await checkCrowdedReport(report, reportUrl);
    await keep(report, 'crowded report');
    await report.context().close();
  });

  await step('reads at all levels', async () => {
    await go(page, 'reads');
    await page.getByLabel('Key', { exact: true }).fill('user/007');
    await page.keyboard.press('Enter');
    const answers = page.getByRole('region', { name: 'The answers' });
    await answers.getByText('7777777').nth(4).waitFor();
    await check(page, 'reads');
  });

  await step('nodes and decisions', async () => {
    await go(page, 'nodes');
    await page.getByRole('button', { name: /drain of n1/ }).click();
    await page.getByText('It can be drained').waitFor();
    await page.keyboard.press('Escape');
    await page.getByText('in memory').nth(2).waitFor();
    await check(page, 'nodes');
    assert.ok(await page.getByRole('region').evaluate((table) => table.scrollWidth <= table.clientWidth), 'the table fits');
    await go(page, 'decisions');
    await page.getByText(/p1 gets (a replica|replicas) on n\d/).first().waitFor();
    await page.getByText('split', { exact: true }).nth(1).waitFor();
    await check(page, 'decisions');
    await page.getByLabel('Only partition').fill('p1');
    await page.keyboard.press('Enter');
    await page.getByText('split', { exact: true }).first().waitFor({ state: 'detached' });
    await page.getByText('What has changed').waitFor();
  });

  await step('stores of etcd', async () => {
    await go(page, 'etcd');
    await page.getByText('There is no store yet').waitFor();
    await please('make a store');
    await page.getByRole('row', { name: /_etcd\.t1.*4,711/ }).waitFor();
    await check(page, 'etcd');
    await please('drop the store');
    await page.getByText('There is no store yet').waitFor();
  });

  await step('heat, with the keyboard', async () => {
    await go(page, 'heat');
    const map = page.getByRole('application');
    await map.waitFor();
    await check(page, 'heat');
    await map.focus();
    // The newest columns have requests, but not in every row. Enter closes an open dialog, so each press is followed by a look.
    const dialog = page.getByRole('dialog'), described = page.getByRole('status').filter({ hasText: ', ' });
    for (let tries = 0; tries < 60 && !(await dialog.count()); tries++) {
      await page.keyboard.press(tries % 4 === 3 ? 'ArrowLeft' : tries % 8 < 4 ? 'ArrowDown' : 'ArrowUp');
      await drawn(page);
      if (/no requests/.test(await described.textContent())) continue;
      await page.keyboard.press('Enter');
      await drawn(page);
    }
    await dialog.getByText('Replicas', { exact: true }).waitFor();
    await page.keyboard.press('Escape');
    await page.getByText('As a table').click();
    await page.locator('tbody tr').first().waitFor();
  });

  await please('fill folders');

  await step('numbered pages of rows', async () => {
    await go(page, 'data?keyspace=files&begin=day/');
    await button('Page 204').click();
    await showsPage('204 of 204', 'day/597/10150');
    assert.ok(await button('Next page').isDisabled());
    await page.getByLabel('Number of a page').fill('100');
    await page.keyboard.press('Enter');
    await showsPage('100 of 204', 'day/291/04950');
    await button('Previous page').click();
    await page.reload();
    await showsPage('99 of 204', 'day/288/04900');
    await keep(page, 'numbered pages');
    await go(page, 'data?keyspace=files&begin=day/&page=999');
    await page.getByText('The list ends before this page.').waitFor();
    // Offsets end at 10,000 here, and tokens lead further.
    await go(page, 'data?keyspace=hashed&begin=day/');
    await button('Page 201').click();
    await button('Page 202').click();
    await showsPage('202 of 204', 'day/591/10050');
  });

  await step('numbered pages of folders, other delimiters, and names that are no text', async () => {
    await go(page, 'data?keyspace=files&rows=tree&begin=day/');
    await button('Page 11').click();
    await showsPage('11 of 12', '500/');
    await check(page, 'many folders');
    await button('17 rows').first().click();
    await button('day/500/08516').waitFor();
    await go(page, 'data?keyspace=hashed&rows=tree');
    await button('0xff2f').click();
    await button('raw').waitFor();
    await page.getByLabel('Keys that begin with').fill('j');
    await page.getByLabel('Delimiter').fill(':');
    await page.keyboard.press('Enter');
    await page.getByRole('row', { name: 'ob: 2 rows' }).waitFor();
  });

  await step('dark and narrow', async () => {
    const phone = await open({ viewport: { width: 360, height: 700 }, colorScheme: 'dark' });
    for (const name of PAGES) {
      await go(phone, name);
      await check(phone, `dark ${name}`);
      const [content, width] = await phone.evaluate(() => [document.documentElement.scrollWidth, innerWidth]);
      assert.ok(content <= width, `${name} is ${content} pixels wide`);
    }
    await phone.context().close();
  });

  await step('login', async () => {
    const visitor = await open();
    await visitor.goto(closedUrl);
    await visitor.getByLabel('Token').fill('mrd1.1.wrong');
    await visitor.keyboard.press('Enter');
    await visitor.getByText('the token is wrong').waitFor();
    await check(visitor, 'login');
    await visitor.getByLabel('Token').fill('mrd1.1.2');
    await visitor.keyboard.press('Enter');
    await visitor.getByRole('status').getByText('reader').waitFor();
    assert.equal(await visitor.evaluate(() => document.cookie), '', 'scripts cannot read the cookie');
    await visitor.getByRole('button', { name: 'Log out' }).click();
    await visitor.getByLabel('Token').waitFor();
    await visitor.context().close();
  });

  await step('a warning', async () => {
    await go(page, 'overview');
    await please('drain n2');
    await page.locator('.health.warn').getByRole('heading', { name: /healthy, but has 1 warning. n2.* is drained/ }).waitFor();
    await keep(page, 'warning');
    await please('resume n2');
    await page.locator('.health.good').getByRole('heading', { name: 'All is well' }).waitFor();
  });

  await step('a node is down', async () => {
    await go(page, 'overview');
    await page.getByRole('button', { name: 'Kill n3' }).click();
    await please('kill the chosen node');
    await page.getByRole('button', { name: 'Restart n3' }).waitFor();
    await page.getByRole('heading', { name: /n\d is out of contact. All rows can still be read and written/ }).waitFor();
    await page.getByRole('cell', { name: 'only 2 in contact' }).first().waitFor();
    await page.getByRole('cell', { name: /n\d went out of contact/ }).first().waitFor();
    await page.getByText('No backup is known.').waitFor();
    await keep(page, 'down overview');
    for (const name of PAGES.slice(1)) {
      await go(page, name);
      await page.locator('.health').getByText(/n\d is out of contact/).first().waitFor();
      await keep(page, `down ${name}`);
    }
  });

  await step('the name of a keyspace stands above its own partitions', async () => {
    const names = ['a-long-name-of-an-empty-keyspace', 'default', 'shop'];
    const events = {
      overview: { node: 1, health: { level: 'good', sentence: 'All is well.', problems: [] },
        rebalancing: '58 % of the data is in place',
        checks: { minutes: 5, repairs: 1, last_repairs: ['<b>map.bin</b>'] },
        nodes: [{ id: 1, address: '', is_alive: true }],
        backup: {}, events: [], consoles: [], keyspaces: names.map((name, at) => ({ id: at + 1, name })) },
      partitions: { order: [1, 2, 3], set: [0, 0, 1e6].map((size, at) => [at + 1, at + 1, 1, [1], size, 0, '', true]) },
    };
    const body = Object.entries(events).map(([name, value]) => `event: ${name}\ndata: ${JSON.stringify(value)}\n\n`).join('');
    const narrow = await open({ viewport: { width: 600, height: 900 } });
    await narrow.route('**/events?*', (route) => route.fulfill({ contentType: 'text/event-stream', body }));
    await narrow.addInitScript(() => {
      globalThis.labels = new Set();
      CanvasRenderingContext2D.prototype.fillText = (text) => globalThis.labels.add(text);
    });
    await narrow.goto(url);
    await narrow.waitForFunction(() => globalThis.labels.has('shop'));
    assert.match(await narrow.evaluate(() => [...globalThis.labels].join(' ')), /^a-long[-a-z]*… default shop/);
    await narrow.getByText('Rebalancing: 58 % of the data is in place.').waitFor();
    await narrow.getByText('All data was checked within the last 5 minutes. Repairs: 1. Repaired <b>map.bin</b>.').waitFor();
    await narrow.context().close();
  });

  await step('a page that cannot be drawn says so, and the others work', async () => {
    const broken = await open();
    await go(broken, 'overview');
    await broken.evaluate(() => { CanvasRenderingContext2D.prototype.fillRect = () => { throw new Error('no canvas'); }; });
    await broken.setViewportSize({ width: 1000, height: 900 });
    await broken.getByText('This page cannot be drawn: no canvas').waitFor();
    assert.equal(await broken.getByRole('heading', { name: /All/ }).count(), 0);
    await broken.getByRole('link', { name: 'Nodes' }).click();
    await broken.getByRole('heading', { name: 'Nodes' }).waitFor();
    await broken.context().close();
    const narrow = await open({ viewport: { width: 100, height: 900 } });
    await go(narrow, 'overview');
    await narrow.getByText('The larger its rows, the wider a partition.').waitFor();
    await narrow.context().close();
  });

  await step('no quorum, and then no node', async () => {
    await go(page, 'overview');
    await please('kill another node');
    await page.getByRole('heading', { name: /no quorum: no writes. Start n\d or n\d/ }).waitFor();
    await page.getByText('a partition had no quorum').nth(2).waitFor();
    await page.getByRole('cell', { name: '1 in contact; no writes in' }).first().waitFor();
    await keep(page, 'no quorum');
    await go(page, 'data?begin=user/11&level=eventual');
    await page.getByRole('button', { name: 'user/110' }).waitFor();
    await go(page, 'overview');
    await please('kill the node of the page');
    await page.getByText(/Last news \d+ seconds? ago/).waitFor();
    await page.getByRole('heading', { name: 'Last known: ' }).waitFor();
    assert.equal(await page.locator('.health.good').count(), 0);
    assert.equal(await page.locator('.others').getByRole('link').count(), 2);
    await check(page, 'no news');
  });
} catch (error) {
  faults.push(error.stack);
  if (process.env.SHOTS) await page.screenshot({ path: `${process.env.SHOTS}/failed.png`, fullPage: true });
}
await browser.close();
for (const fault of faults) console.log(`fault: ${fault}`);
process.exit(faults.length ? 1 : 0);
