// Each node: disk, memory, budgets, version, certificate, and what a drain would need.
import { html, useEffect, useState } from './view.js';
import { call } from './net.js';
import { bytes, Dialog, many, Message, micros, nodeName, Table, Used } from './parts.js';

const BUDGETS = {
  node_writes: 'writes that wait',
  node_bytes: 'of waiting writes',
  request_bytes: 'of arriving requests',
  answer_bytes: 'of unread answers',
};
/** A budget is shown when a quarter of it is used. */
const matters = ({ name, used, limit }) => BUDGETS[name] && limit > 0 && used >= limit / 4;

/** What the memory is used for. */
function uses(memory) {
  const parts = (memory ?? []).filter(([, used]) => used > 0);
  const sum = parts.reduce((all, [, used]) => all + used, 0);
  return parts.length ? `${bytes(sum)} in all: ${parts.map(([name, used]) => `${name} ${bytes(used)}`).join(', ')}` : '';
}

function certificate(seconds) {
  if (seconds === null || seconds === undefined) return html`<span class="dim">none</span>`;
  const days = Math.floor(seconds / 86400);
  if (days < 0) return html`<span class="bad">expired</span>`;
  return html`<span class=${days < 14 ? 'warn' : ''}>${many(days, 'day')} left</span>`;
}

function Drain({ node, overview, onClose }) {
  const [found, setFound] = useState(), [error, setError] = useState();
  useEffect(() => { call('Drain', { node }).then(setFound, setError); }, [node]);
  const why = [['Partition', (one) => (one.partition ? `p${one.partition}` : 'driver')], ['Why', (one) => one.why]];
  return html`<${Dialog} title=${`What would it take to drain ${nodeName(overview, node)}?`} onClose=${onClose}>
    ${error && html`<${Message}>${error.message}<//>`}
    ${found && html`
      ${found.refused.count ? html`<p class="bad">It cannot be drained now: ${many(found.refused.count, 'partition')} would lose their majority.</p>
        <${Table} caption="What needs the node" rows=${found.refused.some} columns=${why} />`
      : html`<p>It can be drained: other nodes would take over ${many(found.leaders, 'leadership')}. Its ${many(found.replicas, 'replica')}, with those of the
        placement driver, would stay on it.</p>
        <p>Run <code>meridian node drain n${node}</code>, for example before a restart.</p>`}
      ${found.waiting.count > 0 && html`<${Table} caption="What it would hand over" rows=${found.waiting.some} columns=${why} />`}`}
  <//>`;
}

export function Nodes({ overview }) {
  const [drained, setDrained] = useState();
  const budget = (node, name) => node.figures?.budgets.find((one) => one.name === name);
  const shown = (text) => (node) => (node.figures && node.is_alive ? text(node.figures, node) : html`<span class="dim">not reported</span>`);
  return html`<section class="card">
    <h1>Nodes</h1>
    <p class="dim">Each node reports its figures every two seconds. Round trips are measured from ${nodeName(overview, overview.node)}.</p>
    <${Table} caption=${many(overview.nodes.length, 'node')} rows=${overview.nodes} columns=${[
      ['Node', (node) => html`<strong>${nodeName(overview, node.id)}</strong><br /><span class="dim">${node.address}${node.zone && `, zone ${node.zone}`}</span>`],
      ['State', (node) => (node.progress ? html`<span class="warn">${node.progress}</span>` : node.is_alive ? html`<span class="good">in contact</span>${node.standing !== 'active' ? `, ${node.standing}` : ''}`
        : html`<span class="bad">out of contact${node.silent_s ? ` for ${many(node.silent_s, 'second')}` : ''}</span>`)],
      ['Disk', shown(({ syncs }, node) => (!syncs ? html`<span class="dim">in memory</span>`
        : html`${budget(node, 'disk') && html`<${Used} ...${budget(node, 'disk')} text=${bytes} /><br />`}
          <span class="dim whole">${syncs.count ? `sync ${micros(syncs.mean_us)}, longest ${micros(syncs.longest_us)}` : 'no writes'}</span>`))],
      ['Memory', shown((_, node) => html`<${Used} ...${budget(node, 'memory')} text=${bytes} /> count for the limit${node.figures.budgets.filter(matters).map((one) => html`<div class="warn">
        <${Used} ...${one} text=${one.name === 'node_writes' ? (count) => count.toLocaleString('en') : bytes} /> ${BUDGETS[one.name]}</div>`)}
        <div class="dim">${uses(node.figures.memory)}</div>`)],
      ['Round trip', (node) => micros(node.round_trip_us), 'number'],
      ['Leads', (node) => node.leaders, 'number'],
      ['Replicas', (node) => node.replicas, 'number'],
      ['Version', shown(({ version }) => version), 'breaks'],
      ['Certificate', shown(({ certificate_s: seconds }) => certificate(seconds))],
      ['Drain', (node) => html`<button onClick=${() => setDrained(node.id)} aria-label=${`Check what a drain of n${node.id} needs`}>Check</button>`],
    ]} />
    ${drained && html`<${Drain} node=${drained} overview=${overview} onClose=${() => setDrained()} />`}
  </section>`;
}
