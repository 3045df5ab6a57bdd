// The views that list one kind of thing: schedules, queues, nodes and volumes.

import { cluster, fetchJson, named, now, resource } from './cluster.js';
import { h } from './dom.js';
import { command, componentLink, emptyView, icon, link, loaded, meter, runLink, table, titleBar } from './parts.js';
import { ago, bytes, counted, duration, percent, shell, when, whole } from './words.js';

/** The open problems of these kinds that concern one of the subjects. */
function problemsOf(kinds, ...subjects) {
  return cluster.problems.filter((problem) => kinds.includes(problem.kind) && subjects.includes(problem.subject));
}

const problemLines = (problems) => problems.map((problem) => h('p.bad', icon('bad', 'Problem:'), ` ${problem.title}`));

const links = (components) => components.map((name, index) => [index > 0 && ', ', h('a', { href: link(['c', name]) }, name)]);

const isFailure = (status) => status === 'failed' || status === 'lost';

export function runStatus(status) {
  if (isFailure(status)) return h('span.bad', icon('bad'), ` ${status}`);
  return h('span', icon(status === 'ok' ? 'good' : 'unknown'), ` ${status}`);
}

/** Whether a schedule failed, and when it last worked. */
export function lastRun({ problem, last_ok }) {
  const worked = last_ok ? `last success ${when(last_ok)}` : 'no successful runs';
  return [problem && h('span.bad', 'failed, '), h('span.soft', worked)];
}

export const schedulesView = {
  title: () => 'Schedules',
  command: () => 'maelctl es ls',
  draw() {
    const schedules = named(cluster.overview.schedules).sort((a, b) => Number(!a.problem) - Number(!b.problem));
    const columns = ['Schedule', 'Last run', 'Last success', 'Next run', 'Recent run durations'];
    const example = "maelctl es put nightly --component backup --cron '0 2 * * *'";
    return [
      titleBar('Schedules', `runs are shown in your time zone, ${Intl.DateTimeFormat().resolvedOptions().timeZone}`),
      schedules.length > 0
        ? table('Schedules', columns, schedules.map(scheduleCells))
        : emptyView('No schedules yet', 'Add a cron schedule to run a component periodically.', example),
    ];
  },
};

function scheduleCells(schedule) {
  const { name, component, runs, next, last_ok, problem } = schedule;
  const last = runs.at(-1);
  return [
    [
      componentLink(component),
      name !== component && h('span.soft', ` ${name}`),
      h('p.soft', h('code', schedule.schedule), ` ${schedule.zone}`),
    ],
    [
      last
        ? [runStatus(last.status), ' ', h('a.more', { href: runLink(component, `${name}/${last.id}`) }, when(last.planned))]
        : h('span.soft', 'none yet'),
      problem && h('p.soft.reason', problem),
      problemLines(problemsOf(['missing-run'], name)),
    ],
    last_ok ? [when(last_ok), h('p.soft', `${duration(now() - last_ok)} ago`)] : h('span.soft', 'never'),
    next ? [when(next), h('p.soft', `in ${duration(Math.max(1000, next - now()))}`)] : h('span.soft', 'paused'),
    runBars(schedule),
  ];
}

/** The page of the component has the same runs as text, so screen readers and the tab key skip the bars. */
function runBars({ name, component, runs }) {
  const longest = Math.max(1, ...runs.map((run) => run.took_ms));
  const bar = ({ id, planned, status, took_ms }) =>
    h('a', {
      class: isFailure(status) ? 'failed' : status,
      href: runLink(component, `${name}/${id}`),
      title: `${when(planned)}: ${status}, ${duration(took_ms)}`,
      tabindex: -1,
      style: { height: `${isFailure(status) ? 100 : 25 + Math.round((60 * took_ms) / longest)}%` },
    });
  return h('div.runs', { 'aria-hidden': true }, runs.slice(-40).map(bar));
}

export const queuesView = {
  title: () => 'Queues',
  command: () => 'maelctl es ls',
  draw() {
    const embedded = resource('queues', 2000, async (signal) => (await fetchJson('queues', {}, signal)).items);
    const summary = (queue) => ({ ...queue, waiting: queue.messages + queue.delayed, dead: queue.dlq_messages, oldest_ms: 0 });
    const queues = [...named(cluster.overview.queues), ...(embedded.value ?? []).map(summary)];
    const longest = Math.max(100, ...queues.map((queue) => queue.waiting));
    const columns = ['Queue', 'Component', 'Backlog', '>In flight', '>Oldest in flight', '>Processed', '>Dead letters'];
    const example = 'maelctl es put jobs --component worker --sqs jobs';
    return [
      titleBar('Queues'),
      queues.length > 0 && table('Queues', columns, queues.map((queue) => queueCells(queue, longest))),
      embedded.error && h('p.note.bad', `Failed to load the embedded queues: ${embedded.error}`),
      queues.length === 0 &&
        embedded.value &&
        emptyView('No queues yet', 'Add a queue to deliver its messages to a component as requests.', example),
    ];
  },
};

function queueCells(queue, longest) {
  const { name, waiting, dead } = queue;
  const problems = problemsOf(['queue', 'dead-letter'], name, queue.source);
  return [
    [h('b', name), problemLines(problems), queue.problem && h('p.soft.reason', queue.problem)],
    componentLink(queue.component),
    [meter(waiting / longest, problems.length > 0), h('span', { 'data-waiting': name }, whole(waiting))],
    whole(queue.in_flight),
    queue.in_flight && queue.oldest_ms ? duration(queue.oldest_ms) : '',
    queue.done !== undefined && whole(queue.done),
    whole(dead),
  ];
}

export const nodesView = {
  title: () => 'Nodes',
  command: () => 'maelctl node ls',
  draw() {
    const { nodes, instances } = cluster.overview;
    const instancesOf = Map.groupBy(Object.values(instances), (instance) => instance.node);
    const columns = ['Node', 'State', 'Memory', 'Disk', '>Load', '>RTT', '>Clock skew', 'Version', 'Components'];
    const rows = named(nodes).map((node) => nodeCells(node, instancesOf.get(node.name) ?? []));
    return [titleBar('Nodes'), table('Nodes', columns, rows)];
  },
};

function nodeCells(node, instances) {
  const { name, state, mode, memory, disk, docker_disk, load, cores, rtt_ms, clock_ms } = node;
  const has = (kind) => problemsOf([kind], name).length > 0;
  const usage = ({ used, total }, isBad) => [meter(used / total, isBad), `${percent(used / total)} of ${bytes(total)}`];
  const diskUsage = (disk) => usage(disk, has('disk') && disk.used > 0.9 * disk.total);
  const sign = { alive: 'good', left: 'unknown' }[state] ?? 'bad';
  const components = [...new Set(instances.map((instance) => instance.component))].sort();
  return [
    [h('b', name), name === cluster.overview.node && h('p.soft', 'current node')],
    [
      h('span', { class: sign === 'bad' && 'bad' }, icon(sign), ` ${state}${mode === 'active' ? '' : `, ${mode}`}`),
      h('p.soft', `since ${when(node.since)}`),
      !node.answered && state !== 'left' && h('p.soft', 'metrics unavailable'),
    ],
    memory && usage(memory),
    [
      disk && diskUsage(disk),
      docker_disk && h('p', diskUsage(docker_disk), h('span.soft', ' (Docker)')),
      problemLines(problemsOf(['disk'], name)),
    ],
    load !== undefined && [load.toFixed(2), cores && h('p.soft', counted(cores, 'core'))],
    rtt_ms ? duration(rtt_ms) : '',
    clock_ms
      ? h('span', { class: has('clock') && 'bad' }, `${clock_ms > 0 ? '+' : '−'}${duration(Math.abs(clock_ms))}`)
      : '',
    node.version,
    h('p.reason', links(components.slice(0, 6)), components.length > 6 && h('span.soft', ` and ${components.length - 6} more`)),
  ];
}

export const volumesView = {
  title: () => 'Volumes',
  command: () => 'maelctl volume ls',
  draw() {
    const volumes = resource('volumes', 5000, async (signal) => (await fetchJson('volumes', {}, signal)).items);
    const columns = ['Volume', 'Node', '>Size', 'Last snapshot', 'Snapshot location', 'Backup on another node or off-site'];
    return [
      titleBar('Volumes'),
      loaded(volumes, 'No volumes yet.', (items) => table('Volumes', columns, items.map(volumeCells))),
    ];
  },
};

function volumeCells(volume) {
  const { name, node, node_outage, components, missing, moving, stale, diverged } = volume;
  const { backed_up_at, error, snapshot, policy } = volume.protection ?? {};
  const fault = node_outage ?? (missing && 'volume is missing');
  return [
    [h('b', name), h('p.soft.reason', links(components))],
    [
      node,
      fault && h('p.bad', icon('bad'), ` ${fault}`),
      (moving || stale) && h('p.soft', moving ? 'moving' : diverged ? 'diverged copy' : 'stale copy'),
    ],
    volume.bytes !== undefined && bytes(volume.bytes),
    snapshot ? [ago(Date.parse(snapshot.verified)), h('p.soft', snapshot.id)] : policy && h('span.soft', 'none'),
    snapshot && [
      snapshot.stored_on.join(', '),
      snapshot.unavailable_on.map((at) => h('p.bad', `${at} (down)`)),
      snapshot.damaged_on.map((at) => h('p.bad', `${at} (corrupt)`)),
    ],
    policy && [
      backed_up_at
        ? h('span', icon(error ? 'unknown' : 'good'), ' ', ago(Date.parse(backed_up_at)))
        : h('span', { class: error && 'bad' }, icon(error ? 'bad' : 'unknown'), ' none'),
      error && h('p.soft.reason', error),
      snapshot && fault && h('p', command(shell('maelctl', 'volume', 'restore', name))),
    ],
  ];
}
