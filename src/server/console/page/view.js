// Shows what `html.js` describes, and keeps it up to date.
//
// After each change of a state, all parts describe themselves again, and only the differences reach the document. An element
// stays if the description has the same tag at the same place, or with the same `key`. So focus, scroll positions and typed
// text stay, too. A part keeps its states in the order in which it asks for them, so it must always ask for the same ones.
import { element, setAttribute } from './elements.js';

export { html } from './html.js';

const TEXT = '#text', LIST = '#list';
/** The part that describes itself at the moment, and how many of its states it has asked for. */
let current, asked;
/** The nearest part around it that catches errors. */
let catcher;
/** What runs when the document is up to date. */
const effects = [];
let update, isDue = false;

function updateSoon() {
  if (isDue) return;
  isDue = true;
  queueMicrotask(() => { isDue = false; update(); });
}

function described(value) {
  if (Array.isArray(value)) return { type: LIST, children: value };
  if (value === null || value === undefined || typeof value === 'boolean') return { type: LIST, children: [] };
  return typeof value === 'object' ? value : { type: TEXT, text: String(value) };
}

const nodesOf = (shown) => (shown.node ? [shown.node] : shown.inner.flatMap(nodesOf));

/** Ends the effects of something that is no longer shown. */
function forget(shown) {
  shown.isGone = true;
  for (const state of shown.states) { state.end?.(); state.end = undefined; }
  shown.inner.forEach(forget);
}

/** Gives an element these children. It moves none that is in the right order, because that would take its focus. */
function arrange(parent, nodes) {
  const wanted = new Set(nodes);
  for (const old of [...parent.childNodes]) if (!wanted.has(old)) old.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function showAll(parent, values) {
  const idOf = ({ key }, at) => (key === undefined ? at : `key ${key}`);
  const before = new Map(parent.inner.map((shown, at) => [idOf(shown, at), shown])), old = parent.inner;
  const pairs = values.map(described).map((wanted, at) => {
    const found = before.get(idOf(wanted, at));
    before.delete(idOf(wanted, at));
    return [found?.type === wanted.type ? found : { type: wanted.type, key: wanted.key, props: {}, states: [], inner: [] }, wanted];
  });
  parent.inner = pairs.map(([shown]) => shown);
  const kept = new Set(parent.inner);
  old.filter((shown) => !kept.has(shown)).forEach(forget);
  pairs.forEach(([shown, wanted]) => show(shown, wanted));
}

function show(shown, { type, text, props, children }) {
  if (type === TEXT) {
    shown.node ??= new Text();
    if (shown.node.data !== text) shown.node.data = text;
  } else if (type === LIST) {
    showAll(shown, children);
  } else if (typeof type === 'function') {
    showPart(shown, () => type({ ...props, children }));
  } else {
    shown.node ??= element(type);
    for (const name of Object.keys({ ...shown.props, ...props })) {
      if (name === 'ref') props.ref.current = shown.node;
      else if (props[name] !== shown.props[name]) setAttribute(shown.node, name, props[name]);
    }
    shown.props = props;
    showAll(shown, children);
    arrange(shown.node, shown.inner.flatMap(nodesOf));
  }
}

function showPart(shown, describe) {
  const outer = catcher;
  const once = () => { [current, asked] = [shown, 0]; showAll(shown, [describe()]); };
  try {
    once();
  } catch (error) {
    if (catcher !== shown) throw error;
    shown.error = error;
    once();
  } finally {
    catcher = outer;
  }
}

/** Shows a description in an element. If that fails, the element has only the error: nothing old stays on the screen. */
export function render(description, parent) {
  const root = { states: [], inner: [] };
  update = () => {
    try {
      showAll(root, [description]);
      arrange(parent, nodesOf(root));
      effects.splice(0).forEach((run) => run());
    } catch (error) {
      update = () => {};
      forget(root);
      const message = `This page has a fault, so reload it: ${error.message}`;
      parent.replaceChildren(element('main', {}, [element('p', { class: 'message', role: 'alert' }, [message])]));
    }
  };
  update();
}

const nextState = () => (current.states[asked++] ??= {});
const hasChanged = (state, inputs) => !state.inputs || inputs.some((input, at) => !Object.is(input, state.inputs[at]));

/** A value, and a function that sets another. Both the first and a later value may be given as a function. */
export function useState(first) {
  const state = nextState();
  if (!state.set) {
    state.value = typeof first === 'function' ? first() : first;
    state.set = (next) => {
      const value = typeof next === 'function' ? next(state.value) : next;
      if (!Object.is(value, state.value)) { state.value = value; updateSoon(); }
    };
  }
  return [state.value, state.set];
}

/** The result of `make`, which runs again only if one of the inputs has changed. */
export function useMemo(make, inputs) {
  const state = nextState();
  if (hasChanged(state, inputs)) Object.assign(state, { value: make(), inputs });
  return state.value;
}

/** An object that stays the same. As the attribute `ref`, it gets the element in `current`. */
export const useRef = (first) => useMemo(() => ({ current: first }), []);

/** Runs `begin` when the part is shown, and again if one of the inputs has changed. It may return a function that ends it. */
export function useEffect(begin, inputs) {
  const state = nextState(), part = current, outer = catcher;
  if (!hasChanged(state, inputs)) return;
  state.inputs = inputs;
  effects.push(() => {
    if (part.isGone) return;
    try {
      state.end?.();
      state.end = undefined;
      state.end = begin();
    } catch (error) {
      if (!outer) throw error;
      outer.error = error;
      updateSoon();
    }
  });
}

/** The error that a part within this one has thrown, and a function that tries again. */
export function useErrorBoundary() {
  const part = current;
  catcher = part;
  return [part.error, () => { part.error = undefined; updateSoon(); }];
}
