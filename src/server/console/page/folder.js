// The folders and keys right below a prefix, with the way back to the top.
import { html } from './view.js';
import { Data, hexOf, many, Table } from './parts.js';

/** The opposite of `hexOf`. Bytes that a text field cannot hold stay hexadecimal. */
function textOf(hex) {
  const text = new TextDecoder().decode(Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16)));
  return hexOf(text) === hex && !/\p{C}/u.test(text) ? text : `0x${hex}`;
}

/** `onChoose` changes some choices of the page, and `onOpen` shows a row. */
export function Folder({ source, listing, caption, onChoose, onOpen }) {
  const enter = (prefix) => onChoose({ begin: textOf(prefix) });
  const name = (child) => html`<button class=${child.is_folder ? 'plain folder' : 'plain'}
    onClick=${() => (child.is_folder ? enter(child.id) : onOpen(child.id))}><${Data} of=${child.name} /></button>`;
  const rows = (child) => child.is_folder && html`<button class="plain"
    onClick=${() => onChoose({ begin: textOf(child.id), rows: '' })}>${child.rows === null ? 'not counted' : many(child.rows, 'row')}</button>`;
  return html`
    <nav class="path" aria-label="Path">
      <button class="plain" onClick=${() => enter('')}>${source.keyspace}</button>
      ${listing.path.map((folder) => html`<span aria-hidden="true">›</span>
        <button class="plain" onClick=${() => enter(source.prefix.slice(0, 2 * folder.end))}><${Data} of=${folder.name} /></button>`)}
    </nav>
    <div class="listing"><${Table} caption=${caption} rows=${listing.children} empty="This folder is empty."
      columns=${[['Name', name, 'breaks'], ['Contains', rows, 'number']]} /></div>`;
}
