// Requests by keys and time, with the changes of the map.
import { html, useMemo, useState } from './view.js';
import { Choice, choose, clock, colour, many, moment, PartitionDialog, Picture, rate, Table } from './parts.js';

/** Most columns that a range has, see `heat.rs`. */
const KEPT = 240;

export const heatEvents = {
  heat: (before, { keyspace, every_ms: every, end_ms: endMs, bands, columns }) => {
    const first = columns[0]?.[0] ?? Infinity;
    const old = (before.columns ?? []).filter(([began]) => began < first);
    return { keyspace, every, endMs, bands: [...(before.bands ?? []), ...bands], columns: [...old, ...columns].slice(-KEPT) };
  },
  changes: (before, news) => ({ changes: [...(before.changes ?? []), ...news].slice(-2000) }),
};

const HEIGHT = 420, KEYS = 110, TIMES = 24, LEAST_COLUMNS = 18;
/** The scale ends no lower than at this rate and at this multiple of the mean, so that a light or even load does not look hot. */
const HOT_PER_S = 100, HOT_MEANS = 4;
/** From few to many requests. Each scale goes steadily from light to dark or back, so it can be read without colours. */
const SCALES = { light: ['#fff3dc', '#fdbb84', '#ef6548', '#b30000', '#4a0010'], dark: ['#2a1745', '#7c2a74', '#d1495b', '#f79f4c', '#fcf6b1'] };
const scale = () => SCALES[matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light'];

function shade(stops, part) {
  const at = Math.min(part, 0.9999) * (stops.length - 1), low = Math.floor(at);
  const channel = (stop, place) => parseInt(stops[stop].slice(place, place + 2), 16);
  const mixed = [1, 3, 5].map((place) => Math.round(channel(low, place) + (channel(low + 1, place) - channel(low, place)) * (at - low)));
  return `rgb(${mixed.join(' ')})`;
}

/** Sums the counts of the chosen kind, and finds the keys at which bands begin and end. */
function prepare({ bands = [], columns = [], every, endMs }, kind) {
  const count = (reads, writes) => (kind === 'reads' ? reads : kind === 'writes' ? writes : reads + writes);
  const cells = [], edges = new Set(['']), names = new Map([['', '']]);
  let most = 0;
  columns.forEach(([began, flat]) => {
    // The last column may not be complete.
    const seconds = Math.max(Math.min(endMs - began, every), 1000) / 1000;
    for (let at = 0; at < flat.length; at += 3) {
      const band = bands[flat[at]], number = count(flat[at + 1], flat[at + 2]);
      const [start, end, startText, endText] = band;
      names.set(start, startText);
      edges.add(start);
      if (end !== null) { edges.add(end); names.set(end, endText); }
      if (number) { cells.push({ began, band, number, perS: number / seconds }); most = Math.max(most, number / seconds); }
    }
  });
  most = Math.max(most, HOT_PER_S, (HOT_MEANS * cells.reduce((sum, cell) => sum + cell.perS, 0)) / (cells.length || 1));
  const keys = [...edges].sort(), places = new Map(keys.map((key, at) => [key, at]));
  const last = columns.at(-1)?.[0] ?? 0;
  const first = Math.min(columns[0]?.[0] ?? 0, last - (LEAST_COLUMNS - 1) * every);
  return { cells, keys, places, names, most, first, last: last + every, every };
}

const geometry = ({ keys, places, first, last }, width) => ({
  // Whole pixels, so that no lines appear between the columns.
  x: (ms) => Math.round(KEYS + ((ms - first) / (last - first)) * (width - KEYS)),
  y: (place) => Math.round((place / keys.length) * (HEIGHT - TIMES)),
  // A key that no band begins with lies within the band before it.
  place: (key) => places.get(key) ?? Math.max(keys.findLastIndex((known) => known <= key), 0),
});

function drawHeat(context, width, map, changes, cursor) {
  const { x, y, place } = geometry(map, width), stops = scale(), text = colour('text');
  context.fillStyle = colour('page');
  context.fillRect(KEYS, 0, width - KEYS, HEIGHT - TIMES);
  for (const { began, band: [start, end], perS } of map.cells) {
    const top = y(place(start)), bottom = y(end === null ? map.keys.length : place(end)), left = x(began);
    context.fillStyle = shade(stops, Math.sqrt(perS / map.most));
    context.fillRect(left, top, Math.max(x(began + map.every) - left, 1), Math.max(bottom - top, 1));
  }
  context.fillStyle = text;
  let free = 0;
  map.keys.forEach((key, at) => {
    const line = y(at) + 11;
    if (line < free) return;
    context.fillText(map.names.get(key) || 'first key', 0, line, KEYS - 8);
    free = line + 15;
  });
  const step = Math.max(Math.ceil((map.last - map.first) / Math.max((width - KEYS) / 70, 1) / map.every) * map.every, map.every);
  for (let at = Math.ceil(map.first / step) * step; at < map.last; at += step) {
    if (x(at) < width - 55) context.fillText(clock(at, map.last - map.first < 600000), x(at), HEIGHT - 6);
  }
  context.lineWidth = 1.5;
  for (const { ms, kind, start } of changes) {
    if (ms < map.first || ms >= map.last) continue;
    const left = x(ms), line = Math.min(y(place(start)) + 5, HEIGHT - TIMES - 5);
    [context.fillStyle, context.strokeStyle] = [colour('card'), text];
    context.beginPath();
    if (kind === 'split' || kind === 'merge') {
      const up = kind === 'split' ? 1 : -1;
      context.moveTo(left - 5, line - 4 * up); context.lineTo(left + 5, line - 4 * up); context.lineTo(left, line + 5 * up);
    } else {
      context.arc(left, line, kind === 'move' ? 4.5 : 2.5, 0, 7);
    }
    context.closePath(); context.fill(); context.stroke();
  }
  if (cursor) {
    // Two lines, so that one of them can be seen on every colour.
    for (const [name, line] of [['text', 5], ['card', 2]]) {
      [context.strokeStyle, context.lineWidth] = [colour(name), line];
      context.strokeRect(x(cursor.ms), y(cursor.row), x(cursor.ms + map.every) - x(cursor.ms), y(cursor.row + 1) - y(cursor.row));
    }
  }
}

export function Heat({ overview, shown, choices }) {
  const kind = choices.kind ?? 'both', [picked, setPicked] = useState(), [cursor, setCursor] = useState();
  const map = useMemo(() => prepare(shown, kind), [shown.columns, shown.bands, kind]);
  const changes = (shown.changes ?? []).filter((one) => one.keyspace === shown.keyspace);
  const set = (name) => (event) => choose('heat', { ...choices, [name]: event.target.value });
  const cellAt = (ms, row) => map.cells.find(({ began, band: [start, end] }) => ms >= began && ms < began + map.every
    && map.places.get(start) <= row && (end === null || map.places.get(end) > row));
  const at = (x, y, width) => {
    const ms = map.first + ((x - KEYS) / (width - KEYS)) * (map.last - map.first);
    return [ms, Math.floor((y / (HEIGHT - TIMES)) * map.keys.length)];
  };
  const describe = (ms, row) => {
    const cell = cellAt(ms, row), from = map.names.get(map.keys[row]) || 'the first key';
    if (!cell) return `${clock(ms)}, from ${from}: no requests`;
    const [, , start, end, id, number] = cell.band;
    const what = number > 1 ? `${number} partitions, most of it on p${id}` : `p${id}`;
    return `${clock(cell.began)}, ${what}\nfrom ${start || 'the first key'} to ${end || 'the last key'}\n${rate(cell.perS)} requests per second`;
  };
  const tip = (x, y, width) => {
    if (x < KEYS || y >= HEIGHT - TIMES) return undefined;
    const { x: left, y: top, place } = geometry(map, width);
    const change = changes.find((one) => Math.abs(left(one.ms) - x) < 6 && Math.abs(top(place(one.start)) + 5 - y) < 7);
    return change ? `${moment(change.ms)}, p${change.partition}\n${change.what}` : describe(...at(x, y, width));
  };
  const pick = (ms, row) => { const cell = cellAt(ms, row); if (cell) setPicked(cell.band[4]); };
  const key = (event) => {
    const moves = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    const now = cursor ?? { ms: map.last - map.every, row: 0 };
    if (event.key === 'Enter' || event.key === ' ') pick(now.ms, now.row);
    else if (moves) {
      const keep = (value, least, most) => Math.min(Math.max(value, least), most);
      setCursor({ ms: keep(now.ms + moves[0] * map.every, map.first, map.last - map.every), row: keep(now.row + moves[1], 0, map.keys.length - 1) });
    } else return;
    event.preventDefault();
  };
  const sums = useMemo(() => {
    const found = new Map();
    for (const { band, number, perS } of map.cells) {
      const name = band.slice(0, 2).join(' ');
      const sum = found.get(name) ?? { id: name, band, number: 0, most: 0 };
      found.set(name, { ...sum, number: sum.number + number, most: Math.max(sum.most, perS) });
    }
    return [...found.values()].sort((a, b) => b.number - a.number);
  }, [map]);
  const what = { reads: 'reads', writes: 'writes', both: 'requests' }[kind];
  return html`
    <section class="card">
      <h1>Heat: ${what} by key and time</h1>
      <p class="dim">This is the load of the partitions: each step of a transaction counts as a write where it is made.</p>
      <form onSubmit=${(event) => event.preventDefault()}>
        <${Choice} label="Keyspace" options=${overview.keyspaces.map(({ name }) => name)} value=${shown.keyspace ?? choices.keyspace} onChange=${set('keyspace')} />
        <${Choice} label="Requests" options=${[['both', 'reads and writes'], 'reads', 'writes']} value=${kind} onChange=${set('kind')} />
        <${Choice} label="Time" options=${[['short', 'last 30 minutes'], ['long', 'last 12 hours']]} value=${choices.range ?? 'short'} onChange=${set('range')} />
      </form>
      ${!shown.columns && html`<p>The first requests appear here after some seconds.</p>`}
      ${shown.columns && !map.cells.length && html`<p class="dim">There were no ${what} in this time.</p>`}
      ${map.cells.length > 0 && map.keys.length === 1 && html`<p class="dim">This keyspace is one partition, so all its keys share a row. It gets more rows when it is split.</p>`}
      ${map.cells.length > 0 && html`
        <${Picture} height=${HEIGHT} data=${[map, shown.changes, cursor]} at=${tip} onKey=${key}
          label=${`Heat map of ${many(map.keys.length, 'range')} of keys. Arrow keys move, Enter opens the partition. The table below has the sums.`}
          draw=${(context, width) => drawHeat(context, width, map, changes, cursor)}
          onPick=${(x, y, width) => { if (x >= KEYS) pick(...at(x, y, width)); }} />
        <p class="hidden" role="status">${cursor && describe(cursor.ms, cursor.row)}</p>
        <p class="legend">
          <span>0<${Scale} />${rate(map.most)} per second</span>
          <span>▽ split</span><span>△ merge</span><span>◯ replicas moved</span><span>∘ new leader</span>
          <span>A click shows the partition and why it is where it is.</span>
        </p>`}
      ${sums.length > 0 && html`<details><summary>As a table</summary>
        <${Table} caption=${`Ranges with the most ${what} in this time`} rows=${sums} most=${50} columns=${[
          ['Partition', ({ band }) => html`<button class="plain" onClick=${() => setPicked(band[4])}>p${band[4]}</button>${band[5] > 1 ? ` and ${band[5] - 1} more` : ''}`],
          ['From key', ({ band }) => html`<span class="data">${band[2] || 'first key'}</span>`],
          ['To key', ({ band }) => html`<span class="data">${band[3] || 'last key'}</span>`],
          ['In all', ({ number }) => number.toLocaleString('en'), 'number'],
          ['Most per second', ({ most }) => rate(most), 'number'],
        ]} /></details>`}
    </section>
    ${picked && html`<${PartitionDialog} id=${picked} overview=${overview} onClose=${() => setPicked()} />`}`;
}

function Scale() {
  return html`<span class="scale" aria-hidden="true" style=${{ background: `linear-gradient(to right, ${scale().join(', ')})` }}></span>`;
}
