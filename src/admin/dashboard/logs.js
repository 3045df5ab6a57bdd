// The view of logs: the output of components, or their slow and failed requests.
//
// Its address selects the lines with the parameters of the logs API, or with `crash`, the time when a crash began.

import { cluster, fetchLines, redraw, resource } from './cluster.js';
import { h } from './dom.js';
import { link, loaded, logList, olderLink, searchField, section, shortName, timeField, titleBar } from './parts.js';
import { logSources } from './project.js';
import { counted, exactClock, isoTime, MINUTE, shell, when } from './words.js';

/** The lines of the live tail, and the least of a page. */
const TAIL = 400;
const BRIEF_TAIL = 12;
const CONTEXT_LINES = 3;

const CRASHES = ['crashed', 'oom-killed', 'unhealthy', 'failed'];

/** The lines up to an event of an instance, whose last words can be stored just after it. */
export const linesOf = ({ subject, at }) => ({ instance: subject, until: at + 2000 });

export const isCrash = (event) => event.what === 'instance' && CRASHES.includes(event.kind);

function linesOfCrash(component, time) {
  const query = { component, since: time - 1000, until: time + MINUTE };
  const { value, error } = resource(`crash ${component} ${time}`, Infinity, (signal) => fetchLines('events', query, signal));
  const crash = value?.find(isCrash);
  return crash ? linesOf(crash) : (value || error) && { until: query.until };
}

const isProject = (name) => !cluster.overview.components[name] && name in cluster.overview.projects;

/** The query of the logs API, as soon as it is known. */
function selection({ name, at, query }) {
  const crash = query.crash ? linesOfCrash(name, Date.parse(query.crash)) : {};
  if (!crash) return null;
  const { stream, run, release, instance, grep, regex } = query;
  const { scoped, components } = cluster.overview;
  let names = name ? [name] : scoped ? Object.keys(components) : [];
  // A release knows its services, also those that its rollback has removed.
  if (isProject(name)) names = release ? [] : logSources(name);
  const context = grep && stream !== 'requests' && CONTEXT_LINES;
  return {
    components: names.join(','),
    stream,
    run,
    release,
    instance,
    grep: !grep || regex ? grep : `(?i)${grep.replace(/[\\.+*?()|[\]{}^$]/g, '\\$&')}`,
    before: context,
    after: context,
    since: Date.parse(query.since),
    ...crash,
    until: Date.parse(query.until) || crash.until || (at && at + MINUTE),
    tail: TAIL,
  };
}

/** The other lines are notices about the response. */
const isStored = (line) => line.component;

/** Loads `count` pages, each ending where the one before begins. Returns them as one resource, oldest line first. */
function pagedLines(query, count) {
  const load = (query) =>
    resource(JSON.stringify(query), query.follow ? 2000 : Infinity, (signal, show) => fetchLines('logs', query, signal, show));
  let lines = [];
  for (let page = 1, until = query.until; ; page++) {
    const { value, error } = load({ ...query, until, page: until > 0, follow: !until });
    if (!value) return { error };
    const stored = value.filter(isStored);
    const isKept = (line) => isStored(line) || !value.some((it) => it.text === line.text);
    lines = [...value.map((line) => ({ ...line, page })), ...lines.filter(isKept)];
    until = stored[0]?.at - 1;
    const hasOlder = stored.length >= TAIL && !(until < query.since);
    if (!hasOlder || page >= count) return { value: lines, error, hasOlder, page };
  }
}

/** A section with the last lines of a project or a component. `range` has further parameters of the logs API. */
export function briefLog(title, name, range = { until: 0 }) {
  const query = { components: isProject(name) ? logSources(name).join(',') : name, ...range, tail: BRIEF_TAIL };
  const lines = resource(JSON.stringify(query), query.until ? MINUTE : 5000, (signal) => fetchLines('logs', query, signal));
  const list = (value) => h('div.brief', logList(value, (line) => (isProject(name) ? shortName(line.component, name) : '')));
  return section(title, link(['logs', name], range), loaded(lines, nothing(range), list));
}

const nothing = (query) => (query.stream === 'requests' ? 'None found.' : 'No logs found.');

/** The lines on the screen. Those of the live tail stay while one reads further up. */
let held = { key: null, lines: [] };

/** Shows the end, or where the older lines join those that were there. */
function scrollTo(page) {
  const joint = page > 1 && document.querySelector(`[data-page="${page - 1}"]`);
  if (joint) joint.scrollIntoView({ block: 'center' });
  else scroll(0, document.body.scrollHeight);
}

function describe({ run, release, instance, since, until }) {
  const time = (word, at) => at > 0 && `${word} ${when(at, exactClock)}`;
  const parts = [run && `run ${run}`, release && `release ${release}`, instance, time('from', since), time('up to', until)];
  return parts.filter(Boolean).join(' ') || 'live tail';
}

export const logsView = {
  title: ({ name, query }) => `${query.stream === 'requests' ? 'Slow and failed requests' : 'Logs'}${name ? ` for ${name}` : ''}`,
  command(route) {
    const query = selection(route);
    if (!query) return shell('maelctl', 'logs', route.name);
    const flags = ['run', 'release', 'instance', 'grep', 'since', 'until'].filter((name) => query[name]);
    const words = flags.flatMap((name) => [`--${name}`, isoTime(query[name])]);
    return shell('maelctl', 'logs', route.name, query.stream === 'requests' && '--requests', words, !query.until && '-f');
  },
  draw(route) {
    const { name, parts, address } = route;
    const query = selection(route);
    const pages = Number(route.query.pages) || 1;
    const log = query ? pagedLines(query, pages) : {};
    const lines = log.value || [];
    const isLive = !query?.until;
    const isAtEnd = innerHeight + scrollY > document.body.scrollHeight - 40;
    if (held.key !== address || (isLive && isAtEnd) || !log.page) {
      const isNew = held.key !== address || held.lines.at(-1)?.number !== lines.at(-1)?.number;
      if (log.page && isNew) queueMicrotask(() => scrollTo(log.page));
      held = { key: log.page && address, lines };
    }
    const unseen = (lines.at(-1)?.number ?? 0) - (held.lines.at(-1)?.number ?? 0);
    const showNew = () => {
      held.key = null;
      redraw();
    };

    const { grep, regex, stream } = route.query;
    const changed = (changes) => link(parts, { ...route.query, at: route.at, pages: null, ...changes });
    const tab = (label, isOn, changes) => h('a', { href: changed(changes), 'aria-current': isOn ? 'true' : null }, label);
    const isRequests = stream === 'requests';
    const origin = (line) => (name && !isProject(name) ? line.node : shortName(line.component, name) || line.node);
    const isContext = (line) => grep && !regex && isStored(line) && !line.text.toLowerCase().includes(grep.toLowerCase());
    const older = () => changed({ until: query.until || Math.max(...held.lines.filter(isStored).map((line) => line.at)), pages: pages + 1 });
    const list = (lines) => [log.hasOlder && olderLink(older()), logList(lines, origin, isContext)];
    return [
      h(
        'div.sticky',
        titleBar(
          this.title(route),
          query && describe(query),
          h('div.ranges', tab('Output', !isRequests, { stream: null }), tab('Requests', isRequests, { stream: 'requests', run: null, release: null, instance: null })),
          searchField(route),
          h('div.ranges', tab('Regex', regex, { regex: !regex && 1 })),
          timeField(route),
        ),
      ),
      loaded({ error: log.error, value: log.value && held.lines }, nothing(route.query), list),
      isLive && unseen > 0 && h('button.unread', { onclick: showNew }, `${counted(unseen, 'new line')} ↓`),
    ];
  },
};
