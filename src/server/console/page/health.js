// The health of the cluster in one sentence, at the top of every page.
import { html } from './view.js';
import { hostOf, moment, named, nodeName } from './parts.js';

const SIGNS = { good: '✓', warn: '!', bad: '✕', old: '?' };

/** The last backup decides between a recovery and a restore. */
function Backup({ ms, target, is_late: isLate }) {
  const newest = ms ? `Newest whole backup: ${moment(ms)}${target ? `, in ${target}` : ''}.` : 'No backup is known.';
  return html`<p class="backup">${newest}${isLate && html` <strong class="warn">Scheduled backups have stopped or fail.</strong>`}</p>`;
}

/** The age of the last whole check of the data, and the repairs. */
function Checks({ overview }) {
  const { minutes, repairs, last_repairs: lastRepairs } = overview.checks;
  const time = minutes > 120 ? `${Math.ceil(minutes / 60)} hours` : minutes > 1 ? `${minutes} minutes` : 'minute';
  const age = minutes ? `All data was checked within the last ${time}.` : 'Not all nodes have checked their data yet.';
  return html`<p class="checks">${age} Repairs: ${repairs}.${lastRepairs.map((line) => html` Repaired ${named(overview, line)}.`)}</p>`;
}

/** Most other nodes that are offered. */
const OTHERS_MAX = 5;

/** The ways to the consoles of other nodes: a link if this browser can have one, or else a tunnel. */
export function OtherConsoles({ overview }) {
  const nodes = new Map(overview.nodes.map((node) => [node.id, node]));
  const others = overview.consoles.filter(({ id }) => id !== overview.node && nodes.has(id));
  others.sort((a, b) => nodes.get(b.id).is_alive - nodes.get(a.id).is_alive);
  const way = ({ id, http, has_tls: hasTls }) => {
    const name = nodeName(overview, id), host = hostOf(nodes.get(id).address), port = http.split(':').pop();
    const isLoopback = (text) => /^(127\.|\[::1\]|localhost$)/.test(text);
    const link = (origin, at = port) => html`<a href=${`${origin}:${at}/console/${location.hash}`}>${name}</a>`;
    if (isLoopback(host)) return link(`http://${isLoopback(http) ? hostOf(http) : host}`);
    if (hasTls && !isLoopback(http)) return link(`https://${host}`);
    // The tunnel of this page may still have the port.
    const local = port === location.port ? Number(port) + 1 : port;
    return html`${link('http://localhost', local)}, after <code>${`ssh -L ${local}:127.0.0.1:${port} ${host}`}</code>`;
  };
  return others.length > 0 && html`<section class="card news others"><h2>Consoles of other nodes</h2>
    <ul>${others.slice(0, OTHERS_MAX).map((one) => html`<li>${way(one)}</li>`)}</ul></section>`;
}

/** `isTitle`: the sentence is the heading of the page. */
export function Health({ overview, isTitle }) {
  const { health } = overview;
  const sentence = html`<span class="sign" aria-hidden="true">${SIGNS[health.level]}</span>${named(overview, health.sentence)}`;
  return html`<section class=${`card health ${health.level}${isTitle ? '' : ' brief'}`} aria-live="polite">
    ${isTitle ? html`<h1>${sentence}</h1>` : html`<p>${sentence}</p>`}
    ${overview.rebalancing && html`<p class="rebalancing">Rebalancing: ${overview.rebalancing}.</p>`}
    ${isTitle && html`<${Backup} ...${overview.backup} />`}
    ${isTitle && html`<${Checks} overview=${overview} />`}
    ${health.problems.length > 0 && html`<details><summary>Details</summary><ul>${health.problems.map((line) => html`<li>${named(overview, line)}</li>`)}</ul></details>`}
  </section>`;
}
