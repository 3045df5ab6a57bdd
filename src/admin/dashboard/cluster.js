// All that the page knows of the cluster: the overview, which a stream keeps current, and what views fetch.
//
// The memory is bounded: the node removes from the overview what is old, and what no view uses is dropped.

import { queryString } from './words.js';

/** The node sends something every second. */
const SILENCE_MS = 4000;
/** Longer than `maelctl ui` needs to give up a node that hangs, and to ask the next one. */
const RECONNECT_MS = 12_000;
/** A hidden tab only needs its title. It keeps no connection, of which a browser allows six for all tabs. */
const HIDDEN_POLL_MS = 30_000;
const FETCH_TIMEOUT_MS = 40_000;

export const cluster = {
  /** The `Overview` of the admin API, as soon as it has come. */
  overview: null,
  /** Whether the overview is old, because the node has stopped sending. */
  isSilent: false,
  /** Why the node does not accept the caller, as when its token was removed. */
  refusal: null,
  /** The problems that are not over, newest first. */
  problems: [],
  /** How `maelctl` selects this cluster, and whether it runs actions. These hold if a node serves the page itself. */
  session: { flag: '--node', target: location.origin, may_act: false },
};

/** The time of the node. The clock of the browser may be wrong, or jump. */
export const now = () => cluster.overview.at;

let onChange, stream, silenceTimer, connectTimer;
let failures = 0;

/** Asks for the page to be drawn again. */
export const redraw = () => onChange();

export async function start(listener) {
  onChange = listener;
  // If this fails, so does the stream, which says so.
  const session = await fetch('session').catch(() => null);
  if (session?.ok) cluster.session = await session.json();

  document.addEventListener('visibilitychange', () => {
    dropResources();
    expectNews();
    connect();
  });
  expectNews();
  connect();
}

function connect() {
  stream?.close();
  if (document.hidden) {
    connectIn(HIDDEN_POLL_MS);
    // The silence tells of a failure.
    fetchJson('overview').then(
      (overview) => document.hidden && receive(null, overview),
      () => {},
    );
    return;
  }
  let overview = null;
  stream = new EventSource('v1/live');
  stream.onmessage = (message) => {
    failures = 0;
    connectIn(RECONNECT_MS);
    overview = receive(overview, JSON.parse(message.data));
  };
  stream.onerror = () => {
    stream.close();
    // A stream does not tell why it has failed.
    fetchJson('overview').catch(({ cause, message }) => {
      cluster.refusal = cause === 401 || cause === 403 ? message : null;
      if (cluster.refusal) fallSilent();
    });
    connectIn(Math.min(250 * 2 ** failures++, 5000) * (0.5 + Math.random() / 2));
  };
  connectIn(RECONNECT_MS);
}

function connectIn(ms) {
  clearTimeout(connectTimer);
  connectTimer = setTimeout(connect, ms);
}

function expectNews() {
  clearTimeout(silenceTimer);
  // A browser wakes the timers of a hidden tab only once a minute.
  silenceTimer = setTimeout(fallSilent, document.hidden ? 5 * HIDDEN_POLL_MS : SILENCE_MS);
}

function fallSilent() {
  cluster.isSilent = true;
  redraw();
}

function receive(overview, patch) {
  // A log that was followed may still wait for the node that fell silent.
  if (cluster.isSilent) dropResources();
  cluster.overview = merge(overview, patch);
  Object.assign(cluster, { isSilent: false, refusal: null });
  cluster.problems = allProblems().filter((problem) => !problem.until);
  // Causes come first: dead nodes, then the oldest.
  cluster.problems.sort((a, b) => Number(b.kind === 'node') - Number(a.kind === 'node') || a.since - b.since);
  expectNews();
  redraw();
  return cluster.overview;
}

/** Applies a merge patch (RFC 7396). The objects have no prototype: a component may be called `constructor`. */
function merge(target, patch) {
  if (typeof patch !== 'object' || Array.isArray(patch)) return patch;
  const merged = target ?? Object.create(null);
  for (const [key, value] of Object.entries(patch)) {
    if (value === null) delete merged[key];
    else merged[key] = merge(merged[key], value);
  }
  return merged;
}

/** The values of a map of the overview, each with its key as `name`, sorted by it. */
export function named(map) {
  return Object.keys(map)
    .sort()
    .map((name) => ({ name, ...map[name] }));
}

/** The problems of the last month, newest first. */
export function allProblems() {
  return Object.values(cluster.overview.problems).sort((a, b) => b.since - a.since);
}

/** The latest events, newest first. */
export const latestEvents = () => named(cluster.overview.events).reverse();

const resources = new Map();

/**
 * What `load(signal, show)` returns, as `{ value, error }`; both are missing until it has. It is loaded again
 * `refreshMs` after its end. `show(value)` lets a stream show what it has so far.
 */
export function resource(key, refreshMs, load) {
  if (!resources.has(key)) resources.set(key, { abort: new AbortController(), due: 0 });
  const entry = resources.get(key);
  entry.isUsed = true;
  if (performance.now() >= entry.due) refresh(entry, refreshMs, load);
  return entry;
}

/** The resource that a path of the API returns. */
export const json = (key, refreshMs, path, query = {}) => resource(key, refreshMs, (signal) => fetchJson(path, query, signal));

async function refresh(entry, refreshMs, load) {
  const show = (value) => {
    Object.assign(entry, { value, error: null });
    redraw();
  };
  entry.due = Infinity;
  try {
    show(await load(entry.abort.signal, show));
    entry.due = performance.now() + refreshMs;
  } catch (error) {
    entry.error = error.message;
    entry.due = performance.now() + 4000 * (1 + Math.random());
    redraw();
  }
}

function dropResources() {
  for (const entry of resources.values()) entry.abort.abort();
  resources.clear();
}

/** Forgets the resources that no view has asked for since the last call, and ends their requests. */
export function dropUnusedResources() {
  for (const [key, entry] of resources) {
    if (!entry.isUsed) {
      entry.abort.abort();
      resources.delete(key);
    }
    entry.isUsed = false;
  }
}

async function request(path, query, signal) {
  const signals = [signal, !query.follow && AbortSignal.timeout(FETCH_TIMEOUT_MS)].filter(Boolean);
  const response = await fetch(`v1/${path}?${queryString(query)}`, { signal: AbortSignal.any(signals) });
  if (!response.ok) throw new Error((await response.json()).message, { cause: response.status });
  return response;
}

export async function fetchJson(path, query = {}, signal = null) {
  return (await request(path, query, signal)).json();
}

/** A log line can have 1 MiB, and rendering hundreds of those would freeze the page. */
const TEXT_MAX = 16_384;

function truncated(line) {
  if (line.text.length <= TEXT_MAX) return line;
  return { ...line, text: `${line.text.slice(0, TEXT_MAX)}… (truncated; maelctl logs prints the whole line)` };
}

/** The notices with which a response begins are among this many lines. */
const NOTICES_MAX = 10;

/** Reads log lines or events, each with `at` in milliseconds. Of a log that is followed, the last `query.tail` stay. */
export async function fetchLines(path, query, signal, show = (_lines) => {}) {
  const reader = (await request(path, query, signal)).body.pipeThrough(new TextDecoderStream()).getReader();
  const stays = (line, index, all) => index >= all.length - query.tail || (line.number < NOTICES_MAX && !line.component);
  let lines = [];
  let count = 0;
  let rest = '';
  if (query.follow) show(lines);
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const texts = (rest + part.value).split('\n');
    rest = texts.pop();
    for (const line of texts.map((text) => truncated(JSON.parse(text)))) {
      lines.push({ ...line, at: Date.parse(line.at), number: count++ });
    }
    if (query.follow) show((lines = lines.filter(stays)));
  }
  return lines;
}
