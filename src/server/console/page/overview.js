// The figures of the cluster, where the partitions are, and what the loss of a node would do.
import { html, useEffect, useMemo, useState } from './view.js';
import { Connect, Figures, figuresEvents, Switches, Traffic } from './figures.js';
import { call } from './net.js';
import { bytes, Choice, colour, machineOf, many, Message, moment, named, nodeName, PartitionDialog, Picture, rate, Table, Used } from './parts.js';

/** Keeps the partitions by id, and their order by keyspace and key. */
export const overviewEvents = {
  ...figuresEvents,
  partitions: (before, { order, set }) => {
    const partitions = new Map(before.partitions);
    for (const [id, keyspace, leader, nodes, size, rows, start, isStable] of set) {
      partitions.set(id, { id, keyspace, leader, nodes, bytes: size, rows, start, isStable });
    }
    const ids = order ?? before.order;
    if (order && partitions.size > order.length) {
      const known = new Set(order);
      for (const id of partitions.keys()) if (!known.has(id)) partitions.delete(id);
    }
    return { partitions, order: ids };
  },
};

const ROW = 30, NAMES = 92, TOP = 20;
/** Pixels that each keyspace gets for its name, however small it is. */
const LABEL = 64;

/** Where each partition begins and ends on a picture of this width. */
function layOut(list, width) {
  const total = list.reduce((sum, one) => sum + one.bytes, 0), room = Math.max(width - NAMES - 1, 0), counts = new Map();
  for (const { keyspace } of list) counts.set(keyspace, (counts.get(keyspace) ?? 0) + 1);
  // Small and empty partitions can be seen, too.
  const least = total / list.length / 4 || 1, all = total + least * list.length;
  const label = Math.min(LABEL, room / 2 / counts.size), rest = room - label * counts.size;
  let x = NAMES;
  return list.map((one) => {
    const from = x;
    x += label / counts.get(one.keyspace) + ((one.bytes + least) / all) * rest;
    return [from, x];
  });
}

/** Marks where each keyspace begins. A name is shortened so that it never stands above partitions of another keyspace. */
function drawKeyspaces(context, list, places, keyspaces) {
  const names = new Map(keyspaces.map(({ id, name }) => [id, name])), spans = new Map();
  list.forEach(({ keyspace }, at) => spans.set(keyspace, [spans.get(keyspace)?.[0] ?? places[at][0], places[at][1]]));
  context.fillStyle = colour('text');
  for (const [id, [from, to]] of spans) {
    const name = names.get(id) ?? '', fits = (text) => context.measureText(text).width <= to - from - 8;
    let label = name;
    for (let length = name.length - 1; label && !fits(label); length--) label = length > 0 ? `${name.slice(0, length)}…` : '';
    context.fillRect(Math.round(from), 2, 1, TOP - 2);
    context.fillText(label, from + 5, 13);
  }
}

function drawMap(context, width, { list, nodes, keyspaces, lost }) {
  // A window can be narrower than the names.
  const places = layOut(list, width), columns = Math.max(width - NAMES, 0);
  const [lead, hold, dead, text, line] = ['lead', 'hold', 'lost', 'text', 'line'].map(colour);
  const rows = new Map(nodes.map((node, at) => [node.id, at]));
  // Many partitions share a column of pixels. Then its colour says how much of it the node leads and holds.
  const isDense = list.length > columns / 3;
  const shares = isDense && nodes.map(() => [new Float32Array(columns + 2), new Float32Array(columns + 2)]);
  drawKeyspaces(context, list, places, keyspaces);
  list.forEach((one, at) => {
    const [from, to] = places[at];
    for (const node of one.nodes) {
      const row = rows.get(node);
      if (row === undefined) continue;
      const leads = one.leader === node;
      if (isDense) {
        for (let x = from - NAMES; x < to - NAMES;) {
          const next = Math.min(Math.floor(x) + 1, to - NAMES);
          shares[row][leads ? 0 : 1][Math.floor(x)] += next - x;
          x = next;
        }
      } else {
        const isLost = !nodes[row].is_alive || node === lost;
        context.fillStyle = isLost ? dead : leads ? lead : hold;
        context.fillRect(from, TOP + row * ROW + 3, Math.max(to - from - 1, 1), ROW - 6);
      }
    }
  });
  nodes.forEach((node, row) => {
    const y = TOP + row * ROW, isLost = !node.is_alive || node.id === lost;
    if (isDense) {
      for (let x = 0; x < columns; x++) {
        let begin = y + 3;
        shares[row].forEach((share, role) => {
          const part = Math.min(share[x], 1) * (ROW - 6);
          context.fillStyle = isLost ? dead : role === 0 ? lead : hold;
          context.fillRect(NAMES + x, begin, 1, part);
          begin += part;
        });
      }
    }
    context.fillStyle = text;
    context.fillText(`${node.is_alive ? '' : '✕ '}${machineOf(nodes, node) || `n${node.id}`}`, 2, y + ROW / 2 + 4, NAMES - 8);
    context.fillStyle = line;
    context.fillRect(0, y + ROW - 1, width, 1);
  });
}

function PartitionMap({ overview, shown, lost, onPick }) {
  const { keyspaces, nodes } = overview;
  const list = useMemo(() => (shown.order ?? []).map((id) => shown.partitions.get(id)).filter(Boolean), [shown.order, shown.partitions]);
  if (!list.length) return html`<p class="dim">${shown.order ? 'There are no partitions that you may see.' : 'Asking …'}</p>`;
  const find = (x, y, width) => {
    const at = layOut(list, width).findIndex(([from, to]) => x >= from && x < to);
    return [list[at], nodes[Math.floor((y - TOP) / ROW)]];
  };
  const tip = (x, y, width) => {
    const [one, node] = find(x, y, width);
    if (!one) return undefined;
    const keyspace = keyspaces.find(({ id }) => id === one.keyspace)?.name;
    const role = !node ? '' : one.leader === node.id ? `\n${nodeName(overview, node.id)} leads it`
      : one.nodes.includes(node.id) ? `\n${nodeName(overview, node.id)} has a copy` : `\n${nodeName(overview, node.id)} has no copy`;
    return `p${one.id} of ${keyspace}, ${one.start ? `from ${one.start}` : 'from the first key'}\nabout ${bytes(one.bytes)} and ${many(one.rows, 'row')}${role}`;
  };
  const label = `${many(list.length, 'partition')} on ${many(nodes.length, 'node')}; the table below has the same`;
  return html`
    <${Picture} height=${TOP + nodes.length * ROW} label=${label} at=${tip} data=${[list, nodes, keyspaces, lost]}
      draw=${(context, width) => drawMap(context, width, { list, nodes, keyspaces, lost })}
      onPick=${(x, y, width) => { const [one] = find(x, y, width); if (one) onPick(one.id); }} />
    <p class="legend"><span><i class="lead"></i>leader</span><span><i class="hold"></i>copy</span><span><i class="lost"></i>out of contact</span>
      <span>The larger its rows, the wider a partition.</span></p>
    <details><summary>As a table</summary>
      <${Table} caption=${label.split(';')[0]} rows=${list} columns=${[
        ['Partition', (one) => html`<button class="plain" onClick=${() => onPick(one.id)}>p${one.id}</button>`],
        ['Keyspace', (one) => keyspaces.find(({ id }) => id === one.keyspace)?.name],
        ['From key', (one) => html`<span class="data">${one.start}</span>`],
        ['Leader', (one) => (one.leader ? nodeName(overview, one.leader) : html`<span class="bad">none</span>`)],
        ['Copies on', (one) => one.nodes.filter((node) => node !== one.leader).map((node) => nodeName(overview, node)).join(', ')],
        ['Size, about', (one) => bytes(one.bytes), 'number'],
        ['Rows, about', (one) => Math.round(one.rows).toLocaleString('en'), 'number'],
      ]} />
    </details>`;
}

/** What would happen if a node died now. */
function Loss({ overview, shown, lost, onChoose }) {
  const [found, setFound] = useState(), [error, setError] = useState();
  useEffect(() => {
    setFound(); setError();
    if (lost) call('Diagnose', { if_lost: [lost] }).then(setFound, setError);
  }, [lost, overview]);
  const held = [...(shown.partitions?.values() ?? [])].filter((one) => one.nodes.includes(lost));
  const led = held.filter((one) => one.leader === lost).length, size = held.reduce((sum, one) => sum + one.bytes, 0);
  const stops = found && found.without_quorum.count + found.unreadable.count;
  return html`<section class="card">
    <h2>What if a node died?</h2>
    <form><${Choice} label="Node" value=${lost ?? ''} onChange=${(event) => onChoose(Number(event.target.value) || undefined)}
      options=${[['', 'choose one'], ...overview.nodes.map((node) => [node.id, nodeName(overview, node.id)])]} /></form>
    <div aria-live="polite">
    ${error && html`<${Message}>${error.message}<//>`}
    ${found && html`
      <p><strong class=${stops ? 'bad' : 'good'}>${stops
        ? `${many(stops, 'partition')} would take no writes until enough nodes are back${found.unreadable.count ? `, and ${found.unreadable.count} of them could not be read` : ''}.`
        : 'All rows could still be read and written.'}</strong>
        ${' '}${led ? `${many(led, 'partition')} would get another leader within about a second.` : 'It leads no partition.'}
        ${' '}${held.length ? `If it stayed away, its ${many(held.length, 'copy', 'copies')} (about ${bytes(size)}) would be made again on other nodes, if there are enough.` : ''}</p>
      ${found.problems.length > 0 && html`<details><summary>All consequences</summary><ul>${found.problems.map((line) => html`<li>${named(overview, line)}</li>`)}</ul></details>`}`}
    </div>
  </section>`;
}

/** The replicas of a keyspace, and what its worst partition lacks. */
function replicasOf({ replicas, partitions, partitions_with_replicas: done, replicas_alive: alive, partitions_without_quorum: stopped }) {
  const wanted = done === partitions ? replicas : `${replicas} (reached by ${done} of ${many(partitions, 'partition')})`;
  if (stopped) return html`${wanted}<div class="bad">${`${alive} in contact; no writes in ${stopped} of ${many(partitions, 'partition')}`}</div>`;
  return html`${wanted}${alive < replicas && html`<div class="warn">${`only ${alive} in contact`}</div>`}`;
}

/** When nodes were lost, came back, joined or left. */
function Events({ overview }) {
  const events = [...overview.events].sort(([a], [b]) => b - a);
  return html`<section class="card"><h2>Recent events</h2>
    <${Table} caption=${`As ${nodeName(overview, overview.node)} has seen them, the latest first`} rows=${events}
      empty="No node has come or gone since this one started."
      columns=${[['Time', ([ms]) => moment(ms), 'time'], ['Event', ([, what]) => named(overview, what), 'text']]} /></section>`;
}

/** What each keyspace holds and is asked, and how much of its quota that is. */
function Keyspaces({ overview, pulse }) {
  const count = (number) => Math.round(number).toLocaleString('en');
  const known = (cell) => ({ id, quota }) => (pulse?.keyspaces[id] ? cell(pulse.keyspaces[id], quota) : '–');
  const used = (name, text) => known((now, quota) => html`<${Used} used=${now[name]} limit=${quota[name]} text=${text} />`);
  return html`<section class="card"><h2>Keyspaces</h2>
    <${Table} caption="Their rows and requests, how much of their quotas they use, and their replicas" rows=${overview.keyspaces} empty="There is no keyspace that you may see." columns=${[
      ['Keyspace', ({ name, lacks_rows: lacksRows }) => html`${name}${lacksRows && html`<div class="bad">lacks rows</div>`}`],
      ['Replicas', replicasOf],
      ['Size', used('bytes', bytes)],
      ['Rows', used('rows', count)],
      ['Requests per second', known((now) => rate(now.per_s))],
      ['Quota of requests', known((now, quota) => (quota.requests
        ? html`<${Used} used=${now.quota_per_s} limit=${quota.requests} text=${count} />` : html`<span class="dim">no limit</span>`))],
    ]} /></section>`;
}

export function Overview({ overview, shown, choices }) {
  const [lost, setLost] = useState(), [picked, setPicked] = useState();
  return html`
    <${Figures} pulse=${shown.pulse} />
    <${Traffic} traffic=${shown.traffic} range=${choices.range} />
    <section class="card"><h2>Partitions on nodes</h2>
      <${PartitionMap} overview=${overview} shown=${shown} lost=${lost} onPick=${setPicked} /></section>
    ${overview.has_switches && html`<${Switches} overview=${overview} />`}
    <${Keyspaces} overview=${overview} pulse=${shown.pulse} />
    <${Events} overview=${overview} />
    <${Connect} overview=${overview} />
    <${Loss} overview=${overview} shown=${shown} lost=${lost} onChoose=${setLost} />
    ${picked && html`<${PartitionDialog} id=${picked} overview=${overview} onClose=${() => setPicked()} />`}`;
}
