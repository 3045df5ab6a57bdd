// The parts that several views have: links, commands, problems, events, log lines, tables and fields.

import { cluster, redraw } from './cluster.js';
import { h, lazy } from './dom.js';
import { isCrash, linesOf } from './logs.js';
import { ago, clock, day, exactClock, MINUTE, parseTime, queryString, shell, utcMinute, when } from './words.js';

/**
 * The address of a view, as in `link(['c', 'shop'], { at })`. Times are given in milliseconds.
 * @param {string[]} parts
 * @param {Record<string, any>} query
 */
export function link(parts, { at, ...more } = {}) {
  const query = queryString({ at: at && utcMinute(at), ...more });
  return `#/${parts.filter(Boolean).map(encodeURIComponent).join('/')}${query && '?'}${query}`;
}

/** A service's name without that of its project. */
export const shortName = (name, project) => (name.startsWith(`${project}-`) ? name.slice(project.length + 1) : name);

export const componentLink = (name, project) => h('a.name', { href: link(['c', name]) }, shortName(name, project));

export const runLink = (component, run) => link(['logs', component], { run });

export const releaseLink = (owner, number, name = owner) => link(['logs', name], { release: `${owner}/${number}` });

export const olderLink = (href) => h('p.note', h('a.more', { href }, 'Load older entries'));

export const projectLink = (name) => h('a.name', { href: link(['p', name]) }, name);

/** A link to an application. It must not learn the address of this page, which contains a key. */
export function siteLink(url) {
  if (!URL.canParse(url)) return url;
  const { href, hostname, pathname } = new URL(url);
  return h('a.site', { href, target: '_blank', rel: 'noreferrer' }, hostname, pathname !== '/' && pathname);
}

/** The view that shows the time when a problem began. */
export const problemLink = (problem) =>
  link(problem.component ? ['c', problem.component] : ['events'], { at: problem.since });

/** A symbol of `index.html`. Screen readers say the label, or nothing. */
export function icon(name, label) {
  const meaning = label ? { role: 'img', 'aria-label': label } : { 'aria-hidden': true };
  return h('svg.icon', { class: name, ...meaning }, h('use', { href: `#${name}` }));
}

let copied = null;

async function copy(text) {
  await navigator.clipboard.writeText(text);
  copied = text;
  redraw();
  setTimeout(() => {
    copied = null;
    redraw();
  }, 1200);
}

/** Makes a `maelctl` command name this cluster, because the terminal that gets it may use another context. */
function withCluster(text) {
  const { flag, target } = cluster.session;
  return text.replace(/^maelctl(?= )(?! --node )/, () => shell('maelctl', flag, target));
}

/** A command with a button that copies it. Browsers have a clipboard only for loopback addresses and HTTPS. */
export function command(line) {
  const text = withCluster(line);
  const label = copied === text ? 'Copied' : `Copy ${text}`;
  const button = h(
    'button.plain',
    { 'aria-label': label, onclick: () => copy(text) },
    icon(copied === text ? 'good' : 'copy'),
  );
  return h('span.command', h('code', text), navigator.clipboard && button);
}

/** An open problem: what, since when, the last release, and what to do. */
export function problemCard(problem, heading) {
  const { release, component, what } = problem;
  const commands = release ? [...problem.commands, [release.rollback, `roll back ${release.name}`]] : problem.commands;
  const view = what === 'volume' ? ['volumes'] : component ? ['c', component] : ['nodes'];
  const project = cluster.overview.components[component]?.project;
  return h(
    'div.problem',
    { key: problem.key, 'data-problem': problem.key },
    h(
      'div',
      h(heading, icon('bad', 'Problem:'), h('a', { href: link(view) }, problem.title)),
      h('p', 'Since ', h('b', when(problem.since)), ` (${ago(problem.since)}). ${problem.text}`),
      problem.output && h('p', lastOutput(problem.output)),
      release && h('p', 'Last deployed: ', h('b', release.name), `, ${when(release.at)}.`),
      component && h('p', evidenceLink(problem)),
      project &&
        location.hash !== link(['p', project]) &&
        h('p', h('a.more', { href: link(['p', project]) }, `Open project ${project}`)),
    ),
    commands.length > 0 && advice(commands),
  );
}

export const lastOutput = (lines) => `Last output: ${withoutColours(lines.join(' | '))}`;

export function advice(commands) {
  const items = commands.map(([text, why]) => h('li.step', command(text), h('span.soft', why)));
  return h('div.advice', h('b', 'Next steps'), h('ul', items));
}

/** The link to the output or the requests that show why a component has a problem. */
function evidenceLink({ kind, component, subject, since, until }) {
  const { projects, components, schedules } = cluster.overview;
  const view = (what, href) => h('a.more', { href }, `View ${what}`);
  const logs = (query) => link(['logs', component], query);
  if (['crash', 'oom-kill', 'unhealthy'].includes(kind)) return view('logs', logs({ crash: since }));
  if (['errors', 'overloaded'].includes(kind)) {
    // A problem opens only once the failures have lasted.
    return view('requests', logs({ stream: 'requests', since: since - MINUTE, until }));
  }
  if (kind === 'rollback') {
    const isIt = ([, { latest }]) => latest.failed === component && latest.began <= since;
    const [name, project] = Object.entries(projects).find(isIt) ?? [];
    if (project) return view('logs', releaseLink(name, project.latest.number, component));
    if (components[component]) return view('releases', link(['c', component], { at: since }));
  }
  const isCause = (run) => ['failed', 'lost'].includes(run.status) && !(run.planned > until);
  const run = kind === 'failed-run' && schedules[subject]?.runs.findLast(isCause);
  return view('logs', run ? runLink(component, `${subject}/${run.id}`) : logs({ until }));
}

/** A problem that is over, with a link to its time. */
export function pastProblem(problem) {
  const { since, until } = problem;
  const endDay = day(until) === day(since) ? '' : `${day(until)} `;
  return h(
    'li.entry',
    h('span.soft', until === since ? when(since) : `${when(since)} to ${endDay}${clock(until)}`),
    h(
      'div',
      h('a.name', { href: problemLink(problem) }, problem.title),
      h('span.soft', problem.text && `. ${problem.text}`),
      problem.output && h('p.soft', lastOutput(problem.output)),
      // A failed release is over at once, but still has to be fixed.
      problem.component &&
        h('p.step', problem.kind === 'rollback' && command(problem.commands[0][0]), evidenceLink(problem)),
    ),
  );
}

const BAD_EVENTS = new Set(['crashed', 'oom-killed', 'unhealthy', 'failed', 'rollout-failed', 'rolled-back', 'down', 'exposed']);

/** Whom an event concerns. Instances have names that nobody knows. */
const eventSubject = (event) => (event.what === 'instance' && event.component) || event.subject;

const eventKind = (event) => event.kind.replaceAll('-', ' ');

export const eventSentence = (event) => `${eventSubject(event)} (${eventKind(event)}) ${event.text}`;

/** `event.more` counts further events that say the same. */
export function eventItem(event, time = when(event.at)) {
  const subject = eventSubject(event);
  return h(
    'li.entry',
    { key: `${event.at} ${event.subject}`, title: `${event.what} ${event.subject}, reported by ${event.node}` },
    h('span.soft', time),
    h(
      'div',
      event.component
        ? h('a.name', { href: link(['c', event.component], { at: event.at }) }, subject)
        : h('b', subject),
      ' ',
      h('span.kind', { class: BAD_EVENTS.has(event.kind) && 'bad' }, eventKind(event)),
      h('span.soft', ` ${event.text}`, event.by && ` (by ${event.by})`, event.more > 0 && ` (and ${event.more} more)`),
      isCrash(event) && [' ', h('a.more', { href: link(['logs', event.component], linesOf(event)) }, 'View logs')],
    ),
  );
}

/** Programs write codes for colours, which only a terminal understands. */
const withoutColours = (text) => text.replace(/\x1b\[[\d;:]*m/g, '');

/** `origin(line)` labels a line, and `isContext(line)` dims it. */
export function logList(lines, origin = (_line) => '', isContext = (_line) => false) {
  const item = ([line, label, isDim]) =>
    h(
      'li',
      {
        class: line.missing || line.stream === 'failed' ? 'bad' : [line.stream, isDim && 'soft'],
        title: `${line.instance} on ${line.node}, ${line.stream}`,
        'data-page': line.page,
      },
      h('span.soft', when(line.at, exactClock)),
      label && h('span.origin', label),
      h('span.text', withoutColours(line.text)),
    );
  const width = lines.reduce((most, line) => Math.max(most, origin(line).length), 0);
  return h(
    'ol.log',
    { style: { '--origin': `${width}ch` } },
    lines.map((line) => lazy('li', `${line.page} ${line.number}`, [line, origin(line), isContext(line), day(line.at)], item)),
  );
}

/** `columns` has the title of each column; one that begins with `>` has numbers. `rows` has arrays of cells. */
export function table(label, columns, rows) {
  const align = (column) => ({ class: columns[column].startsWith('>') && 'number' });
  const titles = columns.map((title) => title.replace('>', ''));
  const head = titles.map((title, column) => h('th', align(column), title));
  const cell = (content, column) => h('td', { ...align(column), 'data-title': titles[column] }, content);
  const body = rows.map((cells) => h('tr', cells.map(cell)));
  const scrolled = { tabindex: 0, role: 'group', 'aria-label': label };
  return h('div.scroll', scrolled, h('table', h('thead', h('tr', head)), h('tbody', body)));
}

export function meter(share, isBad) {
  return h('span.meter', { class: isBad && 'bad' }, h('i', { style: { width: `${Math.round(share * 100)}%` } }));
}

export const titleBar = (title, subtitle, ...controls) =>
  h('div.title', h('h1', title), h('span.soft', subtitle), h('div.controls', controls));

export const section = (title, href, ...content) =>
  h('section', { key: title }, h('h2', title, href && h('a', { href, 'aria-label': `${title}: view all` }, 'View all')), content);

/** What a view shows if the cluster has nothing of its kind. */
export const emptyView = (title, text, example) => h('div.empty', h('h2', title), h('p', text), command(example));

/**
 * Shows a resource: its error, that it is on its way, that it is empty, or `show(value)`.
 * @param {{ value?: any, error?: string }} resource
 */
export function loaded({ value, error }, empty, show) {
  if (error) return h('p.note.bad', `Failed to load: ${error}`);
  if (!value || value.length === 0) return h('p.note.soft', value ? empty : 'Loading…');
  return show(value);
}

/** A form with one field. `target(text)` returns the address to go to, or nothing if the text is wrong. */
function field(attributes, target, hint) {
  const onsubmit = (event) => {
    event.preventDefault();
    const input = event.target.elements[0];
    const address = target(input.value);
    if (address) location.hash = address;
    input.setCustomValidity(address ? '' : hint);
    input.reportValidity();
  };
  const oninput = (event) => event.target.setCustomValidity('');
  return h('form', { key: attributes.id, onsubmit }, h('input', { ...attributes, oninput, autocomplete: 'off' }));
}

/** The field in which one types `yesterday 14:05`. Without a time the view shows the present again. */
export function timeField({ parts, query, at }) {
  const target = (text) => {
    const time = text.trim() ? parseTime(text) : 0;
    return time >= 0 && link(parts, { grep: query.grep, regex: query.regex, stream: query.stream, at: time });
  };
  const attributes = { id: 'time', placeholder: 'Jump to time, e.g. 14:05', 'aria-label': 'Jump to a time' };
  const hint = 'Enter a time such as "14:05", "yesterday 14:05", "mon 9:00" or "3h ago".';
  return field({ ...attributes, value: at ? when(at) : '' }, target, hint);
}

export function searchField({ parts, query, at }) {
  const attributes = { id: 'find', type: 'search', placeholder: 'Search', 'aria-label': 'Search' };
  return field({ ...attributes, value: query.grep ?? '' }, (grep) => link(parts, { ...query, at, grep, pages: null }));
}
