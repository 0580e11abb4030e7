// Lines over time.
import { ticks } from './elements.js';
import { html } from './view.js';
import { clock, colour, Picture, rate } from './parts.js';

const HEIGHT = 200, LEFT = 58, RIGHT = 8, TOP = 8, BOTTOM = 22;
/** The seconds between two times on the axis. */
const STEPS = [10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 10800, 21600];

function geometry(points, leastMs, width) {
  const last = points.at(-1)[0], first = Math.min(points[0][0], last - leastMs);
  const most = Math.max(1, ...points.flatMap((point) => point.slice(1))) * 1.1;
  return {
    first, last, most,
    x: (ms) => LEFT + ((ms - first) / (last - first)) * (width - LEFT - RIGHT),
    y: (value) => HEIGHT - BOTTOM - (value / most) * (HEIGHT - BOTTOM - TOP),
  };
}

function draw(context, width, { points, colours, outages, leastMs }) {
  const { first, last, most, x, y } = geometry(points, leastMs, width), [dim, grid] = ['dim', 'line'].map(colour);
  for (const [ms, lengthMs] of outages) {
    // Around its point, so that the newest one can be seen.
    const left = Math.floor(Math.max(x(ms - lengthMs / 2), LEFT)), right = Math.ceil(Math.min(x(ms + lengthMs / 2), width - RIGHT));
    context.fillStyle = colour('bad-back');
    context.fillRect(left, TOP, right - left, HEIGHT - BOTTOM - TOP);
    context.fillStyle = colour('bad');
    context.fillRect(left, TOP, right - left, 3);
  }
  context.textAlign = 'right';
  for (const value of ticks(0, most, HEIGHT, 45).found) {
    context.fillStyle = grid;
    context.fillRect(LEFT, Math.round(y(value)), width - LEFT - RIGHT, 1);
    context.fillStyle = dim;
    context.fillText(value.toLocaleString('en'), LEFT - 6, y(value) + 4);
  }
  context.textAlign = 'center';
  const step = 1000 * (STEPS.find((seconds) => x(first + seconds * 1000) - LEFT >= 80) ?? STEPS.at(-1));
  for (let ms = Math.ceil(first / step) * step; ms <= last; ms += step) {
    if (x(ms) < width - 28) context.fillText(clock(ms, step < 60000), x(ms), HEIGHT - 5);
  }
  [context.lineWidth, context.lineJoin, context.lineCap] = [2, 'round', 'round'];
  colours.forEach((name, at) => {
    // A line that is always 0 would hide the others where they are 0, too.
    if (at > 0 && !points.some((point) => point[at + 1])) return;
    context.strokeStyle = colour(name);
    context.beginPath();
    points.forEach((point, index) => {
      if (point[at + 1] === null) return;
      // A line begins beside its first point, so that a single one is drawn, too.
      if (index === 0 || points[index - 1][at + 1] === null) context.moveTo(x(point[0]) - 0.5, y(point[at + 1]));
      context.lineTo(x(point[0]), y(point[at + 1]));
    });
    context.stroke();
  });
}

/**
 * `points`: a time in milliseconds, and a number or `null` for each of `lines`. `outages`: the time and the length of each point
 * in which a partition had no quorum. The axis has at least `leastMs`.
 */
export function Chart({ points, lines, label, leastMs, unit = 'per second', text = (value) => `${rate(value)} ${unit}`,
  outages = [], colours = lines.map((_, at) => `series-${at}`) }) {
  if (!points?.length) return html`<p class="dim">The first figures appear here after some seconds.</p>`;
  const tip = (left, _, width) => {
    const { x } = geometry(points, leastMs, width), distance = ([ms]) => Math.abs(x(ms) - left);
    const [ms, ...values] = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
    const outage = outages.some(([began]) => began === ms) ? ', no quorum' : '';
    return [clock(ms) + outage, ...lines.map((name, at) => `${name}: ${text(values[at])}`)].join('\n');
  };
  return html`
    <${Picture} height=${HEIGHT} label=${label} at=${tip} data=${[points]} draw=${(context, width) => draw(context, width, { points, colours, outages, leastMs })} />
    <p class="legend">${lines.map((name, at) => html`<span><i style=${{ background: `var(--${colours[at]})` }}></i>${name}</span>`)}<span>${unit}</span>
      ${outages.length > 0 && html`<span><i class="outage"></i>a partition had no quorum</span>`}</p>`;
}
