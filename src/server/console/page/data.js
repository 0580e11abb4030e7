// Browses the rows of a keyspace, as one list or as folders.
import { html, useEffect, useMemo, useState } from './view.js';
import { call } from './net.js';
import { Choice, choose, Copy, Data, Dialog, hexOf, hexOfNumber, many, Message, moment, nodeName, Table } from './parts.js';
import { Folder } from './folder.js';
import { Pager, usePage } from './pages.js';

/** When a row ends by itself; empty if it stays. */
function end(row) {
  if (row.lease) return 'with its lease';
  return row.expires_ms === null ? '' : moment(row.expires_ms);
}

/** Who holds the lock or the lease of a row. */
function holder({ lease, holder: named }) {
  if (!lease) return '';
  const by = lease.user === null ? '' : ` of the user ${lease.user}, ${many(lease.ttl_ms / 1000, 'second')}`;
  return html`${named && html`lock of <${Data} of=${named} /><br />`}<span class="dim">lease ${lease.id}${by}</span>`;
}

/** JSON with one field on each line, or nothing if the text is no array or object. Its numbers keep all their digits. */
function indented(text) {
  try { if (typeof JSON.parse(text) !== 'object') return undefined; } catch { return undefined; }
  let depth = 0;
  const line = () => `\n${'  '.repeat(Math.min(depth, 40))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[[\]{},:]|\s+/g, (token) => {
    if (token === '{' || token === '[') { depth += 1; return token + line(); }
    if (token === '}' || token === ']') { depth -= 1; return line() + token; }
    return token === ',' ? token + line() : token === ':' ? ': ' : token.trim();
  });
}

/** One row, as it is now. */
function Row({ keyspace, level, id, overview, onClose }) {
  const [found, setFound] = useState(), [error, setError] = useState();
  useEffect(() => { call('Get', { keyspace, level, key: id }).then(setFound, setError); }, [keyspace, id]);
  const row = found?.row, json = useMemo(() => row?.value.form === 'text' && indented(row.value.text), [row]);
  return html`<${Dialog} title="Row" onClose=${onClose}>
    ${error && html`<${Message}>${error.message}<//>`}
    ${found && !row && html`<p>The row does not exist any more.</p>`}
    ${row && html`<dl>
      <dt>Key</dt><dd><${Data} of=${row.key} /> <${Copy} text=${found.exact.key} what="the key" /></dd>
      <dt>Written</dt><dd>${moment(row.written_ms)}</dd>
      <dt>Ends</dt><dd>${end(row) || 'never'}</dd>
      ${row.lease && html`<dt>Held by</dt><dd>${holder(row)}</dd>`}
      <dt>Version</dt><dd>${row.version}</dd>
      <dt>Partition</dt><dd>p${found.read.partition}, read on ${nodeName(overview, found.read.node)}</dd>
      <dt>Value</dt><dd>${many(row.value.bytes, 'byte')}${row.value.form === 'hex' ? ', shown in hexadecimal' : ''}${json ? ' of JSON, shown indented' : ''}${' '}
        <${Copy} text=${found.exact.value} what="the value" /></dd>
    </dl>
    <pre class="data" tabindex="0" aria-label="Value">${json || row.value.text}</pre>`}
  <//>`;
}

function Rows({ rows, caption, empty, onOpen }) {
  return html`<${Table} caption=${caption} rows=${rows} empty=${empty} columns=${[
    ['Key', (row) => html`<button class="plain" onClick=${() => onOpen(row.key.id)}><${Data} of=${row.key} /></button>`, 'key'],
    ['Value', (row) => html`<${Data} of=${row.value} />`, 'text'],
    ['Bytes', (row) => row.value.bytes.toLocaleString('en'), 'number'],
    ['Written', (row) => moment(row.written_ms), 'time'],
    ['Ends', end, 'time'],
    ...(rows.some((row) => row.lease) ? [['Held by', holder, 'text']] : []),
  ]} />`;
}

function whyEmpty(name, source, hasOtherPages) {
  if (name === 'Held') return `There is no lock and no row of a lease${hasOtherPages ? ' among the rows of this page' : ''}.`;
  if (hasOtherPages) return 'The list ends before this page.';
  return source.prefix || source.from ? 'No key begins like this.' : 'This keyspace has no rows yet.';
}

/** One page of the answers to the call `name`. */
function List({ name, source, wanted, onChoose, onOpen }) {
  const { answer, error, rows, number, last, total } = usePage(name, source, wanted);
  if (!answer && !error) return html`<p>Asking …</p>`;
  const caption = `${rows === null || name === 'Held' ? 'Rows' : many(rows, 'row')} of ${source.keyspace}`;
  const hasOtherPages = number > 1 || last > 1;
  return html`
    ${error && html`<${Message}>${error.message}<//>`}
    ${answer && (name === 'Folder'
    ? html`<${Folder} source=${source} listing=${answer} caption=${caption} onChoose=${onChoose} onOpen=${onOpen} />`
    : html`<${Rows} rows=${answer.rows} caption=${caption} empty=${whyEmpty(name, source, hasOtherPages)} onOpen=${onOpen} />`)}
    ${hasOtherPages && html`<${Pager} number=${number} last=${last} total=${total} onPage=${(page) => onChoose({ page })} />`}`;
}

export function Browse({ overview, choices }) {
  const [opened, setOpened] = useState();
  const keyspace = overview.keyspaces.find(({ name }) => name === choices.keyspace) ?? overview.keyspaces[0];
  if (!keyspace) return html`<p class="card">There is no keyspace that you may see.</p>`;
  const { begin = '', level = '', delimiter = '/' } = choices;
  const isNumbers = keyspace.keys === 'integers';
  const hasFolders = choices.rows === 'tree' && !isNumbers;
  const list = hasFolders ? 'Folder' : choices.rows === 'held' ? 'Held' : 'Scan';
  const keys = isNumbers ? { from: begin ? hexOfNumber(begin) : '' } : { prefix: hexOf(begin), delimiter: hexOf(delimiter) };
  const source = { keyspace: keyspace.name, level, ...keys };
  const wanted = /^[1-9]\d{0,12}$/.test(choices.page) ? Number(choices.page) : 1;
  const change = (changed) => choose('data', { ...choices, page: '', ...changed });
  const submit = (event) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target));
    change({ ...fields, begin: fields.keyspace === keyspace.name ? fields.begin : '' });
  };
  return html`<section class="card">
    <h1>Data</h1>
    <form onSubmit=${submit}>
      <${Choice} label="Keyspace" name="keyspace" options=${overview.keyspaces.map(({ name }) => name)} value=${keyspace.name}
        onChange=${(event) => event.target.form.requestSubmit()} />
      <label>${isNumbers ? 'From number' : 'Keys that begin with'}<input type="text" name="begin" key=${keyspace.name + begin} defaultValue=${begin}
        inputmode=${isNumbers ? 'numeric' : 'text'} pattern=${isNumbers ? '[0-9]{0,19}' : undefined} placeholder=${isNumbers ? '0' : 'user/ or 0x00ff'} /></label>
      <${Choice} label="Rows" name="rows" options=${[['', 'all'], ...(isNumbers ? [] : [['tree', 'as folders']]), ['held', 'of locks and leases']]} value=${choices.rows ?? ''}
        onChange=${(event) => event.target.form.requestSubmit()} />
      ${hasFolders && html`<label>Delimiter<input name="delimiter" size="5" placeholder="/" key=${delimiter} defaultValue=${delimiter} /></label>`}
      <${Choice} label="Consistency" name="level" options=${[['', 'linearizable'], ['eventual', 'eventual: may be stale']]} value=${level}
        onChange=${(event) => event.target.form.requestSubmit()} />
      <button>Show</button>
    </form>
    <${List} key=${JSON.stringify([list, source])} name=${list} source=${source} wanted=${wanted} onChoose=${change} onOpen=${setOpened} />
    ${opened !== undefined && html`<${Row} keyspace=${keyspace.name} level=${level} id=${opened} overview=${overview} onClose=${() => setOpened()} />`}
  </section>`;
}
