// The health of the cluster in one sentence, at the top of every page.
import { html } from './view.js';
import { nodeName } from './parts.js';

const SIGNS = { good: '✓', warn: '!', bad: '✕', old: '?' };

/** `isTitle`: the sentence is the heading of the page. */
export function Health({ overview, isTitle }) {
  const { health } = overview;
  // People know their nodes by name.
  const named = (text) => text.replace(/\bn(\d+)\b/g, (_, id) => nodeName(overview, Number(id)));
  const sentence = html`<span class="sign" aria-hidden="true">${SIGNS[health.level]}</span>${named(health.sentence)}`;
  return html`<section class=${`card health ${health.level}${isTitle ? '' : ' brief'}`} aria-live="polite">
    ${isTitle ? html`<h1>${sentence}</h1>` : html`<p>${sentence}</p>`}
    ${health.problems.length > 0 && html`<details><summary>Details</summary><ul>${health.problems.map((line) => html`<li>${named(line)}</li>`)}</ul></details>`}
  </section>`;
}
