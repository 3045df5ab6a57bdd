// One component: its numbers and releases on one time line, and what happened at the time that one looks at.

import { actionButtons } from './actions.js';
import { allProblems, cluster, json, named, now } from './cluster.js';
import { h } from './dom.js';
import { eventsUpTo } from './events.js';
import { runStatus } from './lists.js';
import { briefLog } from './logs.js';
import { whyNoInstance } from './map.js';
import {
  emptyView,
  eventItem,
  link,
  loaded,
  pastProblem,
  problemCard,
  projectLink,
  runLink,
  section,
  siteLink,
  table,
  timeField,
  titleBar,
} from './parts.js';
import { isRestorable, loadReleases, releaseList, releaseMarks } from './project.js';
import { filledSteps, fittingRange, historyAge, metricsNotes, place, rangeLinks, RANGES, spanOf, timeline } from './timeline.js';
import { bytes, DAY, duration, exactClock, HOUR, MINUTE, percent, shell, utcMinute, when, whole } from './words.js';

/** How many events, releases and runs are shown. */
const LIST_LENGTH = 8;
const PATHS_LENGTH = 5;

export const componentView = {
  title: ({ name }) => name,
  command: ({ name, at }) =>
    at
      ? shell('maelctl', 'events', '--component', name, '--until', utcMinute(at + MINUTE))
      : shell('maelctl', 'comp', 'show', name),
  draw(route) {
    const { name, at } = route;
    const component = cluster.overview.components[name];
    if (!component) {
      const text = 'The component may have been removed. Check the event log.';
      return [
        titleBar(name),
        emptyView('Component not found', text, shell('maelctl', 'events', '--component', name)),
      ];
    }
    const range = at ? null : chosenRange(route, component);
    const span = at ? spanAround(at) : spanOf(range);
    const history = loadReleases(component.project ?? name);
    const problems = allProblems().filter((problem) => problem.component === name);
    const schedules = named(cluster.overview.schedules).filter((schedule) => schedule.component === name);
    const past = problems.filter((problem) => problem.until > span.from && problem.since < span.to);
    const { kind, urls, source, stopped, project } = component;
    const sources = urls?.map(siteLink) ?? source?.slice(1) ?? [];
    const subtitle = [stopped && 'stopped ', kind, [currentRelease(project, history), ...sources].filter(Boolean).map((part) => [' · ', part])];
    // To `maelctl rollback`, a name means the project if there is one.
    const canRollBack = !project && history.value?.some(isRestorable) && !(name in cluster.overview.projects);
    const verbs = [...(stopped ? ['start'] : ['stop', kind !== 'job' && 'restart']), canRollBack && 'rollback'];
    return [
      titleBar(name, subtitle, rangeLinks(['c', name], range), timeField(route), actionButtons('component', name, verbs)),
      problems.filter((problem) => !problem.until).map((problem) => problemCard(problem, 'h2')),
      past.length > 0 && h('div.past', h('h2.soft', 'Earlier problems'), h('ul.entries', past.slice(0, 3).map(pastProblem))),
      numbers(route, span, history.value ?? [], problems),
      !at && paths(name),
      requests(route),
      h(
        'div.halves',
        h(
          'div',
          schedules.map((schedule) => runs(schedule, at)),
          releasesUpTo(history, project, at, canRollBack && ['component', name]),
          instances(name, component, schedules),
        ),
        h('div', events(route), log(route)),
      ),
    ];
  },
};

function chosenRange({ name, query }, component) {
  if (Object.hasOwn(RANGES, query.range)) return query.range;
  return fittingRange(historyAge(name), component.kind === 'job' ? '2d' : '6h');
}

/** The nodes keep minutes for two days, and hours after that. */
function spanAround(at) {
  const [length, step] = now() - at < 2 * DAY - HOUR ? [90 * MINUTE, MINUTE] : [2 * DAY, HOUR];
  const to = Math.min(now(), at + length / 2);
  return { from: to - length, to, step };
}

function currentRelease(project, history) {
  const current = history.value?.find((release) => release.current);
  if (!project) return current && `release ${current.number}`;
  return [current && `release ${current.number} of `, 'project ', projectLink(project)];
}

function numbers({ name, at }, span, releases, problems) {
  const query = { component: name, since: span.from, until: span.to, step: span.step };
  const refreshMs = Math.min(span.step / 6, MINUTE);
  const key = `history ${name} ${at} ${span.to - span.from}`;
  const { value: history, error } = json(key, refreshMs, 'history', query);
  const rates = cluster.overview.rates[name] ?? { requests: 0, errors: 0 };
  const count = Object.values(cluster.overview.instances).filter((instance) => instance.component === name).length;
  const { marks, lines } = releaseMarks(releases, span, ['c', name]);
  const shade = ({ since, until = span.to }) => {
    const width = place(span, span.from + Math.min(until, span.to) - Math.max(since, span.from));
    return until > span.from && since < span.to && h('i.shade', { style: { left: place(span, since), width } });
  };
  const { requests, errors, p50_ms, p95_ms } = rates;
  return [
    timeline({
      steps: filledSteps(history, span),
      span,
      at,
      present: { requests, errors, p50_ms, p95_ms, instances: count },
      marks,
      overlays: [problems.map(shade), lines],
      open: (step) => (location.hash = link(['c', name], { at: step.at, until: step.end })),
    }),
    metricsNotes(history, error),
  ];
}

/** The slowest and the most failing paths. Hidden for a component without recent HTTP requests. */
function paths(name) {
  const url = `components/${encodeURIComponent(name)}/paths`;
  const { value, error } = json(url, 5000, url);
  if (error) return h('p.note.bad', `Failed to load path metrics: ${error}`);
  if (!value?.slowest.length) return null;
  const columns = ['Path', '>Requests', '>Errors', '>p50', '>p95'];
  const cells = ({ path, requests, errors, p50_ms, p95_ms }) => [
    h('code.path', path),
    whole(requests),
    h('span', { class: errors > 0 && 'bad' }, whole(errors)),
    duration(p50_ms),
    duration(p95_ms),
  ];
  const list = (title, paths) => {
    const show = (paths) => table(title, columns, paths.slice(0, PATHS_LENGTH).map(cells));
    const content = loaded({ value: paths }, 'No failed requests.', show);
    return h('div', section(`${title}, last ${duration(value.span_ms)}`, null, content));
  };
  return [
    h('div.halves.paths', list('Slowest paths', value.slowest), list('Top failing paths', value.failing)),
    value.missing.length > 0 && h('p.note.bad', `Path metrics are incomplete: no response from ${value.missing.join(', ')}.`),
  ];
}

function releasesUpTo(history, project, at, owner) {
  const value = history.value?.filter((release) => !at || release.at < at + MINUTE).slice(0, LIST_LENGTH / 2);
  const title = project ? `Releases of project ${project}` : 'Releases';
  return releaseList({ ...history, value }, at ? `${title} up to ${when(at)}` : title, owner);
}

function runs(schedule, at) {
  const path = `sources/${encodeURIComponent(schedule.name)}/runs`;
  const key = `${path} ${JSON.stringify(schedule.runs.at(-1))}`;
  const all = json(key, MINUTE, path);
  const value = all.value?.items.filter((run) => !at || Date.parse(run.planned_at) < at + MINUTE).slice(0, LIST_LENGTH);
  const cells = (run) => [
    h('a.more', { href: runLink(schedule.component, run.run) }, when(Date.parse(run.planned_at), exactClock)),
    [runStatus(run.status), run.problem && h('span.soft', ` ${run.problem}`)],
    run.node,
    run.started_at && run.ended_at && duration(Date.parse(run.ended_at) - Date.parse(run.started_at)),
  ];
  const columns = ['Scheduled', 'Status', 'Node', '>Duration'];
  const show = (value) => table(`Runs of ${schedule.name}`, columns, value.map(cells));
  const title = `Runs of ${schedule.name}${schedule.last_ok ? ` (last success ${when(schedule.last_ok)})` : ''}`;
  return section(title, '#/schedules', loaded({ ...all, value }, 'No runs found.', show));
}

function instances(name, component, schedules) {
  const own = named(cluster.overview.instances).filter((instance) => instance.component === name);
  const cells = (instance) => [
    [h('b', instance.node), h('code.soft', ` ${instance.name}`)],
    instance.state,
    instance.revision === component.revision ? 'latest' : 'old',
    instance.memory ? bytes(instance.memory) : '',
    percent(instance.busy),
    duration(now() - instance.started),
  ];
  const columns = ['Node', 'State', 'Release', '>Memory', '>Utilization', '>Age'];
  const tone = { class: component.unavailable ? 'bad' : 'soft' };
  const none = h('p.note', tone, `No instances (${whyNoInstance(component, schedules)}).`);
  return section('Current instances', null, own.length ? table('Instances', columns, own.map(cells)) : none);
}

function events({ name, at }) {
  const show = (value) => h('ul.entries', value.slice(0, LIST_LENGTH).map((event) => eventItem(event)));
  const list = loaded(eventsUpTo({ name, at }, LIST_LENGTH), 'No events found.', show);
  return section(at ? `Events up to ${when(at)}` : 'Recent events', link(['events', name], { at }), list);
}

const log = ({ name, at }) => briefLog(at ? `Logs up to ${when(at)}` : 'Logs', name, { until: at && at + MINUTE });

/** Those of the step that was picked in the chart, or the latest. */
function requests({ name, at, query }) {
  if (!['service', 'function'].includes(cluster.overview.components[name].kind)) return null;
  const until = at && (Date.parse(query.until) || at + MINUTE);
  const title = `Slow and failed requests${at ? ` from ${when(at)} to ${when(until)}` : ''}`;
  return h('div.requests', briefLog(title, name, { stream: 'requests', since: at, until }));
}
