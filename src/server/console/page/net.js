// Everything that the page asks of its node: calls, and one stream of events.
import { useEffect, useState } from './view.js';

/** An answer that says why a call was refused. */
export class Refused extends Error {
  constructor(status, { kind, message } = {}) {
    super(message ?? `the node answered with ${status}`);
    this.kind = kind;
    this.status = status;
  }
}

async function ask(path, body) {
  const options = body === undefined ? {} : { method: 'POST', body: JSON.stringify(body) };
  let response;
  try {
    response = await fetch(path, { ...options, credentials: 'same-origin' });
  } catch {
    throw new Refused(0, { message: 'the node does not answer' });
  }
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) throw new Refused(response.status, answer.error);
  return answer;
}

export const call = (name, parameters = {}) => ask(`call/${name}`, parameters);
export const session = () => ask('session');
export const logIn = (token) => ask('session', { token });
export const logOut = () => ask('session/end', {});

/** Pause before the page connects again. */
const AGAIN_MS = 2000;

/**
 * Opens the stream of a page. `handlers` has a function for each kind of event. `onState` learns `live`, `lost`,
 * `login` or `waiting`, with a message. Returns a function that closes the stream.
 */
function open(query, handlers, onState) {
  let source, timer, closed = false;
  const later = () => { timer = closed ? undefined : setTimeout(connect, AGAIN_MS); };
  async function connect() {
    let user;
    try {
      const { kind, message, ...found } = await session();
      user = found.user;
      if (closed) return;
      if (!user) {
        onState(kind === 'UNAUTHENTICATED' ? 'login' : 'waiting', message);
        return kind === 'UNAUTHENTICATED' ? undefined : later();
      }
      onState('live', user);
    } catch (error) {
      if (!closed) onState('lost', error.message);
      return later();
    }
    source = new EventSource(`events?${new URLSearchParams(query)}`);
    // The first events of a new stream describe everything.
    handlers.begin?.();
    for (const [name, handle] of Object.entries(handlers)) {
      if (name !== 'begin') source.addEventListener(name, (event) => handle(JSON.parse(event.data)));
    }
    // It comes every two seconds, also when nothing has changed.
    source.addEventListener('news', () => onState('live', user));
    source.addEventListener('waiting', (event) => onState('waiting', JSON.parse(event.data).message));
    const again = () => { source.close(); later(); };
    source.addEventListener('ended', again);
    source.onerror = () => { if (!closed) { onState('lost', 'the connection to the node was lost'); again(); } };
  }
  connect();
  return () => { closed = true; clearTimeout(timer); source?.close(); };
}

/** The stream of the shown page. A page in the background has none, so it costs the node nothing. */
export function useStream(query, makeHandlers, onState) {
  const [isShown, setShown] = useState(!document.hidden);
  useEffect(() => {
    const look = () => setShown(!document.hidden);
    document.addEventListener('visibilitychange', look);
    return () => document.removeEventListener('visibilitychange', look);
  }, []);
  useEffect(() => (isShown ? open(query, makeHandlers(), onState) : undefined), [JSON.stringify(query), isShown]);
}
