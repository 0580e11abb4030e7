// What the placement driver did, why, and with which result.
import { html, useState } from './view.js';
import { choose, decisionColumns, moment, named, PartitionDialog, Table } from './parts.js';

/** Most lines that the page keeps. */
const KEPT = 4000;
const newestFirst = (list) => list.sort((a, b) => b.ms - a.ms).slice(0, KEPT);

export const decisionsEvents = {
  decisions: (before, news) => {
    // A decision that is repeated comes again, with a higher count.
    const isRepeated = (old) => news.some((one) => one.partition === old.partition && one.what === old.what
      && one.result === old.result && one.times > old.times);
    return { decisions: newestFirst([...news, ...(before.decisions ?? []).filter((old) => !isRepeated(old))]) };
  },
  changes: (before, news) => ({ changes: newestFirst([...news, ...(before.changes ?? [])]) }),
};

const KINDS = { split: 'split', merge: 'merge', move: 'move', lead: 'new leader' };

export function Decisions({ overview, shown, choices }) {
  const [picked, setPicked] = useState();
  const wanted = Number((choices.partition ?? '').replace(/^p/i, ''));
  const isWanted = (one) => !wanted || one.partition === wanted;
  const partition = ['Partition', (one) => (one.partition
    ? html`<button class="plain" onClick=${() => setPicked(one.partition)}>p${one.partition}</button>` : 'driver')];
  const submit = (event) => {
    event.preventDefault();
    choose('decisions', { partition: event.target.elements.partition.value.trim() });
  };
  return html`
    <section class="card">
      <h1>Decisions of the placement driver</h1>
      <p class="dim">The driver moves replicas and leaders, and splits and merges partitions.</p>
      <form onSubmit=${submit}>
        <label>Only partition<input name="partition" placeholder="p7" defaultValue=${choices.partition ?? ''} pattern="[pP]?[0-9]*" /></label>
        <button>Show</button>
      </form>
      <${Table} caption="Decisions, the latest first" rows=${(shown.decisions ?? []).filter(isWanted)}
        columns=${[...decisionColumns, partition]}
        empty=${shown.decisions ? 'The driver has decided nothing lately: everything is where it should be.' : 'Asking …'} />
    </section>
    <section class="card">
      <h2>What has changed</h2>
      <${Table} caption="Changes, also by operators, the latest first" rows=${(shown.changes ?? []).filter(isWanted)} columns=${[
        ['Time', (one) => moment(one.ms), 'time'], partition, ['Keyspace', (one) => one.keyspace],
        ['Change', (one) => KINDS[one.kind] ?? one.kind, 'time'], ['What', (one) => named(overview, one.what), 'text'],
        ['First key', (one) => html`<span class="data">${one.at || 'first key'}</span>`, 'text'],
      ]} empty="Nothing has changed since the members of the placement driver started." />
    </section>
    ${picked && html`<${PartitionDialog} id=${picked} overview=${overview} onClose=${() => setPicked()} />`}`;
}
