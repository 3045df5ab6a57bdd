// The views of what was written down: the event log, and the logs of components. Both can go back to a time.

import { allProblems, cluster, fetchLines, latestEvents, redraw, resource } from './cluster.js';
import { h, lazy } from './dom.js';
import {
  eventItem,
  eventSentence,
  link,
  loaded,
  logItem,
  pastProblem,
  searchField,
  section,
  timeField,
  titleBar,
} from './parts.js';
import { logSources } from './project.js';
import { counted, day, exactClock, MINUTE, shell, utcMinute, when } from './words.js';

/** The most events or lines that a view holds. Earlier ones are reached by their time. */
const TAIL = 400;

/** The end of the minute that a route names. */
const until = ({ at }) => at && at + MINUTE;
const untilFlag = (route) => route.at > 0 && ['--until', utcMinute(until(route))];

function earlierLink({ parts, query, at }, oldest) {
  // The minute of the oldest one may have more, unless it is already the minute that is shown.
  const time = at && oldest.at >= at ? at - MINUTE : oldest.at;
  return h('p.note', h('a.more', { href: link(parts, { grep: query.grep, at: time }) }, 'Load older entries'));
}

/** The events of the component and up to the time that a route names, newest first. New ones come with the stream. */
export function eventsUpTo({ name, at }, tail) {
  const query = { component: name, until: until({ at }), tail };
  const { value, error } = resource(`events ${name} ${at} ${tail}`, MINUTE, (signal) =>
    fetchLines('events', query, signal),
  );
  if (!value) return { error };
  const live = at ? [] : latestEvents().filter((event) => !name || event.component === name);
  const unique = new Map(
    [...live, ...value.toReversed()].map((event) => [`${event.at} ${event.subject} ${event.kind}`, event]),
  );
  return { value: [...unique.values()].sort((a, b) => b.at - a.at), error };
}

export const eventsView = {
  title: ({ name }) => (name ? `Events for ${name}` : 'Events'),
  command: (route) => shell('maelctl', 'events', route.name && ['--component', route.name], untilFlag(route) || '-f'),
  draw(route) {
    const { name, at } = route;
    const { value: all, error } = eventsUpTo(route, TAIL);
    const concerns = (problem) => !name || problem.component === name;
    const text = (route.query.grep ?? '').toLowerCase();
    const matches = (event) => `${eventSentence(event)} ${event.node}`.toLowerCase().includes(text);
    const problems = allProblems().filter(
      (problem) => problem.until && concerns(problem) && (!at || problem.since < until(route)),
    );
    return [
      titleBar(this.title(route), at > 0 && `up to ${when(at)}`, searchField(route), timeField(route)),
      h(
        'div.halves.uneven',
        h(
          'div',
          loaded({ value: all?.filter(matches), error }, 'No events found.', eventsByDay),
          all?.length >= TAIL && earlierLink(route, all.at(-1)),
        ),
        section(
          'Resolved problems',
          null,
          loaded({ value: problems.slice(0, 50) }, 'None in the last month.', (value) =>
            h('ul.stacked', value.map(pastProblem)),
          ),
        ),
      ),
    ];
  },
};

function eventsByDay(events) {
  const item = (event) =>
    lazy('li', `${event.at} ${event.subject}`, event, () => eventItem(event, exactClock(event.at)));
  const capital = (text) => text[0].toUpperCase() + text.slice(1);
  const days = [...Map.groupBy(events, (event) => capital(day(event.at)))];
  return days.map(([title, events]) => section(title, null, h('ul.entries', events.map(item))));
}

/** The lines on the screen. They stay while one reads further up. */
let held = { key: null, lines: [] };

const scrollToEnd = () => scrollTo(0, document.body.scrollHeight);

export const logsView = {
  title: ({ name }) => (name ? `Logs for ${name}` : 'Logs'),
  command: (route) =>
    shell('maelctl', 'logs', route.name, route.query.grep && ['--grep', route.query.grep], untilFlag(route) || '-f'),
  draw(route) {
    const { name, at, address } = route;
    const isProject = !cluster.overview.components[name] && name in cluster.overview.projects;
    const components = (isProject && logSources(name).join(',')) || name;
    const query = { components, grep: route.query.grep, until: until(route), tail: TAIL, follow: !at };
    const log = resource(`logs ${address}`, at ? Infinity : 2000, (signal, show) =>
      fetchLines('logs', query, signal, show),
    );
    const lines = log.value ?? [];
    const isAtEnd = innerHeight + scrollY > document.body.scrollHeight - 40;
    if (held.key !== address || isAtEnd || !log.value) {
      if (held.lines !== lines) queueMicrotask(scrollToEnd);
      held = { key: address, lines };
    }
    const unseen = (lines.at(-1)?.number ?? 0) - (held.lines.at(-1)?.number ?? 0);
    const showNew = () => {
      held.key = null;
      redraw();
    };
    const origin = (line) =>
      (name && !isProject) || !line.component
        ? h('span.origin', line.node)
        : h('a.origin', { href: link(['logs', line.component], { at }) }, line.component);
    const item = (line) => lazy('li', line.number, [line, day(line.at)], () => logItem(line, origin(line)));
    const list = (lines) => [lines.length === TAIL && earlierLink(route, lines[0]), h('ol.log', lines.map(item))];
    return [
      h(
        'div.sticky',
        titleBar(
          this.title(route),
          at ? `up to ${when(at)}` : 'live tail',
          searchField(route),
          timeField(route),
        ),
      ),
      loaded({ ...log, value: log.value && held.lines }, 'No logs found.', list),
      unseen > 0 && h('button.unread', { onclick: showNew }, `${counted(unseen, 'new line')} ↓`),
    ];
  },
};
