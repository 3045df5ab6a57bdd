// The first screen: whether all is green or what to do, the last hour, the map, and what comes and happened.

import { allProblems, cluster, json, latestEvents, named, now } from './cluster.js';
import { h } from './dom.js';
import { lastRun } from './lists.js';
import { map } from './map.js';
import {
  componentLink,
  emptyView,
  eventItem,
  eventSentence,
  icon,
  link,
  pastProblem,
  problemCard,
  problemLink,
  section,
} from './parts.js';
import { area, axis, filledSteps, place, rangeLinks, RANGES } from './timeline.js';
import { clock, counted, DAY, day, errorShare, isFailing, MINUTE, percent, rate, sum, when } from './words.js';

/** Further problems take one line each, so that the map stays in sight. */
const CARDS_MAX = 2;
/** With more nodes the map needs the whole width. */
const NARROW_MAP_NODES = 8;
/** The share of failed requests that becomes a problem if it lasts. */
const OUTAGE_SHARE = 0.25;

export const nowView = {
  title: () => 'Overview',
  command: () => 'maelctl status',
  draw({ query }) {
    const { components, health, nodes, projects } = cluster.overview;
    // A first release that failed leaves a project without components.
    if (Object.keys({ ...components, ...projects }).length === 0) {
      return health.verdict === 'unknown' ? answer() : [health.verdict === 'problems' && answer(), firstSteps()];
    }
    const isWide = Object.keys(nodes).length > NARROW_MAP_NODES;
    return [
      answer(),
      traffic(Object.hasOwn(RANGES, query.range) ? query.range : '1h'),
      h('div.columns', { class: isWide && 'wide' }, map(), h('div.side', nextRuns(), pastProblems(), happenings())),
    ];
  },
};

function answer() {
  const { overview, problems, isSilent } = cluster;
  if (problems.length === 0) return h('div.answer', !isSilent && h('h1', overview.health.summary), checks());
  const item = (problem) =>
    h(
      'li',
      { key: problem.key, 'data-problem': problem.key },
      icon('bad', 'Problem:'),
      h('a.name', { href: problemLink(problem) }, problem.title),
      h('span.soft', `since ${when(problem.since)}`),
    );
  return [
    problems.slice(0, CARDS_MAX).map((problem, index) => problemCard(problem, index ? 'h2' : 'h1')),
    problems.length > CARDS_MAX && h('ul.further', problems.slice(CARDS_MAX).map(item)),
    h('div.answer', checks()),
  ];
}

/** What was looked at, so that "green" can be believed. Only the node decides what a problem is. */
function checks() {
  const { overview, problems, isSilent } = cluster;
  const has = (...kinds) => problems.some((problem) => kinds.includes(problem.kind));
  const check = (isBad, href, text, isInDoubt) => {
    const isUnknown = isSilent || (isInDoubt && !isBad);
    const sign = isUnknown ? icon('unknown') : isBad ? icon('bad', 'Problem:') : icon('good', 'OK:');
    return h('li', h('a', { href }, sign, text));
  };
  const nodes = Object.values(overview.nodes);
  const answering = nodes.filter((node) => node.answered).length;
  const isIncomplete = answering < nodes.length;
  const rates = Object.values(overview.rates);
  const total = { requests: sum(rates, 'requests'), errors: sum(rates, 'errors') };
  const schedules = Object.values(overview.schedules);
  const failed = schedules.filter((schedule) => schedule.problem).length;
  const queues = Object.values(overview.queues);
  const members = `${counted(nodes.length, 'node')} up`;
  const symptom = has('errors') ? 'recent errors' : 'no errors';
  const failures = total.errors ? `${percent(errorShare(total))} errors` : symptom;
  const idle = has('errors') ? 'No responses' : 'No traffic';
  const runs = has('missing-run') ? 'run overdue' : `${failed || 'none'} failing`;
  const volumes = Object.values(overview.volumes);
  const safe = volumes.filter(Boolean).length;
  const protection = `${safe} of ${counted(volumes.length, 'volume')} protected`;
  return h(
    'ul.checks',
    check(has('node', 'clock', 'fenced'), '#/nodes', isIncomplete ? `${answering} of ${members}` : members, isIncomplete),
    check(
      has('errors', 'overloaded') || errorShare(total) >= OUTAGE_SHARE,
      '#/',
      total.requests ? `${rate(total.requests)} req/s, ${failures}` : idle,
      isFailing(total),
    ),
    schedules.length > 0 &&
      check(has('failed-run', 'missing-run'), '#/schedules', `${counted(schedules.length, 'schedule')}, ${runs}`),
    queues.length > 0 &&
      check(has('queue', 'dead-letter'), '#/queues', counted(sum(queues, 'waiting'), 'queued message')),
    volumes.length > 0 && check(has('snapshot'), '#/volumes', protection, safe < volumes.length),
    check(has('disk'), '#/nodes', has('disk') ? 'Low disk space' : 'Disk space OK'),
  );
}

/** The requests of the whole cluster, with a mark for each problem and each recent change. */
function traffic(rangeName) {
  const range = RANGES[rangeName];
  const span = { from: now() - range.ms, to: now() };
  const query = { since: span.from, until: span.to, step: range.step };
  const history = json(`all ${range.ms}`, range.ms / 100, 'history', query).value;
  const steps = filledSteps(history, span);
  const most = Math.max(0, ...steps.map((step) => step.requests));
  const peak = Math.max(most, sum(Object.values(cluster.overview.rates), 'requests'));
  const changes = latestEvents().filter((event) => event.kind === 'rollout' && event.component && event.at > span.from);
  const changeMark = (event) => {
    const title = `${when(event.at)} ${eventSentence(event)}`;
    const href = link(['c', event.component], { at: event.at });
    return h('a.change', { href, title, 'aria-label': title, style: { left: place(span, event.at) } });
  };
  const missing = history?.missing.length > 0 && `, no data from ${history.missing.join(', ')}`;
  return h(
    'section.traffic',
    h(
      'div.bar',
      h('h2', `Requests, last ${range.name}`, peak > 0 && ` (peak ${rate(peak)} req/s)`, missing),
      rangeLinks([], rangeName),
    ),
    h(
      'div.plot',
      area(steps, span, (step) => step.requests / (most || 1)),
      problemMarks(span),
      changes.slice(0, 20).map(changeMark),
    ),
    axis(span),
  );
}

/** The newest marks get a label, as far as there is room for it on their left. */
function problemMarks(span) {
  const length = span.to - span.from;
  let labelledFrom = Infinity;
  const inSpan = allProblems().filter((problem) => problem.since > span.from);
  return inSpan.slice(0, 50).map((problem) => {
    const hasRoom = problem.since < labelledFrom && problem.since > span.from + length / 4;
    const isLabelled = problem.until && hasRoom;
    if (isLabelled) labelledFrom = problem.since - length / 4;
    const title = `${problem.title} ${clock(problem.since)}, ${day(problem.since)}`;
    const style = {
      left: place(span, problem.since),
      width: place(span, span.from + (problem.until ?? span.to) - problem.since),
    };
    const label = isLabelled && h('span', h('b', problem.title), ` ${clock(problem.since)}`);
    return h(
      'a.trouble',
      { class: problem.until && 'over', href: problemLink(problem), title, 'aria-label': title, style },
      label,
    );
  });
}

function nextRuns() {
  const schedules = named(cluster.overview.schedules).filter((schedule) => schedule.next);
  schedules.sort((a, b) => Number(!a.problem) - Number(!b.problem) || a.next - b.next);
  const item = (schedule) =>
    h(
      'li.entry',
      h('span.soft', schedule.next - now() < DAY ? clock(schedule.next) : day(schedule.next)),
      h('div', componentLink(schedule.component), ' ', lastRun(schedule)),
    );
  return schedules.length > 0 && section('Upcoming runs', '#/schedules', h('ul.entries', schedules.slice(0, 4).map(item)));
}

function pastProblems() {
  const recent = allProblems().filter((problem) => problem.until > now() - 2 * DAY);
  const items = recent.slice(0, 3).map((problem) => pastProblem({ ...problem, text: '' }));
  return items.length > 0 && section('Resolved problems', '#/events', h('ul.stacked', items));
}

/** The latest events. A dead node causes a dozen that say the same, so these become one. */
function happenings() {
  const groups = new Map();
  for (const event of latestEvents()) {
    if (event.kind === 'starting' || event.kind === 'draining') continue;
    const about = event.what === 'instance' ? '' : `${event.subject} ${event.text}`;
    const key = `${event.kind} ${about} ${Math.floor(event.at / (2 * MINUTE))}`;
    if (groups.has(key)) groups.get(key).more++;
    else groups.set(key, { ...event, more: 0 });
  }
  const time = (at) => (now() - at < DAY ? clock(at) : day(at));
  const items = [...groups.values()].slice(0, 8).map((event) => eventItem(event, time(event.at)));
  return section('Recent events', '#/events', h('ul.entries.brief', items));
}

const firstSteps = () => [
  h('div.answer', h('h1', `${cluster.overview.node} is ready. No components are deployed yet.`)),
  emptyView('Deploy a Compose file', 'Run this in its directory, and watch this page.', 'maelctl deploy'),
];
