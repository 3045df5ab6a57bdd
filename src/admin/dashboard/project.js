// One project: where it is, what it does, its services, numbers over time, releases, recovery points and logs.

import { actionButton, actionButtons } from './actions.js';
import { cluster, fetchJson, json, named, now, resource } from './cluster.js';
import { h } from './dom.js';
import { briefLog } from './logs.js';
import {
  command,
  componentLink,
  emptyView,
  icon,
  link,
  loaded,
  lastOutput,
  problemCard,
  releaseLink,
  section,
  siteLink,
  table,
  titleBar,
} from './parts.js';
import { filledSteps, fittingRange, metricsNotes, place, rangeLinks, RANGES, spanOf, timeline } from './timeline.js';
import { ago, bytes, duration, errorShare, isFailing, MINUTE, percent, rate, shell, sum, when } from './words.js';

/** `maelctl volume show` lists the older ones. */
const RECOVERY_POINTS = 10;

const RELEASE_STATES = { rolling: 'in progress', 'going-back': 'rolling back', done: 'done', failed: 'failed' };

export const projectView = {
  title: ({ name }) => name,
  command: ({ name }) => shell('maelctl', 'project', 'show', name),
  draw({ name, query }) {
    const project = cluster.overview.projects[name];
    if (!project) {
      return [titleBar(name), emptyView('Project not found', 'It may have been removed.', 'maelctl project ls')];
    }
    const { status, latest, current } = project;
    const members = membersOf(name);
    const path = `projects/${encodeURIComponent(name)}`;
    const details = json(path, 2000, path);
    const history = loadReleases(name);
    const range = chosenRange(query, history.value);
    const problems = cluster.problems.filter((problem) => members.some((member) => member.name === problem.component));
    const verbs = members.length === 0 ? [] : [
      (status === 'asleep' || members.some((member) => member.stopped)) && 'start',
      status !== 'stopped' && 'stop',
      status !== 'stopped' && 'restart',
      (latest.in_progress || history.value?.some(isRestorable)) && 'rollback',
    ];
    const subtitle = current ? `project · release ${current.number}` : 'project';
    return [
      titleBar(name, subtitle, rangeLinks(['p', name], range), actionButtons('project', name, verbs)),
      problems.map((problem) => problemCard(problem, 'h2')),
      latest.problem && failure(name, latest, details.value),
      facts(project, members, details),
      services(members, latest, details.value),
      members.length > 0 && numbers(name, members, spanOf(range), history.value ?? []),
      h(
        'div.halves',
        h('div', releaseList(history, 'Releases', ['project', name]), recoveryPoints(details.value)),
        h('div', logSources(name).length > 0 && briefLog('Logs', name)),
      ),
    ];
  },
};

function chosenRange(query, releases) {
  if (Object.hasOwn(RANGES, query.range)) return query.range;
  const first = releases?.find((release) => release.number === 1);
  return fittingRange(first ? now() - first.at : Infinity, '6h');
}

const membersOf = (name) => named(cluster.overview.components).filter((component) => component.project === name);

/** The components whose logs belong to a project. A rollback may have removed the one that failed. */
export function logSources(name) {
  const names = [...membersOf(name).map((member) => member.name), cluster.overview.projects[name].latest.failed];
  return [...new Set(names.filter(Boolean))];
}

/** What became of a release that failed. */
export const failureOutcome = ({ halted, in_progress }) =>
  halted ? 'was left in place' : in_progress ? 'is being rolled back' : 'was rolled back';

function failure(name, latest, details) {
  const { number, began, failed } = latest;
  const restore = (text) => h('p', 'To restore the data too, which discards later writes: ', command(text));
  return h(
    'div.failure',
    h('h2.bad', icon('bad'), ` Release ${number} (${ago(began)}) failed and ${failureOutcome(latest)}`),
    h('p', failed && [h('a.more', { href: releaseLink(name, number, failed) }, failed), ': '], withOutput(latest)),
    details?.restore_commands?.map(restore),
  );
}

function facts({ status, failover, updates }, members, { value: details = {}, error }) {
  const { last_used_by, last_used_at, sleeps_at, expires_at, waiting } = /** @type {any} */ (details);
  const urls = members.flatMap((member) => member.urls ?? []);
  const awakeMs = Date.parse(sleeps_at) - now();
  const sleeps = status !== 'asleep' && awakeMs > 0 && `, sleeps in ${duration(awakeMs)} without use`;
  const all = {
    Links: urls.length > 0 && urls.map((url) => h('p', siteLink(url))),
    State: [h('b', { class: isTroubled(status) && 'bad', 'data-status': status }, status), sleeps],
    'Last use': last_used_at && `${last_used_by}, ${ago(Date.parse(last_used_at))}`,
    Waiting: waiting?.map((reason) => h('p', reason)),
    Failover: failover?.text ?? 'off',
    Updates: updates
      ? [updates.schedule, ...Object.entries(updates.held).map((held) => held.join(': ')), updates.error]
          .filter(Boolean)
          .join('; ')
      : 'off',
    Expires: expires_at && when(Date.parse(expires_at)),
  };
  const items = Object.entries(all).filter(([, value]) => value);
  return [
    h('dl.facts', items.map(([key, value]) => [h('dt', { key }, key), h('dd', { key }, value)])),
    error && h('p.note.bad', `Failed to load details: ${error}`),
  ];
}

export const isTroubled = (status) => status === 'down' || status === 'degraded';

/** A problem with the last output of its program. */
const withOutput = ({ problem, output }) => [problem, output && [' ', lastOutput(output)]];

const describe = (status) => status && [status.summary, status.problem && [': ', withOutput(status)]];

function services(members, latest, details) {
  const { instances, rates } = cluster.overview;
  const cells = ({ name, project, image, completed, unavailable, source }) => {
    const own = Object.values(instances).filter((instance) => instance.component === name);
    const memory = sum(own, 'memory');
    // A release in progress may run a job again.
    const state = completed && !latest.in_progress ? 'completed' : describe(details?.components[name]);
    return [
      componentLink(name, project),
      h('p.reason', { class: unavailable && 'bad', 'data-service': name }, state),
      image ? h('code.path', image) : h('span.soft', 'host process'),
      source && h('span.soft', source[1]),
      [...new Set(own.map((instance) => instance.node))].sort().join(', '),
      memory > 0 && bytes(memory),
      rates[name] && rate(rates[name].requests),
      rates[name] && h('span', { class: isFailing(rates[name]) && 'bad' }, percent(errorShare(rates[name]))),
    ];
  };
  const columns = ['Service', 'State', 'Image', 'Event source', 'Nodes', '>Memory', '>Req/s', '>Errors'];
  return members.length > 0 && h('div.services', table('Services', columns, members.map(cells)));
}

/** The requests, errors and memory of all services together. */
function numbers(name, members, span, releases) {
  const names = members.map((member) => member.name);
  const query = { since: span.from, until: span.to, step: span.step };
  const key = `history ${names} ${span.to - span.from}`;
  const { value: history, error } = resource(key, Math.min(span.step / 6, MINUTE), async (signal) =>
    combined(await Promise.all(names.map((component) => fetchJson('history', { ...query, component }, signal)))),
  );

  const { instances, rates } = cluster.overview;
  const own = Object.values(instances).filter((instance) => names.includes(instance.component));
  const present = totals([...names.flatMap((name) => rates[name] ?? []), ...own]);
  const { marks, lines } = releaseMarks(releases, span, ['logs', name]);
  return [
    timeline({
      steps: filledSteps(history, span),
      span,
      at: 0,
      present,
      marks,
      overlays: lines,
      open: ({ at, end }) => (location.hash = link(['logs', name], { stream: 'requests', since: at, until: end })),
      only: ['Requests/s', 'Error rate', 'Memory'],
    }),
    metricsNotes(history, error),
  ];
}

const totals = (items) => ({ requests: sum(items, 'requests'), errors: sum(items, 'errors'), memory: sum(items, 'memory') });

/** Adds up histories of the same span and step. */
function combined(histories) {
  const pointsAt = Map.groupBy(histories.flatMap((history) => history.points), (point) => point.at);
  return {
    step_ms: histories[0].step_ms,
    points: [...pointsAt].map(([at, points]) => ({ at, ...totals(points) })),
    missing: [...new Set(histories.flatMap((history) => history.missing))],
  };
}

/** The `marks` above a timeline, which link to the view at `parts`, and the `lines` through it. */
export function releaseMarks(releases, span, parts) {
  const inSpan = releases.filter((release) => release.at > span.from && release.at <= span.to);
  // Releases that would cover each other share a box.
  const groups = [];
  for (const release of inSpan) {
    const group = groups.at(-1);
    if (group && group.at(-1).at - release.at < (span.to - span.from) / 20) group.unshift(release);
    else groups.push([release]);
  }

  const mark = ({ number, at, state, problem, logs }) =>
    h(
      'a',
      { href: problem ? logs : link(parts, { at }), class: problem && 'bad', title: `${when(at)}: release ${number}, ${RELEASE_STATES[state]}` },
      number,
    );
  return {
    marks: groups.map((group) => h('span', { style: { left: place(span, group.at(-1).at) } }, group.slice(-3).map(mark))),
    lines: inSpan.map((release) => h('i.release', { style: { left: place(span, release.at) } })),
  };
}

/** The releases of a project, or of a component outside any project, newest first. */
export function loadReleases(name) {
  const { projects, components } = cluster.overview;
  const path = `projects/${encodeURIComponent(name)}/releases`;
  const latest = JSON.stringify(projects[name]?.latest ?? components[name].revision);
  return resource(`${path} ${latest}`, 10_000, async (signal) => {
    const { items } = await fetchJson(path, {}, signal);
    return items.map((release) => ({ ...release, at: Date.parse(release.began_at), logs: releaseLink(name, release.number) }));
  });
}

export const isRestorable = ({ state, current }) => state === 'done' && !current;

/** With `owner`, which is a kind and a name, earlier releases can be restored. */
export function releaseList(history, title, owner) {
  const item = (release) => {
    const { number, at, state, current, undo_to, commit, author, problem, changes } = release;
    const origin = [undo_to && `rollback to release ${undo_to}`, commit && `commit ${commit}`, author && `by ${author}`];
    const words = [current && 'current', (!current || problem) && RELEASE_STATES[state]];
    return h(
      'li.entry',
      { key: number, 'data-release': number },
      h('span.soft', when(at)),
      h(
        'div',
        owner && isRestorable(release) && actionButton(...owner, 'rollback', number),
        h('b', `release ${number} `),
        h('span', { class: problem && 'bad' }, words.filter(Boolean).join(', ')),
        h('span.soft', origin.filter(Boolean).map((text) => `, ${text}`)),
        problem && h('p.soft', withOutput(release), ' ', h('a.more', { href: release.logs }, 'View logs')),
        changes.map((change) => h('p', h('code', change))),
      ),
    );
  };
  return section(title, null, loaded(history, 'No releases found.', (value) => h('ul.entries', value.map(item))));
}

function recoveryPoints(details) {
  if (!details?.volumes) return null;
  const points = resource(`snapshots ${details.volumes}`, 10_000, async (signal) => {
    // The caller may not see a volume that belongs to another project.
    /** @type {{ status: string, value?: any, reason?: Error }[]} */
    const lists = await Promise.allSettled(details.volumes.map((volume) => fetchJson('snapshots', { volume }, signal)));
    if (lists.every((list) => list.reason)) throw lists[0].reason;
    const snapshots = lists.flatMap((list) => list.value?.items ?? []);
    snapshots.sort((a, b) => Date.parse(b.taken) - Date.parse(a.taken));
    return [...Map.groupBy(snapshots, (snapshot) => snapshot.id).values()].slice(0, RECOVERY_POINTS);
  });
  const cells = (point) => {
    const [{ id, taken, release, trigger }] = point;
    const volumes = point.map((snapshot) => snapshot.volume).join(', ');
    return [when(Date.parse(taken)), h('code', id), release, trigger, h('span.soft', volumes)];
  };
  const columns = ['Taken', 'ID', 'Release', 'Trigger', 'Volumes'];
  const show = (value) => table('Recovery points', columns, value.map(cells));
  return section('Recovery points', '#/volumes', loaded(points, 'No recovery points yet.', show));
}
