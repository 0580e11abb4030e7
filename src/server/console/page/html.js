// Templates that describe elements: html`<p class=${kind}>${text}</p>`. `view.js` shows them.
//
// `<${Part} …>` names a function that returns a description, and `<//>` closes it. `...${object}` adds attributes. White
// space around a line break is left out. Only the template is parsed, so a value can never become markup.

/** Stands for the value with this number in the text of a template. */
const SLOT = /\0(\d+)\0/;
const TAG = /<(\/?)([^\s>/]*)((?:"[^"]*"|[^>"])*?)(\/?)>/g;
const ATTRIBUTE = /([^\s=]+)(?:=(?:"([^"]*)"|(\S+)))?/g;
const parsed = new WeakMap();

/** A word of a template, as a function of its values. */
function word(text) {
  const slot = SLOT.exec(text);
  return slot ? (values) => values[slot[1]] : () => text;
}

/** The parts of a template. Each is a function of its values. */
function parse(strings) {
  const text = strings.reduce((all, next, at) => `${all}\0${at - 1}\0${next}`), open = [[]];
  const addText = (from, to) => text.slice(from, to).split(SLOT).forEach((piece, at) => {
    const trimmed = piece.replace(/^\s*\n\s*|\s*\n\s*$/g, '');
    if (trimmed) open.at(-1).push(at % 2 ? (values) => values[piece] : () => trimmed);
  });
  let end = 0;
  for (const { 0: whole, 1: closes, 2: name, 3: inside, 4: isEmpty, index } of text.matchAll(TAG)) {
    addText(end, index);
    end = index + whole.length;
    if (closes) { open.pop(); continue; }
    const type = word(name), children = [];
    const attributes = [...inside.matchAll(ATTRIBUTE)].map(([, key, quoted, plain]) => {
      const given = quoted ?? plain, value = given === undefined ? () => true : word(given);
      return key.startsWith('...') ? word(key) : (values) => ({ [key]: value(values) });
    });
    open.at(-1).push((values) => {
      const { key, ...props } = Object.assign({}, ...attributes.map((one) => one(values)));
      return { type: type(values), key, props, children: children.map((child) => child(values)) };
    });
    if (!isEmpty) open.push(children);
  }
  addText(end);
  return open[0];
}

export function html(strings, ...values) {
  if (!parsed.has(strings)) parsed.set(strings, parse(strings));
  const parts = parsed.get(strings).map((part) => part(values));
  return parts.length === 1 ? parts[0] : parts;
}
