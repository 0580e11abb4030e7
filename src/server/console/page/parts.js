// What several pages use: numbers as text, tables, pictures, and the details of a partition.
import { html, useEffect, useRef, useState } from './view.js';
import { sharpContext } from './elements.js';
import { call } from './net.js';

export function bytes(count) {
  if (count === 0) return '0';
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  const number = count / 1024 ** unit;
  return `${unit && number < 10 ? number.toFixed(1) : Math.round(number)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][unit]}`;
}

export const many = (number, one, more = `${one}s`) => `${Math.round(number).toLocaleString('en')} ${number === 1 ? one : more}`;

export function rate(perSecond) {
  if (!perSecond) return '0';
  return perSecond < 10 ? perSecond.toFixed(1) : Math.round(perSecond).toLocaleString('en');
}

export function micros(us) {
  if (us === undefined || us === null) return '–';
  if (us < 1000) return `${Math.round(us)} µs`;
  return us < 1e6 ? `${(us / 1000).toFixed(us < 1e4 ? 1 : 0)} ms` : `${(us / 1e6).toFixed(1)} s`;
}

const two = (number) => String(number).padStart(2, '0');
export function clock(ms, hasSeconds = true) {
  const at = new Date(ms);
  return `${two(at.getHours())}:${two(at.getMinutes())}${hasSeconds ? `:${two(at.getSeconds())}` : ''}`;
}
export function moment(ms) {
  const at = new Date(ms);
  const day = `${at.getFullYear()}-${two(at.getMonth() + 1)}-${two(at.getDate())}`;
  return `${day === moment.today() ? '' : `${day} `}${clock(ms)}`;
}
moment.today = () => { const now = new Date(); return `${now.getFullYear()}-${two(now.getMonth() + 1)}-${two(now.getDate())}`; };

/** Shows a page with these choices: its address says all that it shows. */
export function choose(name, choices) {
  const set = Object.entries(choices).filter(([, value]) => value);
  location.hash = `#/${name}${set.length ? `?${new URLSearchParams(set)}` : ''}`;
}

/** A key or a value. It is always a text node, so the browser never reads it as HTML. */
export function Data({ of }) {
  const more = of.is_cut ? '…' : '';
  if (of.bytes === 0) return html`<span class="dim">(empty)</span>`;
  return html`<span class="data">${of.form === 'hex' ? '0x' : ''}${of.text}${more}</span>`;
}

/** Text or hexadecimal digits after 0x, as the hexadecimal digits that calls take. */
export function hexOf(text) {
  if (/^0x([0-9a-f]{2})*$/i.test(text)) return text.slice(2).toLowerCase();
  return [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, '0')).join('');
}

/** An integer as the hexadecimal digits of its key. */
export const hexOfNumber = (text) => BigInt(text || 0).toString(16).padStart(16, '0');

export const Message = ({ children }) => html`<p class="message" role="alert">${children}</p>`;

/** A button that puts a text into the clipboard. */
export function Copy({ text, what }) {
  const [said, say] = useState();
  const copy = async () => {
    try { await navigator.clipboard.writeText(text); say('Copied'); } catch { say('Not allowed by the browser'); }
    setTimeout(say, 2000);
  };
  return html`<button class="small" aria-label=${said ?? `Copy ${what}`} onClick=${copy}>${said ?? 'Copy'}</button>`;
}

/** A list of choices. `options`: names, or pairs of value and text. */
export function Choice({ label, options, value, onChange, name }) {
  return html`<label>${label}<select name=${name} onChange=${onChange}>${options.map((option) => {
    const [one, text] = Array.isArray(option) ? option : [option, option];
    return html`<option value=${one} selected=${one === value}>${text}</option>`;
  })}</select></label>`;
}

/** A table that scrolls in a narrow window. `columns`: [title, cell of a row, class]. */
export function Table({ caption, columns, rows, most = 100, empty = 'There is nothing yet.' }) {
  const [shown, setShown] = useState(most);
  if (!rows.length) return html`<p class="dim">${empty}</p>`;
  return html`
    <div class="scroll" tabindex="0" role="region" aria-label=${caption}>
      <table>
        <caption>${caption}</caption>
        <thead><tr>${columns.map(([title, , kind]) => html`<th scope="col" class=${kind}>${title}</th>`)}</tr></thead>
        <tbody>${rows.slice(0, shown).map((row) => html`
          <tr key=${row.id}>${columns.map(([, cell, kind]) => html`<td class=${kind}>${cell(row)}</td>`)}</tr>`)}</tbody>
      </table>
    </div>
    ${rows.length > shown && html`<p><button onClick=${() => setShown(shown + most)}>Show more of ${many(rows.length, 'row')}</button></p>`}`;
}

/** A colour of the style sheet. */
export const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

/**
 * A canvas that is drawn again when its size, its data or the colours change. `draw` gets the context, the width and
 * the height. `at` turns a position into text for a tip, or nothing.
 */
export function Picture({ height, label, draw, at, onPick, onKey, data }) {
  const canvas = useRef(), [tip, setTip] = useState(), [size, setSize] = useState(0);
  useEffect(() => {
    const resized = new ResizeObserver(([entry]) => setSize(Math.floor(entry.contentRect.width)));
    resized.observe(canvas.current);
    const theme = matchMedia('(prefers-color-scheme: dark)');
    const again = () => setSize((width) => width + 0.001);
    theme.addEventListener('change', again);
    return () => { resized.disconnect(); theme.removeEventListener('change', again); };
  }, []);
  useEffect(() => {
    if (!size) return;
    const width = Math.floor(size), context = sharpContext(canvas.current, width, height);
    context.font = '12px system-ui, sans-serif';
    draw(context, width, height);
  }, [size, height, ...data]);
  const place = (event) => {
    const box = canvas.current.getBoundingClientRect();
    return [event.clientX - box.left, event.clientY - box.top, box.width];
  };
  const move = (event) => {
    const [x, y, width] = place(event), text = at?.(x, y, width);
    setTip(text && { text, left: x > width / 2 ? undefined : x + 14, right: x > width / 2 ? width - x + 14 : undefined, top: y + 10 });
  };
  return html`<div class="picture">
    <canvas ref=${canvas} style=${{ height: `${height}px` }} role=${onKey ? 'application' : 'img'} aria-label=${label}
      tabindex=${onKey ? 0 : undefined} onMouseMove=${move} onMouseLeave=${() => setTip()} onKeyDown=${onKey}
      onClick=${(event) => onPick?.(...place(event))}></canvas>
    ${tip && html`<div class="tip" style=${Object.fromEntries(['left', 'right', 'top'].filter((side) => tip[side] !== undefined).map((side) => [side, `${tip[side]}px`]))}>${tip.text}</div>`}
  </div>`;
}

/** A dialog that closes with Escape, and gives the focus back. */
export function Dialog({ title, onClose, children }) {
  const dialog = useRef();
  useEffect(() => { dialog.current.showModal(); }, []);
  return html`<dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
    <div class="top"><h2>${title}</h2><button onClick=${() => dialog.current.close()}>Close</button></div>
    ${children}
  </dialog>`;
}

export const nodeName = (overview, id) => {
  const node = overview?.nodes.find((one) => one.id === id);
  const machine = node && machineOf(overview.nodes, node);
  return machine ? `${machine} (n${id})` : `n${id}`;
};

/** `HOST:PORT` without the port. */
export const hostOf = (address) => address.replace(/:\d+$/, '');

/** The name of a node, or else its host. Empty if all nodes share that host. */
export const machineOf = (nodes, node) => node.name
  || (nodes.some((other) => hostOf(other.address) !== hostOf(node.address)) ? hostOf(node.address) : '');

/** A sentence with the machines of its nodes. Its commands stay as they are. */
export const named = (overview, text) => text.split('`').map((piece, at) => (at % 2
  ? html`<code>${piece}</code>` : piece.replace(/(?<![\w/.-])n(\d+)\b/g, (_, id) => nodeName(overview, Number(id)))));

/** A partition, and the reasons of the placement driver. */
export function PartitionDialog({ id, overview, onClose }) {
  const [found, setFound] = useState(), [error, setError] = useState();
  useEffect(() => { call('ExplainPartition', { partition: id }).then(setFound, setError); }, [id]);
  const name = (node) => nodeName(overview, node);
  return html`<${Dialog} title=${`Partition p${id}`} onClose=${onClose}>
    ${error && html`<${Message}>${error.message}<//>`}
    ${!found && !error && html`<p>Asking …</p>`}
    ${found && html`
      <dl>
        <dt>Keys</dt><dd>${found.start.bytes === 0 ? 'from the first key' : html`from <${Data} of=${found.start} />`}${' '}
          ${found.end ? html`to <${Data} of=${found.end} />, without it` : 'to the last key'}, of ${found.keyspace}</dd>
        <dt>State</dt><dd>${found.state}</dd>
        <dt>Leader</dt><dd>${found.leader ? name(found.leader) : 'none'}</dd>
        <dt>Replicas</dt><dd>${found.nodes.map(name).join(', ')}</dd>
        ${found.load && html`<dt>Load</dt><dd>${bytes(found.load.bytes)} in ${many(found.load.rows, 'row')};
          ${' '}${many(found.load.reads_per_s, 'read')} and ${many(found.load.writes_per_s, 'write')} per second</dd>`}
      </dl>
      <ul>${found.findings.map((line) => html`<li>${line}</li>`)}</ul>
      ${!found.driver_answered && html`<${Message}>The leader of the placement driver did not answer, so its decisions are missing.<//>`}
      <${Table} caption="What the placement driver decided" rows=${found.decisions} most=${20}
        empty="The placement driver has decided nothing about this partition lately." columns=${decisionColumns} />`}
  <//>`;
}

export const decisionColumns = [
  ['Time', (one) => moment(one.ms), 'time'],
  ['Decision', (one) => html`<strong>${(one.result.startsWith('not done') ? one.what.replace(' is ', ' was to be ') : one.what)
    .replace(/^[a-z](?=[a-z ])/, (first) => first.toUpperCase())}</strong>: ${one.why}
    ${(one.result !== 'done' || one.times > 1) && html`<br /><span class=${one.result === 'done' ? 'dim' : 'warn'}>${one.result}${one.times > 1 ? ` (${one.times} times)` : ''}</span>`}`],
];

/** How much of a limit is used. */
export function Used({ used, limit, text }) {
  const part = limit ? Math.min(used / limit, 1) : 0;
  return html`<span class="whole">${limit > 0 && html`<span class="meter" aria-hidden="true"><i style=${{ width: `${part * 100}%` }}></i></span>`}
    ${text(used)}${limit ? ` of ${text(limit)}` : ''}</span>`;
}
