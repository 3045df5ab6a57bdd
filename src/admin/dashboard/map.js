// The map: components are rows, nodes are columns, instances stand where they run, and requests flow to them.
//
// Rows are grouped by project. They keep their place, so that one hits the row that one aims at. Only a problem or a
// failed release moves a row or a project to the top. With many projects, each is one row.

import { cluster, named, redraw } from './cluster.js';
import { h, lazy } from './dom.js';
import { command, componentLink, icon, meter, projectLink, releaseLink, siteLink } from './parts.js';
import { failureOutcome, isTroubled } from './project.js';
import { ago, bytes, counted, duration, errorShare, isFailing, percent, rate, shell, sum, when, whole } from './words.js';

/** With more nodes a column has no room for words. */
const LABELLED_NODES = 8;
/** With more components than fit on a screen, the busy ones come first. */
const ALPHABETICAL_COMPONENTS = 30;
/** With more projects, their components would not fit on a screen. */
const EXPANDED_PROJECTS = 5;
/** More rows than these would take longer than 100 ms to draw on a slow machine. */
const PAGE_ROWS = 50;

const MEASURES = {
  Component: () => 0,
  'Req/s': (rates) => rates?.requests ?? 0,
  Errors: errorShare,
  p95: (rates) => rates?.p95_ms ?? 0,
};

let filter = '';
let order = null;
let page = 0;

/** Sorts once, by the numbers of this moment. */
function sortBy(column) {
  const { components, rates } = cluster.overview;
  const values = new Map(Object.keys(components).map((name) => [name, MEASURES[column](rates[name])]));
  order = { column, values };
  page = 0;
}

function setFilter(text) {
  filter = text;
  page = 0;
  redraw();
}

export function map() {
  const nodes = named(cluster.overview.nodes);
  const all = components();
  if (!order) sortBy(all.length > ALPHABETICAL_COMPONENTS ? 'Req/s' : 'Component');
  const value = (component) => order.values.get(component.name) ?? 0;
  const found = all.filter(matches).sort((a, b) => Number(b.isIll) - Number(a.isIll) || value(b) - value(a));
  const projectCount = Object.keys(cluster.overview.projects).length;
  const isCollapsed = projectCount > EXPANDED_PROJECTS;
  const pages = paginate(groupedRows(all, found, value, isCollapsed));
  page = Math.min(page, pages.length - 1);
  const places = new Map(nodes.map((node, lane) => [node.name, { ...node, lane }]));
  const part = found.length < all.length && `${whole(found.length)} of `;
  const projects = isCollapsed && !part && `${counted(projectCount, 'project')} with `;
  const describe = (item) =>
    item.members
      ? lazy('div', `project ${item.name}`, projectFacts(item, places), row)
      : lazy('div', item.name, rowFacts(item, places), row);
  const find = { id: 'find', type: 'search', placeholder: 'Search', 'aria-label': 'Search projects and components', value: filter };
  const lanes = nodes.map((node) => h('i', { class: node.state !== 'alive' && 'down' }));
  return h(
    'section.map',
    { class: [nodes.length > LABELLED_NODES && 'crowded', isCollapsed && 'collapsed'], style: { '--lanes': nodes.length } },
    h(
      'div.bar',
      h('h2', part, projects, `${counted(all.length, 'component')} on ${counted(nodes.length, 'node')}`),
      pager(pages.length),
      h('input', { ...find, oninput: (event) => setFilter(event.target.value) }),
    ),
    h(
      'div',
      { role: 'table', 'aria-label': 'Components and their instances' },
      head(nodes, isCollapsed),
      h(
        'div.rows',
        { role: 'rowgroup' },
        h('div.ground', { 'aria-hidden': true }, h('div.lanes', lanes)),
        pages[page].map((item) => item.heading ?? describe(item)),
      ),
    ),
    pager(pages.length),
    legend(),
  );
}

function components() {
  const { components, instances } = cluster.overview;
  const idsOf = Map.groupBy(Object.keys(instances), (id) => instances[id].component);
  const ill = new Set(cluster.problems.map((problem) => problem.component));
  const isIll = (name) => ill.has(name) || Boolean(components[name].unavailable);
  return named(components).map(({ name, project }) => ({ name, project, isIll: isIll(name), ids: idsOf.get(name) ?? [] }));
}

/** Each project, as one row or as a heading with its components, and then the other components. `found` is sorted. */
function groupedRows(all, found, value, isCollapsed) {
  const membersOf = Map.groupBy(found, (component) => component.project);
  const allMembersOf = Map.groupBy(all, (component) => component.project);
  const projects = named(cluster.overview.projects)
    .map((project) => ({ ...project, members: membersOf.get(project.name) ?? [] }))
    .filter(({ name, members }) => members.length > 0 || name.includes(searchText()));
  const urgency = (project) => (isProjectIll(project) ? 2 : project.latest.problem || isTroubled(project.status) ? 1 : 0);
  const rowsOf = (project) =>
    isCollapsed
      ? { ...project, members: allMembersOf.get(project.name) ?? [] }
      : [{ heading: projectHeading(project) }, ...project.members];
  const highest = ({ members }) => Math.max(0, ...members.map(value));
  projects.sort((a, b) => urgency(b) - urgency(a) || highest(b) - highest(a));
  const outside = membersOf.get(undefined) ?? [];
  const others = outside.filter((component) => !component.isIll);
  const divider = h('div.heading', { role: 'row' }, h('span.soft', { role: 'cell' }, 'Outside a project'));
  return [
    ...outside.filter((component) => component.isIll),
    ...projects.flatMap(rowsOf),
    ...(projects.length > 0 && others.length > 0 ? [{ heading: divider }] : []),
    ...others,
  ];
}

const isProjectIll = ({ members, status, latest }) =>
  members.some((member) => member.isIll) || status === 'down' || latest.halted;

const heldImages = (updates) => Object.keys(updates?.held ?? {}).join(', ');

/** The release that a project runs, what became of a later one, and the command that tells more. */
function projectHeading({ name, current, latest, failover, updates }) {
  const { number, began, in_progress, problem, failed } = latest;
  const news = problem
    ? h('a.name.bad', { href: releaseLink(name, number, failed) }, icon('bad'), ` Release ${number} (${ago(began)}) failed and ${failureOutcome(latest)}`)
    : in_progress && h('b.news', `Release ${number} is in progress (started ${ago(began)})`);
  const next = failed
    ? shell('maelctl', 'logs', failed, '--release', `${name}/${number}`)
    : shell('maelctl', 'project', 'show', name, in_progress && '--wait');
  const reason = problem && [failed, problem].filter(Boolean).join(': ');
  return h(
    'div.heading',
    { key: name, role: 'row', 'data-project': name, 'data-release': current?.number },
    h(
      'div',
      { role: 'cell' },
      h('h3', projectLink(name)),
      current && h('span.soft', `release ${current.number}, ${ago(current.began)}`),
      news,
      failover && h(failover.ready ? 'span.soft' : 'b.news', `Failover: ${failover.text}`),
      heldImages(updates) && h('b.news', `Newer image held back: ${heldImages(updates)}`),
      command(next),
      reason && h('p.soft', { title: reason }, reason),
    ),
  );
}

const searchText = () => filter.trim().toLowerCase();

function matches({ name, project, ids }) {
  const { components, instances } = cluster.overview;
  const text = searchText();
  const labels = [name, project, components[name].source?.[1]];
  return labels.some((label) => label?.includes(text)) || ids.some((id) => instances[id].node === text);
}

/** No page ends with a heading, and one that continues a project repeats its heading. */
function paginate(rows) {
  const pages = [[]];
  let heading = null;
  for (const row of rows) {
    if (pages.at(-1).length >= PAGE_ROWS - Number(Boolean(row.heading))) pages.push(heading && !row.heading ? [heading] : []);
    if (row.heading) heading = row;
    pages.at(-1).push(row);
  }
  return pages;
}

function pager(pages) {
  const button = (step, label, sign) => {
    const onclick = () => {
      page = (page + step + pages) % pages;
      redraw();
    };
    return h('button', { 'aria-label': label, onclick }, sign);
  };
  return pages > 1 && h('div.pager', button(-1, 'Previous page', '‹'), `page ${page + 1} of ${pages}`, button(1, 'Next page', '›'));
}

function head(nodes, isCollapsed) {
  const sorter = (column, selector, label = column) => {
    const onclick = () => {
      sortBy(column);
      redraw();
    };
    const button = h('button.plain', { onclick, 'aria-pressed': order.column === column, title: 'Sort' }, label);
    return h(selector, { role: 'columnheader' }, button);
  };
  return h(
    'div.head',
    { role: 'row' },
    sorter('Component', 'span.who', isCollapsed ? 'Project' : 'Component'),
    h('span.source', { role: 'columnheader' }, 'Event source'),
    h('div.lanes', { role: 'columnheader' }, nodes.map(nodeHead)),
    sorter('Req/s', 'span.number'),
    sorter('Errors', 'span.number'),
    sorter('p95', 'span.number'),
  );
}

function nodeHead({ name, state, mode, memory }) {
  const condition = state !== 'alive' ? state : mode !== 'active' && mode;
  const onclick = () => setFilter(filter === name ? '' : name);
  return h(
    'button.plain.node',
    {
      key: name,
      class: state !== 'alive' && 'bad',
      'data-node': name,
      'data-state': state,
      title: `Show components on ${name}`,
      onclick,
    },
    h('b', name),
    meter(memory ? memory.used / memory.total : 0),
    h('small', condition || (memory ? `${percent(memory.used / memory.total)} of ${bytes(memory.total)}` : 'no response')),
  );
}

/** All that the row of a component shows, rounded as it is shown: the row is drawn only if this changes. */
function rowFacts({ name, project, isIll, ids }, places) {
  const { components, rates, schedules } = cluster.overview;
  const component = components[name];
  const { rolling, source, urls, unavailable } = component;
  const groups = groupsByNode(ids, places);
  const ownSchedules = Object.values(schedules).filter((schedule) => schedule.component === name);
  const waiting = rates[name]?.waiting;
  return {
    name,
    project,
    isIll,
    unavailable,
    news: rolling ? `${rolling[0]}/${rolling[1]} updated` : waiting > 0 && `${whole(waiting)} queued`,
    url: urls?.[0],
    source: source ? (source[0] === 'sqs' ? `queue ${source[1]}` : source[1]) : '',
    rest: groups.length === 0 && whyNoInstance(component, ownSchedules),
    groups,
    ...trafficFacts(rates[name]),
  };
}

/** The same for a project: the instances and requests of all its components, and the slowest one's latency. */
function projectFacts(project, places) {
  const { name, status, latest, failover, updates, members } = project;
  const { components, rates } = cluster.overview;
  const groups = groupsByNode(members.flatMap((member) => member.ids), places);
  const all = members.flatMap((member) => rates[member.name] ?? []);
  const p95_ms = Math.max(0, ...all.map((it) => it.p95_ms));
  const release = latest.problem ? 'failed' : latest.in_progress && 'in progress';
  const notes = [
    isTroubled(status) && status,
    release && `release ${latest.number} ${release}`,
    failover?.ready === false && 'failover not ready',
    heldImages(updates) && 'newer image held back',
  ];
  return {
    name,
    isProject: true,
    isIll: isProjectIll(project),
    unavailable: status === 'down',
    note: notes.filter(Boolean).join(', '),
    isNoteBad: isTroubled(status) || Boolean(latest.problem),
    url: members.flatMap((member) => components[member.name].urls ?? [])[0],
    rest: groups.length === 0 && (status === 'running' ? 'scaled to zero' : status),
    groups,
    ...trafficFacts({ requests: sum(all, 'requests'), errors: sum(all, 'errors'), p95_ms }),
  };
}

function trafficFacts(rates) {
  const { requests = 0, p95_ms } = rates ?? {};
  const errors = errorShare(rates);
  return {
    gaps: [requests, requests * errors].map(dotGap),
    isFailing: isFailing(rates),
    numbers: requests ? [rate(requests), percent(errors), p95_ms ? duration(p95_ms) : ''] : ['', '', ''],
  };
}

/** The pixels between two dots: 160 for a few requests a second, and half of it for five times as many. */
const dotGap = (perSecond) => perSecond && Math.max(10, 160 / 2 ** Math.round(Math.log(1 + perSecond) / Math.log(5)));

export function whyNoInstance(component, schedules = []) {
  const next = Math.min(...schedules.map((schedule) => schedule.next ?? Infinity));
  if (component.completed) return 'completed';
  if (component.unavailable) return 'unavailable';
  if (['failed', 'stopped', 'asleep'].includes(component.phase)) return component.phase;
  if (component.kind === 'worker') return 'not running';
  if (next < Infinity) return `next run ${when(next)}`;
  if (schedules.length > 0) return 'schedule paused';
  return component.kind === 'job' ? 'runs on demand' : 'scaled to zero';
}

function groupsByNode(ids, places) {
  const { components, instances: all } = cluster.overview;
  const instances = ids.map((id) => ({ id, ...all[id] })).filter((instance) => places.has(instance.node));
  const isLeaving = ({ state, mode }) => state !== 'alive' || mode === 'draining';
  const origin = instances.map((instance) => places.get(instance.node)).find(isLeaving);
  instances.sort((a, b) => a.started - b.started);
  return [...Map.groupBy(instances, (instance) => instance.node)].map(([node, here]) => {
    const { lane, state } = places.get(node);
    const pill = (instance) => ({
      id: instance.id,
      state: state === 'down' ? 'lost' : instance.state,
      isOld: instance.revision !== components[instance.component].revision,
      busy: Math.ceil(instance.busy * 5) / 5,
      // 22 pixels for 4 MiB, and 4 more for each doubling.
      width: 14 + 4 * Math.round(Math.log2(Math.max(4, (instance.memory ?? 0) / 2 ** 20))),
    });
    // A new instance slides in from the node that it relieves.
    return { node, lane, moved: origin ? origin.lane - lane : 0, pills: here.map(pill) };
  });
}

function row(facts) {
  const { name, isProject, isIll, unavailable, note, news, url, source, groups, numbers } = facts;
  const cell = { role: 'cell' };
  const isAwake = groups.some((group) => group.pills.some((pill) => pill.state !== 'frozen'));
  const inWords = groups
    .map(({ node, pills }) => `${pills.map((pill) => pill.state).join(', ')} on ${node}`)
    .join('; ');
  const nameLink = isProject ? projectLink(name) : componentLink(name, facts.project);
  return h(
    'div.row',
    {
      role: 'row',
      class: [isIll && 'ill', unavailable && 'unavailable', !isAwake && 'resting'],
      title: inWords,
      [isProject ? 'data-project' : 'data-component']: name,
    },
    h('span.who', cell, isIll && icon('bad', 'Problem:'), nameLink, note && h('small', { class: facts.isNoteBad && 'bad' }, note)),
    h('span.source', { ...cell, class: news && 'news' }, news || (url ? siteLink(url) : source)),
    h(
      'span.lanes',
      cell,
      facts.rest ? h('span.rest', facts.rest) : [flow(facts), groups.map(group), h('span.unseen', inWords)],
    ),
    h('span.number', cell, numbers[0]),
    h('span.number', { ...cell, class: facts.isFailing ? 'bad' : 'soft' }, numbers[1]),
    h('span.number', cell, numbers[2]),
  );
}

/** A line to the last instance, with dots for requests and red ones for errors. Each row begins elsewhere. */
function flow({ name, groups, gaps }) {
  const phase = [...name].reduce((sum, letter) => (sum + letter.charCodeAt(0) * 0.618) % 1, 0);
  const dots = (gap, index) =>
    gap > 0 && h('i', { class: index && 'failed', style: { '--gap': gap, '--phase': (phase + index * 0.4) % 1 } });
  const style = { '--lane': Math.max(...groups.map((group) => group.lane)) };
  return gaps[0] > 0 && h('span.flow', { style }, gaps.map(dots));
}

function group({ node, lane, moved, pills }) {
  const pill = ({ id, state, isOld, busy, width }) =>
    h('i.pill', { key: id, class: [state, isOld && 'old'], style: { '--busy': busy, '--width': `${width}px` } });
  return h('span.group', { key: node, style: { '--lane': lane, '--moved': moved } }, pills.map(pill));
}

function legend() {
  const sign = (classes, text) => h('li', h('i.pill', { class: classes }), text);
  return h(
    'ul.legend',
    { 'aria-hidden': true },
    sign('ready', 'running (fill: utilization, width: memory)'),
    sign('starting', 'starting'),
    sign('frozen', 'frozen'),
    sign('ready old', 'old release'),
    sign('stopping', 'stopping'),
    h('li', h('i.dot'), 'requests'),
    h('li', h('i.dot.bad'), 'errors'),
  );
}
