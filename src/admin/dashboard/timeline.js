// Charts over time. A span is `{ from, to }` in milliseconds, and a step is a point of a history with its `end`.
//
// Charts are stretched to their box, so nothing here knows a size in pixels.

import { json, now, redraw } from './cluster.js';
import { h } from './dom.js';
import { link } from './parts.js';
import {
  bytes,
  clock,
  cores,
  DAY,
  day,
  duration,
  errorShare,
  HOUR,
  midnight,
  MINUTE,
  percent,
  rate,
  when,
  whole,
} from './words.js';

export const RANGES = {
  '15m': { name: '15 minutes', ms: 15 * MINUTE, step: MINUTE },
  '1h': { name: 'hour', ms: HOUR, step: MINUTE },
  '6h': { name: '6 hours', ms: 6 * HOUR, step: MINUTE },
  '2d': { name: '2 days', ms: 2 * DAY, step: 5 * MINUTE },
  '30d': { name: '30 days', ms: 30 * DAY, step: HOUR },
};

/** For how long a component has had metrics, up to two days. Infinity until that is loaded. */
export function historyAge(component) {
  const query = { component, since: now() - 2 * DAY, until: now(), step: 10 * MINUTE };
  const { value } = json(`age ${component}`, 5 * MINUTE, 'history', query);
  return value ? now() - (value.points[0]?.at ?? now()) : Infinity;
}

/** `longest`, or a shorter range if the history is so young that it would be a sliver of that one. */
export const fittingRange = (age, longest) =>
  Object.keys(RANGES).find((name) => name === longest || RANGES[name].ms >= age);

export const spanOf = (range) => ({ from: now() - RANGES[range].ms, to: now(), step: RANGES[range].step });

/** Links that show the view at `parts` with another range. */
export function rangeLinks(parts, current) {
  const item = ([range, { name }]) => {
    const state = { 'aria-current': range === current ? 'true' : null, 'aria-label': `${range}: last ${name}` };
    return h('a', { href: link(parts, { range }), ...state }, range);
  };
  return h('div.ranges', Object.entries(RANGES).map(item));
}

const share = (span, at) => Math.max(0, Math.min(1, (at - span.from) / (span.to - span.from)));

/** Where a time is, for CSS. */
export const place = (span, at) => `${(share(span, at) * 100).toFixed(2)}%`;

const QUIET = { requests: 0, errors: 0, p50_ms: 0, p95_ms: 0, cold_starts: 0, in_flight: 0, instances: 0, cpu: 0, memory: 0 };

/** Every step of the span up to the last one that was loaded; a history leaves out those in which nothing ran. */
export function filledSteps(history, span) {
  if (!history) return [];
  const length = history.step_ms;
  const points = new Map(history.points.map((point) => [point.at, point]));
  const origin = history.points[0]?.at ?? 0;
  const steps = [];
  for (let at = origin + Math.floor((span.from - origin) / length) * length; at < span.to; at += length) {
    steps.push({ ...QUIET, ...points.get(at), at, end: at + length });
  }
  // The step that has just begun may not be loaded yet.
  if (steps.length > 1 && !points.has(steps.at(-1).at)) steps.at(-2).end = steps.pop().end;
  return steps;
}

/** Why a chart may lack something. */
export const metricsNotes = (history, error) => [
  error && h('p.note.bad', `Failed to load metrics: ${error}`),
  history?.missing.length > 0 &&
    h('p.note.bad', `Metrics are incomplete: no response from ${history.missing.join(', ')}.`),
];

const x = (span, at) => (share(span, at) * 1000).toFixed(1);
const y = (height) => (100 - Math.max(0, Math.min(1, height)) * 90).toFixed(1);
const chart = (...paths) =>
  h('svg', { viewBox: '0 0 1000 100', preserveAspectRatio: 'none', 'aria-hidden': true }, paths);

/** A line through the steps. `height` is from 0 to 1, or null for a gap. */
function line(steps, span, height) {
  const heights = steps.map(height);
  const isGap = (index) => (heights[index] ?? null) === null;
  const part = ({ at, end }, index) => {
    if (isGap(index)) return '';
    const point = (time) => `${x(span, time)} ${y(heights[index])}`;
    const start = isGap(index - 1) ? `M${point(at)}` : '';
    const finish = isGap(index + 1) ? `L${point(end)}` : '';
    return `${start}L${point((at + end) / 2)}${finish}`;
  };
  return steps.map(part).join('');
}

export function area(steps, span, height, tone) {
  const d = line(steps, span, height);
  return chart(d && [h('path.area', { class: tone, d: `${d}V100H0Z` }), h('path.line', { class: tone, d })]);
}

function bars(steps, span, height, tone) {
  const bar = (step) => {
    const left = Number(x(span, step.at));
    const width = Math.max(2, (Number(x(span, step.end)) - left) * 0.85);
    return `M${left} 100V${y(Math.max(0.08, height(step)))}h${width.toFixed(1)}V100Z`;
  };
  return chart(h('path.bars', { class: tone, d: steps.filter(height).map(bar).join('') }));
}

/** Round times below a chart. */
export function axis(span) {
  const gaps = [2 * MINUTE, 5 * MINUTE, 10 * MINUTE, 15 * MINUTE, HOUR, 6 * HOUR, 12 * HOUR, 5 * DAY];
  const gap = gaps.find((gap) => (span.to - span.from) / gap <= 9);
  const labels = [];
  // Counted on the calendar: some days have 23 or 25 hours.
  for (const date = new Date(midnight(span.from)); date < span.to; date.setMinutes(date.getMinutes() + gap / MINUTE)) {
    const at = date.getTime();
    if (share(span, at) < 0.03 || share(span, at) > 0.97) continue;
    labels.push(h('span', { style: { left: place(span, at) } }, at === midnight(at) ? day(at) : clock(at)));
  }
  return h('div.axis', { 'aria-hidden': true }, labels);
}

/** The axis is logarithmic, or one bad minute would flatten two days. */
function latencyChart(steps, span) {
  const busy = steps.filter((step) => step.requests);
  const log = (ms) => Math.log10(Math.max(ms, 0.5));
  const low = Math.min(3, ...busy.map((step) => log(step.p50_ms))) - 0.2;
  const high = Math.max(low + 1, ...busy.map((step) => log(step.p95_ms)));
  const height = (ms) => (log(ms) - low) / (high - low);
  const curve = (field) => line(steps, span, (step) => (step.requests ? height(step[field]) : null));
  const round = high - low < 2 ? [1, 3, 10, 30, 100, 300, 1000, 3000, 10_000] : [1, 10, 100, 1000, 10_000];
  const levels = round.filter((ms) => busy.length && height(ms) > 0 && height(ms) < 0.9);
  return [
    chart(
      h('path.line.grid', { d: levels.map((ms) => `M0 ${y(height(ms))}H1000`).join('') }),
      h('path.line.median', { d: curve('p50_ms') }),
      h('path.line.ink', { d: curve('p95_ms') }),
    ),
    levels.map((ms) => h('span.level', { style: { top: `${y(height(ms))}%` } }, duration(ms))),
  ];
}

/**
 * Each strip: its name, its height, its chart, and the value of one step in words.
 * @returns {[string, string, any, (step: any) => string][]}
 */
function strips(steps, span, latest) {
  const scaled = (draw, value, format, least, tone) => {
    const most = Math.max(least, ...steps.map(value));
    // A step is the mean of a minute or more, so the last seconds can exceed them all.
    const peak = Math.max(...[latest, ...steps].map(value));
    const label = peak > 0 && h('span.most', `peak ${format(peak)}`);
    return [draw(steps, span, (step) => (value(step) / most) * 0.75, tone), label];
  };
  const latency = (step) => (step.requests ? `${duration(step.p50_ms)} / ${duration(step.p95_ms)}` : '–');
  // Memory is sampled, so a new instance has none yet.
  const memory = (step) => (step.memory ? bytes(step.memory) : '–');
  const coldStart = (step) => (step.cold_start_ms ?? []).reduce((sum, ms) => sum + ms, 0);
  const coldStarts = (step) =>
    whole(step.cold_starts) + (step.cold_starts && coldStart(step) ? ` (avg ${duration(coldStart(step))})` : '');
  return [
    ['Requests/s', 'tall', scaled(area, (step) => step.requests, rate, 0.001), (step) => rate(step.requests)],
    ['Error rate', 'low', scaled(bars, errorShare, percent, 0.05, 'bad'), (step) => percent(errorShare(step))],
    ['Latency p50 / p95', 'tall', latencyChart(steps, span), latency],
    ['Cold starts', 'low', scaled(bars, (step) => step.cold_starts, whole, 2), coldStarts],
    ['Connections', 'low', scaled(area, (step) => step.in_flight, whole, 2, 'quiet'), (step) => whole(step.in_flight)],
    ['Instances', 'low', scaled(area, (step) => step.instances, whole, 2, 'quiet'), (step) => whole(step.instances)],
    ['CPU', 'low', scaled(area, (step) => step.cpu, cores, 0.01, 'quiet'), (step) => cores(step.cpu)],
    ['Memory', 'low', scaled(area, (step) => step.memory, bytes, 1, 'quiet'), memory],
  ];
}

/** The time that the mouse or the arrow keys point at, or null. */
let pointed = null;

addEventListener('hashchange', () => (pointed = null));

function pointAt(at) {
  pointed = at;
  redraw();
}

/**
 * The numbers of a component or a project, one strip below the other. The labels tell of the time that is pointed at,
 * else of the time `at`, else of the `present`. `marks` stand above the strips, `overlays` lie behind them, and
 * `open(step)` goes to a step. `only` names the strips to show, if not all.
 */
export function timeline({ steps, span, at, present, marks, overlays, open, only = null }) {
  const cursor = pointed ?? at;
  const latest = at ? QUIET : { ...QUIET, ...steps.at(-1), ...present };
  const stepAt = (time) => steps.find((step) => step.at <= time && time < step.end);
  const openAt = (time) => open(stepAt(time) ?? { at: time, end: time + MINUTE });
  const step = cursor ? stepAt(cursor) : latest;
  const rows = strips(steps, span, latest)
    .filter(([name]) => !only || only.includes(name))
    .map(([name, size, plot, words]) => ({ name, size, plot, text: words(step ?? QUIET) }));
  const label = cursor ? when(cursor) : 'now';
  const position = share(span, cursor || span.to);
  const timeOf = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    return span.from + ((clientX - left) / width) * (span.to - span.from);
  };
  const onkeydown = (event) => {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const length = steps.length ? steps[0].end - steps[0].at : MINUTE;
    if (event.key === 'Enter' && cursor) openAt(cursor);
    if (!direction) return;
    event.preventDefault();
    const time = (cursor || span.to) + direction * length * (event.shiftKey ? 10 : 1);
    pointAt(Math.max(span.from, Math.min(span.to - 1, time)));
  };
  const slider = {
    role: 'slider',
    tabindex: 0,
    'aria-label': 'Timeline. Use the arrow keys to select a time, and press Enter to view what happened then',
    'aria-valuenow': Math.round(position * 100),
    // The present changes every second, which a screen reader would read again and again.
    'aria-valuetext': cursor ? `${label}. ${rows.map((row) => `${row.name}: ${row.text}`).join('. ')}` : label,
    onpointermove: (event) => pointAt(timeOf(event)),
    onpointerleave: () => pointAt(null),
    onblur: () => pointAt(null),
    onclick: (event) => openAt(timeOf(event)),
    onkeydown,
  };
  return h(
    'div.timeline',
    h('div.overlays', overlays),
    h('div.strip.marks', h('div.label', 'Releases'), h('div.plot', marks)),
    rows.map((row) =>
      h('div.strip', { class: row.size }, h('div.label', row.name, h('b', row.text)), h('div.plot', row.plot)),
    ),
    axis(span),
    h('div.slider', slider, h('div.cursor', { style: { '--at': position } }, h('span', label))),
  );
}
