// A long list in numbered pages. A page is read at its offset if the list allows that, and else with a token from an earlier page.
import { html, useEffect, useMemo, useState } from './view.js';
import { call } from './net.js';

/** Rows or names in one page. `lists.rs` has the same number. */
const PAGE_LINES = 50;
/** Pages on each side of the present one that have a button. */
const NEIGHBOURS = 2;

/** `{ answer }` or `{ error }` of a call. The last result stays until the next one arrives, so buttons keep the focus. */
function useCall(name, parameters, inputs) {
  const [result, setResult] = useState({});
  useEffect(() => {
    let isOld = false;
    call(name, parameters).then((answer) => ({ answer }), (error) => ({ error })).then((found) => isOld || setResult({ ...found, inputs }));
    return () => { isOld = true; };
  }, inputs);
  return result;
}

/**
 * Reads a page of the call `name`, and counts the rows of `source`. Both must stay the same while the part is shown.
 * The list begins again at page 1 if it cannot reach the wanted one, as after a reload.
 */
export function usePage(name, source, wanted) {
  const tokens = useMemo(() => new Map([[1, '']]), []);
  const hasOffsets = name === 'Scan';
  const asked = hasOffsets || tokens.has(wanted) ? wanted : 1;
  const { rows = null, offset_max: offsetMax = 0 } = useCall('Count', source, [asked]).answer ?? {};
  const lastByOffset = hasOffsets ? Math.floor(offsetMax / PAGE_LINES) + 1 : 1;
  const place = asked > lastByOffset && tokens.has(asked) ? { page_token: tokens.get(asked) } : { offset: (asked - 1) * PAGE_LINES };
  const { answer, error, inputs: [number] = [asked] } = useCall(name, { ...source, ...place }, [asked]);
  const later = answer?.later ?? [];
  later.forEach((token, at) => tokens.set(number + 1 + at, token));

  const lastByToken = number + later.length;
  if (hasOffsets && rows !== null) {
    const total = Math.max(1, Math.ceil(rows / PAGE_LINES));
    return { answer, error, rows, number, total, last: Math.min(total, Math.max(lastByOffset, lastByToken)) };
  }
  const knowsLast = answer && (answer.knows_last_page || !later.length);
  return { answer, error, rows, number, total: knowsLast ? lastByToken : undefined, last: lastByToken };
}

/** Buttons for the pages up to `last`. `total` is the number of all pages, if that is known. */
export function Pager({ number, last, total, onPage }) {
  const near = Array.from({ length: 2 * NEIGHBOURS + 1 }, (_, at) => number - NEIGHBOURS + at);
  const numbers = [...new Set([1, ...near, last])].filter((one) => one >= 1 && one <= last);
  const gap = html`<span aria-hidden="true">…</span>`;
  const numbered = (one, at) => html`<span key=${one}>${one > numbers[at - 1] + 1 && gap}
    <button class=${one === number ? 'main' : ''} aria-label=${`Page ${one}`} aria-current=${one === number && 'page'}
      onClick=${() => onPage(one)}>${one.toLocaleString('en')}</button></span>`;
  const jump = (event) => {
    event.preventDefault();
    onPage(event.target.elements.number.valueAsNumber);
  };
  return html`<nav class="pager" aria-label="Pages of the list">
    <button disabled=${number === 1} onClick=${() => onPage(Math.min(number - 1, last))}>Previous page</button>
    ${numbers.map(numbered)}
    ${last !== total && gap}
    <button disabled=${number >= last} onClick=${() => onPage(number + 1)}>Next page</button>
    <span class="dim" aria-live="polite">Page ${number.toLocaleString('en')}${total && ` of ${total.toLocaleString('en')}`}</span>
    ${numbers.length < last && html`<form onSubmit=${jump}>
      <input type="number" name="number" aria-label="Number of a page" min="1" max=${last} required /><button>Go to page</button></form>`}
  </nav>`;
}
