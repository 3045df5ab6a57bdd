// The view of the event log, which can go back to a time.

import { allProblems, fetchLines, latestEvents, resource } from './cluster.js';
import { h, lazy } from './dom.js';
import {
  eventItem,
  eventSentence,
  link,
  loaded,
  olderLink,
  pastProblem,
  searchField,
  section,
  timeField,
  titleBar,
} from './parts.js';
import { day, exactClock, MINUTE, shell, utcMinute, when } from './words.js';

/** How many more events are shown, and searched, each time that older ones are loaded. */
const SHOWN = 400;
const SEARCHED = 20_000;
/** The most that the API sends. Earlier ones are reached by their time. */
const TAIL_MAX = 100_000;

/** The end of the minute that a route names. */
const until = ({ at }) => at && at + MINUTE;

const identity = (event) => `${event.at} ${event.subject} ${event.kind} ${event.text}`;

/** The events of the component and up to the time that a route names, newest first. New ones come with the stream. */
export function eventsUpTo({ name, at }, tail) {
  // Only for a time range are the archives of all nodes searched.
  const query = { component: name, since: tail > SHOWN && 1, until: until({ at }), tail };
  const { value, error } = resource(`events ${name} ${at} ${tail}`, MINUTE, (signal) =>
    fetchLines('events', query, signal),
  );
  if (!value) return { error };
  const live = at ? [] : latestEvents().filter((event) => !name || event.component === name);
  const unique = new Map([...live, ...value.toReversed()].map((event) => [identity(event), event]));
  return { value: [...unique.values()].sort((a, b) => b.at - a.at), error, hasOlder: value.length >= tail };
}

export const eventsView = {
  title: ({ name }) => (name ? `Events for ${name}` : 'Events'),
  command: (route) =>
    shell('maelctl', 'events', route.name && ['--component', route.name], route.at ? ['--until', utcMinute(until(route))] : '-f'),
  draw(route) {
    const { name, at, parts, query } = route;
    const pages = Number(query.pages) || 1;
    const tail = Math.min(TAIL_MAX, pages * (query.grep ? SEARCHED : SHOWN));
    const { value: all, error, hasOlder } = eventsUpTo(route, tail);
    const words = (query.grep ?? '').toLowerCase().split(' ');
    const found = all?.filter((event) => {
      const text = `${eventSentence(event)} ${event.node}`.toLowerCase();
      return words.every((word) => text.includes(word));
    });
    const shown = query.grep ? found?.slice(0, pages * SHOWN) : found;

    const concerns = (problem) => !name || problem.component === name;
    const problems = allProblems().filter(
      (problem) => problem.until && concerns(problem) && (!at || problem.since < until(route)),
    );
    return [
      titleBar(this.title(route), at > 0 && `up to ${when(at)}`, searchField(route), timeField(route)),
      h(
        'div.halves.uneven',
        h(
          'div',
          loaded({ value: shown, error }, 'No events found.', eventsByDay),
          hasOlder && query.grep && h('p.note.soft', `Searched the events since ${when(all.at(-1).at)}.`),
          ((hasOlder && tail < TAIL_MAX) || shown?.length < found?.length) &&
            olderLink(link(parts, { ...query, at, pages: pages + 1 })),
        ),
        section('Resolved problems', null, loaded({ value: problems.slice(0, 50) }, 'None in the last month.', stacked)),
      ),
    ];
  },
};

const stacked = (problems) => h('ul.stacked', problems.map(pastProblem));

function eventsByDay(events) {
  const item = (event) => lazy('li', identity(event), event, () => eventItem(event, exactClock(event.at)));
  const capital = (text) => text[0].toUpperCase() + text.slice(1);
  const days = [...Map.groupBy(events, (event) => capital(day(event.at)))];
  return days.map(([title, events]) => section(title, null, h('ul.entries', events.map(item))));
}
