// Checks the report of a drill with as many checkers and faults as `meridian drill` has by default.
import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';

const DATA = /(?<=<script type="application\/json" id="data">).*?(?=<\/script>)/s;
const FAULTS = ['kill', 'isolate-leader', 'isolate-driver', 'disk-nearly-full'];

/** Writes a copy of a report beside it, with twenty checkers, nine classes of operations, and short faults. */
function crowd(url) {
  const copy = new URL('crowded.html', url);
  writeFileSync(copy, readFileSync(new URL(url), 'utf8').replace(DATA, (text) => {
    const data = JSON.parse(text);
    const [workload] = data.workloads;
    workload.verdicts = Array.from({ length: 20 }, (_, at) => ({ ...workload.verdicts[0], checker: `long-checker-${at}` }));
    const hundredth = data.duration_us * 10;
    data.faults = FAULTS.map((f, at) => ({ f, nodes: ['n1'], what: '', from_ns: 20 * at * hundredth, to_ns: (20 * at + 1) * hundredth }));
    data.series = Array.from({ length: 9 }, (_, at) => ({ ...data.series[0], class: `linearizable reads ${at}` }));
    const outage = { asked: 9, answered: 9, longest_gap_us: 999000, first_ok_us: 999000 };
    data.outages = data.series.flatMap((series) => FAULTS.map((_, fault) => ({ ...outage, fault, class: series.class })));
    return JSON.stringify(data).replaceAll('<', '\\u003c');
  }));
  return copy.href;
}

/** No table may be cut off, and the timeline must name each fault in full. */
export async function checkCrowdedReport(page, url) {
  await page.addInitScript(() => {
    const { fillText } = CanvasRenderingContext2D.prototype;
    globalThis.drawn = [];
    CanvasRenderingContext2D.prototype.fillText = function (text, ...place) {
      globalThis.drawn.push(text);
      fillText.call(this, text, ...place);
    };
  });
  await page.goto(crowd(url));
  await page.getByText('long-checker-19').first().waitFor();
  const cut = await page.locator('.scroll').evaluateAll((all) => all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.textContent));
  assert.deepEqual(cut, [], 'tables that are cut off');
  await page.waitForFunction(() => globalThis.drawn.length > 0);
  const drawn = await page.evaluate(() => globalThis.drawn);
  assert.deepEqual(FAULTS.filter((fault) => !drawn.includes(fault)), [], 'faults without a name');
}
