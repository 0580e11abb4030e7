// The frame around all pages: the links between them, the login, and the state of the connection.
import { html, render, useEffect, useErrorBoundary, useMemo, useRef, useState } from './view.js';
import { logIn, logOut, useStream } from './net.js';
import { many, Message, nodeName } from './parts.js';
import { Overview, overviewEvents } from './overview.js';
import { Health, OtherConsoles } from './health.js';
import { Heat, heatEvents } from './heat.js';
import { Reads, readsEvents } from './reads.js';
import { Browse } from './data.js';
import { Nodes } from './nodes.js';
import { Stores } from './stores.js';
import { Decisions, decisionsEvents } from './decisions.js';

/** Name in the address, title, what the page shows, and the events that it needs besides those of all pages. */
const PAGES = [
  ['overview', 'Overview', Overview, overviewEvents],
  ['heat', 'Heat', Heat, heatEvents],
  ['reads', 'Reads', Reads, readsEvents],
  ['data', 'Data', Browse],
  ['nodes', 'Nodes', Nodes],
  ['decisions', 'Decisions', Decisions, decisionsEvents],
  ['etcd', 'etcd', Stores],
];

/** `#/heat?keyspace=orders` as the name of the page and its choices. */
function address() {
  const [name, query] = location.hash.replace(/^#\/?/, '').split('?');
  const page = PAGES.find(([known]) => known === name) ?? PAGES[0];
  return { page, choices: Object.fromEntries(new URLSearchParams(query)) };
}

function Login({ onDone }) {
  const [error, setError] = useState();
  const submit = (event) => {
    event.preventDefault();
    logIn(event.target.elements.token.value).then(onDone, (refused) => setError(refused.message));
  };
  return html`<main><form class="card login" onSubmit=${submit}>
    <h1>Log in to Meridian</h1>
    <p class="dim">This cluster needs a token. An operator makes one with <code>meridian user token NAME</code>.</p>
    <label>Token<input type="password" name="token" autocomplete="off" required autofocus /></label>
    <button class="main">Log in</button>
    ${error && html`<${Message}>${error}<//>`}
  </form></main>`;
}

/** The node sends something every two seconds. What is older than this may be wrong by now. */
const OLD_S = 6;

/** Shows a page, or why it cannot be drawn. The links above it still work then. */
function Drawn({ children }) {
  const [error, again] = useErrorBoundary();
  if (!error) return children;
  return html`<div class="card"><${Message}>This page cannot be drawn: ${error.message}<//><button onClick=${again}>Try again</button></div>`;
}

/** The seconds since the last news of the node, and a function to call when there is news. */
function useAge() {
  const heard = useRef(Date.now()), [age, setAge] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => {
      const seconds = Math.floor((Date.now() - heard.current) / 1000);
      setAge(seconds > 2 ? seconds : 0);
    }, 1000);
    return () => clearInterval(timer);
  }, []);
  return [age, () => { heard.current = Date.now(); setAge(0); }];
}

/** A fault of the page outside of what it draws. What is shown may be wrong then. */
function useFault() {
  const [fault, setFault] = useState();
  useEffect(() => {
    const note = ({ error, reason }) => { if (error ?? reason) setFault((error ?? reason).message ?? 'unknown'); };
    addEventListener('error', note);
    addEventListener('unhandledrejection', note);
    return () => { removeEventListener('error', note); removeEventListener('unhandledrejection', note); };
  }, []);
  return fault;
}

function App() {
  const [{ page: [name, title, Page, events], choices }, setAddress] = useState(address);
  const [overview, setOverview] = useState(), [shown, setShown] = useState({});
  const [link, setLink] = useState({ state: 'lost', text: 'connecting …' }), [tries, setTries] = useState(0);
  const [age, hear] = useAge(), fault = useFault();
  useEffect(() => {
    const go = () => setAddress(address());
    addEventListener('hashchange', go);
    return () => removeEventListener('hashchange', go);
  }, []);
  useEffect(() => { document.title = `${title} – Meridian`; }, [title]);
  const { keyspace, range } = name === 'heat' || name === 'overview' ? choices : {};
  const query = Object.fromEntries(Object.entries({ show: name, keyspace, range, tries }).filter(([, value]) => value));
  // Each page keeps what its events have told, in `shown`.
  const handlers = () => ({
    begin: () => setShown({}),
    news: hear,
    overview: setOverview,
    ...Object.fromEntries(Object.entries(events ?? {}).map(
      ([event, take]) => [event, (value) => setShown((before) => ({ ...before, ...take(before, value) }))])),
  });
  useStream(query, handlers, (state, text) => setLink((before) => (before.state === state && before.text === text ? before : { state, text })));
  const isOld = link.state !== 'live' || age > OLD_S || fault !== undefined;
  // Old news is never shown as the present state.
  const known = useMemo(() => (overview && isOld
    ? { ...overview, health: { ...overview.health, level: 'old', sentence: `Last known: ${overview.health.sentence}` } } : overview), [overview, isOld]);
  const why = fault !== undefined ? `This page has a fault, so reload it: ${fault}` : link.state === 'live' ? 'the node does not answer' : link.text;
  if (link.state === 'login') return html`<${Login} onDone=${() => setTries(tries + 1)} />`;
  const leave = () => logOut().finally(() => setTries(tries + 1));
  return html`
    <header>
      <strong>Meridian</strong>
      <nav aria-label="Pages">${PAGES.map(([one, text]) => html`
        <a href=${`#/${one}`} aria-current=${one === name ? 'page' : undefined}>${text}</a>`)}</nav>
      <div class="state" role="status">${link.state === 'live'
        ? html`<span>${overview && nodeName(overview, overview.node)} · ${link.text}</span>
          ${link.text !== 'anonymous' && html`<button onClick=${leave}>Log out</button>`}`
        : html`<span class="bad">${link.text}</span>`}</div>
    </header>
    <main class=${overview && isOld ? 'old' : ''}>
      ${overview && isOld && html`<p class="card news"><strong>Last news ${age ? many(age, 'second') : 'a moment'} ago</strong>: <span role="alert">${why}</span></p>`}
      ${overview && isOld && html`<${OtherConsoles} overview=${overview} />`}
      ${overview ? html`<${Drawn} key=${name}><${Health} overview=${known} isTitle=${name === 'overview'} />
        <${Page} overview=${known} shown=${shown} choices=${choices} /><//>`
      : html`<p class="card">${link.state === 'waiting' ? link.text : 'Waiting for the node …'}</p>`}</main>`;
}

render(html`<${App} />`, document.getElementById('app'));
