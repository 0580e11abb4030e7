// The stores of etcd's API: size, revision, history, watchers and requests.
import { html, useEffect, useState } from './view.js';
import { call } from './net.js';
import { bytes, many, Message, nodeName, Table, Used } from './parts.js';

const EVERY_MS = 2000;

export function Stores({ overview }) {
  const [{ stores, error }, setAnswer] = useState({});
  useEffect(() => {
    let timer, isShown = true;
    const ask = async () => {
      const answer = await call('Stores').catch((refused) => ({ error: refused }));
      if (!isShown) return;
      setAnswer(answer);
      timer = setTimeout(ask, EVERY_MS);
    };
    ask();
    return () => { isShown = false; clearTimeout(timer); };
  }, []);
  const shown = (text) => (store) => (store.figures ? text(store.figures, store) : html`<span class="dim">not reported</span>`);
  const lacksKeys = (store) => overview.keyspaces.some((one) => one.name === store.keyspace && one.lacks_rows);
  const count = (name) => shown((figures) => figures[name].toLocaleString('en'));
  return html`<section class="card">
    <h1>Stores of etcd's API</h1>
    ${error && html`<${Message}>${error.message}<//>`}
    ${stores && html`<${Table} caption=${many(stores.length, 'store')} rows=${stores}
      empty="There is no store yet. This command makes one: meridian keyspace create _etcd.NAME" columns=${[
      ['Store', (store) => html`<strong>${store.keyspace}</strong>${lacksKeys(store) && html`<div class="bad">lacks keys, and refuses calls</div>`}`],
      ['Leader', shown(({ leader }) => (leader ? nodeName(overview, leader) : html`<span class="bad">none</span>`))],
      ['Size', shown((figures, store) => html`<${Used} used=${figures.bytes} limit=${store.quota_bytes} text=${bytes} />`)],
      ['Keys', count('keys'), 'number'],
      ['Revision', count('revision'), 'number'],
      ['History', shown((figures) => html`${bytes(figures.history_bytes)}${figures.compacted_early && html`<div class="warn">compacted early</div>`}`)],
      ['Watchers', count('watchers'), 'number'],
      ['Requests per second', count('requests_per_s'), 'number'],
    ]} />`}
  </section>`;
}
