// Browses the rows of a keyspace, in pages or as a tree.
import { html, useEffect, useMemo, useState } from './view.js';
import { call } from './net.js';
import { Choice, choose, Copy, Data, Dialog, hexOf, hexOfNumber, many, Message, moment, nodeName, Table } from './parts.js';
import { Tree } from './tree.js';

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

export function Browse({ overview, choices }) {
  const keyspace = overview.keyspaces.find(({ name }) => name === choices.keyspace) ?? overview.keyspaces[0];
  const isNumbers = keyspace?.keys === 'integers', begin = choices.begin ?? '', isHeld = choices.rows === 'held';
  const isTree = choices.rows === 'tree' && !isNumbers, level = choices.level ?? '';
  // The tokens of the pages up to this one.
  const [tokens, setTokens] = useState(['']), [page, setPage] = useState(), [error, setError] = useState(), [opened, setOpened] = useState();
  useEffect(() => { setTokens(['']); }, [keyspace?.name, begin, isHeld, isTree, level]);
  useEffect(() => {
    setError();
    if (!keyspace || isTree) return undefined;
    let isOld = false;
    const keys = isNumbers ? { from: begin ? hexOfNumber(begin) : '' } : { prefix: hexOf(begin) };
    call(isHeld ? 'Held' : 'Scan', { keyspace: keyspace.name, level, ...keys, page_token: tokens.at(-1) })
      .then((found) => isOld || setPage(found), (refused) => { if (!isOld) { setPage(); setError(refused); } });
    return () => { isOld = true; };
  }, [keyspace?.name, begin, isHeld, isTree, level, tokens]);
  if (!keyspace) return html`<p class="card">There is no keyspace that you may see.</p>`;
  const submit = (event) => {
    event.preventDefault();
    const { keyspace: { value }, begin: field, rows, level: chosen } = event.target.elements;
    choose('data', { keyspace: value, begin: value === keyspace.name ? field.value : '', rows: rows.value, level: chosen.value });
  };
  return html`<section class="card">
    <h1>Data</h1>
    <form onSubmit=${submit}>
      <${Choice} label="Keyspace" name="keyspace" options=${overview.keyspaces.map(({ name }) => name)} value=${keyspace.name}
        onChange=${(event) => event.target.form.requestSubmit()} />
      <label>${isNumbers ? 'From number' : 'Keys that begin with'}<input type="text" name="begin" key=${keyspace.name + begin} defaultValue=${begin}
        inputmode=${isNumbers ? 'numeric' : 'text'} pattern=${isNumbers ? '[0-9]{0,19}' : undefined} placeholder=${isNumbers ? '0' : 'user/ or 0x00ff'} /></label>
      <${Choice} label="Rows" name="rows" options=${[['', 'all'], ...(isNumbers ? [] : [['tree', 'as a tree']]), ['held', 'of locks and leases']]} value=${choices.rows ?? ''}
        onChange=${(event) => event.target.form.requestSubmit()} />
      <${Choice} label="Consistency" name="level" options=${[['', 'linearizable'], ['eventual', 'eventual: may be stale']]} value=${level}
        onChange=${(event) => event.target.form.requestSubmit()} />
      <button>Show</button>
    </form>
    ${error && html`<${Message}>${error.message}<//>`}
    ${isTree && html`<${Tree} key=${`${keyspace.name} ${level} ${begin}`} prefix=${hexOf(begin)} source=${{ keyspace: keyspace.name, level }} onOpen=${setOpened} />`}
    ${!isTree && !page && !error && html`<p>Asking …</p>`}
    ${!isTree && page && html`
      <${Table} caption=${`Rows of ${keyspace.name}`} rows=${page.rows} empty=${isHeld ? `There is no lock and no row of a lease${page.next ? ' among the rows of this page' : ''}.` : begin ? 'No key begins like this.' : 'This keyspace has no rows yet.'} columns=${[
        ['Key', (row) => html`<button class="plain" onClick=${() => setOpened(row.key.id)}><${Data} of=${row.key} /></button>`, 'key'],
        ['Value', (row) => html`<${Data} of=${row.value} />`, 'text'],
        ['Bytes', (row) => row.value.bytes.toLocaleString('en'), 'number'],
        ['Written', (row) => moment(row.written_ms), 'time'],
        ['Ends', end, 'time'],
        ...(page.rows.some((row) => row.lease) ? [['Held by', holder, 'text']] : []),
      ]} />
      <div class="tools">
        <button disabled=${tokens.length === 1} onClick=${() => setTokens(tokens.slice(0, -1))}>Previous page</button>
        <span>Page ${tokens.length}</span>
        <button disabled=${!page.next} onClick=${() => setTokens([...tokens, page.next])}>Next page</button>
      </div>`}
    ${opened !== undefined && html`<${Row} keyspace=${keyspace.name} level=${level} id=${opened} overview=${overview} onClose=${() => setOpened()} />`}
  </section>`;
}
