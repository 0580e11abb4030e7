// How the cluster is doing: its figures at this moment, its requests over time, and how to connect to it.
import { html, useMemo, useState } from './view.js';
import { Chart } from './chart.js';
import { call } from './net.js';
import { bytes, Choice, choose, clock, Copy, many, Message, micros, nodeName, rate, Table } from './parts.js';

export const figuresEvents = {
  pulse: (_, pulse) => ({ pulse }),
  traffic: (_, traffic) => ({ traffic }),
};

const Figure = ({ name, value, note, kind }) => html`<div class="card"><dt>${name}</dt><dd><strong class=${kind}>${value}</strong><span class="dim">${note}</span></dd></div>`;

export function Figures({ pulse }) {
  if (!pulse) return undefined;
  const { reads, writes, memory, failures_per_s: failures } = pulse, answered = reads.per_s + writes.per_s;
  const time = (name, of) => html`<${Figure} name=${name} value=${micros(of.half_us)}
    note=${of.most_us ? `the median; 99 % within ${micros(of.most_us)}` : of.per_s ? 'not measured' : 'none just now'} />`;
  const share = (100 * failures) / (answered + failures), nodes = many(memory.nodes, 'node');
  return html`<dl class="figures">
    <${Figure} name="Requests per second" value=${rate(answered + failures)}
      note=${`${rate(reads.per_s)} reads, ${rate(writes.per_s)} writes${failures ? `, ${rate(failures)} failed` : ''}`} />
    <${Figure} name="Failures per second" value=${rate(failures)} kind=${failures ? 'bad' : undefined}
      note=${failures ? `${share < 1 ? 'less than 1' : Math.floor(share)} % of the requests` : 'none just now'} />
    <${Figure} name="Transactions per second" value=${rate(pulse.transactions_per_s)} note=${`committed; ${rate(pulse.conflicts_per_s)} conflicts`} />
    <${Figure} name="Rows" value=${pulse.rows.toLocaleString('en')} note="each counted once" />
    ${time('Time of a read', reads)}${time('Time of a write', writes)}
    <${Figure} name="Memory" value=${bytes(memory.used)} note=${memory.limit ? `of ${bytes(memory.limit)} on ${nodes}` : `on ${nodes}`} />
    <${Figure} name="Size" value=${bytes(pulse.bytes)} note="keys and values" />
  </dl>`;
}

/** The rates of a point of the chart, in the order in which the node sends them. */
const LINES = ['reads', 'writes', 'transactions', 'conflicts', 'failures'];
const COLOURS = ['series-0', 'series-2', 'series-3', 'series-4', 'bad'];

const TIMES = ['reads, median', 'reads, 99 %', 'writes, median', 'writes, 99 %'];
/** The most frequent kinds of errors get a line each. */
const KIND_COLOURS = ['bad', 'series-0', 'series-2', 'series-3', 'series-4'];

function Latency({ traffic, rows, axis }) {
  const points = useMemo(() => traffic?.map((one) => [one.ms, ...one.times_us.map((us) => us && us / 1000)]), [traffic]);
  return html`<section class="card"><h2>Latency</h2>
    <${Chart} ...${axis} points=${points} lines=${TIMES} unit="milliseconds" text=${(ms) => micros(ms && ms * 1000)}
      label="Latency over time; the table below has the same" />
    ${rows.length > 0 && html`<details><summary>The times</summary><${Table} caption="Latency, the latest first" rows=${rows} most=${20} columns=${[
      ['Time', (one) => clock(one.id), 'time'],
      ...TIMES.map((name, at) => [name[0].toUpperCase() + name.slice(1), (one) => micros(one.times_us[at]), 'number']),
    ]} /></details>`}
  </section>`;
}

function Errors({ traffic, axis }) {
  const { kinds, lines, points } = useMemo(() => {
    const sums = new Map();
    for (const { ms, failures } of traffic ?? []) {
      for (const [id, count] of Object.entries(failures)) sums.set(id, { id, ms, count: count + (sums.get(id)?.count ?? 0) });
    }
    const all = [...sums.values()].sort((a, b) => b.count - a.count), drawn = all.slice(0, KIND_COLOURS.length).map(({ id }) => id);
    return { kinds: all, lines: drawn, points: traffic?.map((one) => [one.ms, ...drawn.map((id) => (1000 * (one.failures[id] ?? 0)) / one.covered_ms)]) };
  }, [traffic]);
  return html`<section class="card"><h2>Errors</h2>
    ${kinds.length > 0 && html`<${Chart} ...${axis} points=${points} lines=${lines} colours=${KIND_COLOURS.slice(0, lines.length)}
      label="Failures over time, by kind; the table below has the sums" />`}
    <${Table} caption="Failures in this time, by kind" rows=${kinds} empty="No request has failed in this time." columns=${[
      ['Kind', (one) => one.id], ['Failures', (one) => one.count.toLocaleString('en'), 'number'], ['Last', (one) => clock(one.ms), 'time'],
    ]} />
  </section>`;
}

export function Traffic({ traffic, range }) {
  const { points, outages, rows } = useMemo(() => ({
    points: traffic?.map((one) => [one.ms, ...one.per_s]),
    outages: traffic?.filter((one) => one.has_outage).map((one) => [one.ms, one.covered_ms]),
    rows: (traffic ?? []).map((one) => ({ ...one, id: one.ms })).reverse(),
  }), [traffic]);
  const axis = { outages, leastMs: range === 'long' ? 3600000 : 120000 };
  return html`<section class="card">
    <div class="top"><h2>Requests</h2>
      <${Choice} label="Time" options=${[['short', 'last 30 minutes'], ['long', 'last 12 hours']]} value=${range ?? 'short'}
        onChange=${(event) => choose('overview', { range: event.target.value })} /></div>
    <${Chart} points=${points} lines=${LINES} colours=${COLOURS} ...${axis}
      label="Requests per second over time; the table below has the same" />
    ${rows.length > 0 && html`<details><summary>The figures</summary><${Table} caption="Per second, the latest first" rows=${rows} most=${20} columns=${[
      ['Time', (one) => clock(one.id), 'time'],
      ...LINES.map((name, at) => [name[0].toUpperCase() + name.slice(1), (one) => rate(one.per_s[at]), 'number']),
      ['Outage', (one) => one.has_outage && html`<span class="bad">no quorum</span>`],
    ]} /></details>`}
  </section>
  <${Latency} traffic=${traffic} rows=${rows} axis=${axis} />
  <${Errors} traffic=${traffic} axis=${axis} />`;
}

export function Connect({ overview }) {
  const addresses = overview.nodes.slice(0, 3).map((node) => node.address).join(',');
  // A node chooses its address itself, so it may have characters that mean something to a shell.
  const word = /^[\w.,:-]*$/.test(addresses) ? addresses : `'${addresses.replaceAll("'", "'\\''")}'`;
  const [option, argument] = overview.needs_token ? [' --token-file my.token', ', token_file="my.token"'] : ['', ''];
  const line = (name, text) => html`<dt>${name}</dt><dd><code>${text}</code> <${Copy} text=${text} what=${`the line for ${name}`} /></dd>`;
  return html`<section class="card"><h2>Connect</h2><dl>
    ${line('a terminal', `meridian shell --endpoints ${word}${option}`)}
    ${line('Python', `meridian_kv.Client(${JSON.stringify(addresses)}${argument})`)}
  </dl></section>`;
}

/** Only `meridian dev` offers this. */
export function Switches({ overview }) {
  const [error, setError] = useState();
  const flip = (node) => call('Switch', { address: node.address, runs: !node.is_alive }).then(() => setError(), setError);
  return html`<section class="card"><h2>Try a failure</h2>
    <p class="dim">This cluster is for trying. A node ends as in a crash; the one that shows this page stays.</p>
    <div class="tools">${overview.nodes.filter((node) => node.id !== overview.node).map((node) => html`
      <button key=${node.address} onClick=${() => flip(node)}>${node.is_alive ? 'Kill' : 'Restart'} ${nodeName(overview, node.id)}</button>`)}</div>
    ${error && html`<${Message}>${error.message}<//>`}
  </section>`;
}
