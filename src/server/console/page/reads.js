// How reads are answered, for each consistency level.
import { html, useState } from './view.js';
import { Chart } from './chart.js';
import { call } from './net.js';
import { Choice, Data, hexOf, hexOfNumber, Message, micros, nodeName, rate, Table } from './parts.js';

const LEVELS = ['linearizable', 'lease', 'bounded', 'session', 'eventual'];
const all = (one) => one.leaders_per_s + one.followers_per_s + one.learners_per_s;

export const readsEvents = {
  reads: (_, reads) => ({ reads }),
  traffic: (_, traffic) => ({ past: traffic.map((one) => [one.ms, ...one.levels_per_s]) }),
};

function staleness(of) {
  if (of === 'none') return 'none: the latest row';
  return of === 'unknown' ? 'not known' : `at most ${micros(of)}`;
}

/** Reads one key at all levels, and shows the answers side by side. */
function Compare({ overview }) {
  const [answers, setAnswers] = useState(), [error, setError] = useState();
  const submit = async (event) => {
    event.preventDefault();
    const { keyspace: { value: keyspace }, key: { value: text } } = event.target.elements;
    const isNumbers = overview.keyspaces.find(({ name }) => name === keyspace)?.keys === 'integers';
    if (isNumbers && !/^[0-9]+$/.test(text)) return setError(new Error('The keys of this keyspace are integers.'));
    const key = isNumbers ? hexOfNumber(text) : hexOf(text);
    setError();
    // The session has seen the first answer.
    const first = await call('Get', { keyspace, key, level: LEVELS[0] }).catch((refused) => ({ error: refused }));
    const others = LEVELS.slice(1).map((level) => call('Get', { keyspace, key, level, session_token: first.read?.session_token ?? '' })
      .catch((refused) => ({ error: refused })));
    return setAnswers([first, ...await Promise.all(others)].map((answer, at) => ({ ...answer, id: LEVELS[at] })));
  };
  const read = (text) => (one) => (one.error ? '–' : text(one));
  return html`<section class="card">
    <h2>One key at all levels</h2>
    <form onSubmit=${submit}>
      <${Choice} label="Keyspace" name="keyspace" options=${overview.keyspaces.map(({ name }) => name)} />
      <label>Key<input type="text" name="key" required placeholder="user/anna" /></label>
      <button class="main">Read</button>
    </form>
    ${error && html`<${Message}>${error.message}<//>`}
    <div aria-live="polite">${answers && html`<${Table} caption="The answers" rows=${answers} columns=${[
      ['Level', (one) => one.id],
      ['Value', (one) => (one.error ? html`<span class="bad">${one.error.message}</span>` : one.row ? html`<${Data} of=${one.row.value} />` : html`<span class="dim">no such row</span>`)],
      ['Version', read((one) => one.row?.version ?? '–')],
      ['Answered by', read((one) => `${nodeName(overview, one.read.node)}, ${one.read.role}`)],
      ['Staleness', read((one) => staleness(one.read.staleness))],
      ['Took', read((one) => micros(one.took_us)), 'number'],
    ]} />`}</div>
  </section>`;
}

export function Reads({ overview, shown }) {
  const levels = (shown.reads?.levels ?? []).map((one) => ({ ...one, id: one.level }));
  return html`
    <section class="card">
      <h1>Reads of all nodes</h1>
      <${Chart} points=${shown.past} lines=${LEVELS} leastMs=${60000} label="Reads per second by level, in the last half hour" />
      <${Table} caption="The last two seconds, by consistency level. Times are those of the node that answers." rows=${levels} empty="Asking …" columns=${[
        ['Level', (one) => one.level],
        ['Per second', (one) => rate(all(one)), 'number'],
        ['Half within', (one) => micros(one.half_us), 'number'],
        ['99 % within', (one) => micros(one.most_us), 'number'],
        ['By leaders', (one) => rate(one.leaders_per_s), 'number'],
        ['By followers', (one) => rate(one.followers_per_s + one.learners_per_s), 'number'],
        ['Stated staleness', (one) => (one.staleness_us === undefined || one.staleness_us === null
          ? (['linearizable', 'lease'].includes(one.level) ? 'none' : '–') : `at most ${micros(one.staleness_us)}`)],
      ]} />
    </section>
    <${Compare} overview=${overview} />`;
}
