// The keys of a keyspace as a tree of prefixes. A branch is read when it is opened.
import { html, useEffect, useState } from './view.js';
import { call } from './net.js';
import { Data, Message } from './parts.js';

function Branch({ child, source, onOpen }) {
  const [isOpen, setOpen] = useState(false);
  return html`<button class="plain" aria-expanded=${String(isOpen)} onClick=${() => setOpen(!isOpen)}>
      <span aria-hidden="true">${isOpen ? '▾ ' : '▸ '}</span><${Data} of=${child.name} /></button>
    ${isOpen && html`<${Tree} prefix=${child.id} source=${source} onOpen=${onOpen} />`}`;
}

/** `source` has the keyspace and the consistency level. `prefix` is in hexadecimal. */
export function Tree({ prefix, source, onOpen }) {
  const [{ children, next, error, isAsking }, setKnown] = useState({ children: [], next: '', isAsking: true });
  const ask = () => {
    setKnown({ children, next, isAsking: true });
    call('Tree', { ...source, prefix, from: next })
      .then((found) => setKnown({ children: [...children, ...found.children], next: found.next }), (refused) => setKnown({ children, next, error: refused }));
  };
  useEffect(ask, []);
  return html`<ul class="tree">
    ${children.map((child) => html`<li key=${child.id}>${child.is_branch ? html`<${Branch} child=${child} source=${source} onOpen=${onOpen} />`
      : html`<button class="plain" onClick=${() => onOpen(child.id)}><${Data} of=${child.name} /></button>`}</li>`)}
    ${error && html`<li><${Message}>${error.message}<//></li>`}
    ${next !== null && html`<li><button disabled=${isAsking} onClick=${ask}>${isAsking ? 'Asking …' : error ? 'Try again' : 'More keys'}</button></li>`}
    ${next === null && !children.length && html`<li class="dim">There is no such key.</li>`}
  </ul>`;
}
