// The frame of the page: chooses the view by the address, draws it when something has changed, and handles keys.
//
// A view has `title`, `command` and `draw`. Each is a function of the route, and `draw` describes all that is seen.
// The path of a view stands after the `#`, so the node serves one document for all of them.

import { actionDialog } from './actions.js';
import { cluster, dropUnusedResources, now, redraw, start } from './cluster.js';
import { componentView } from './component.js';
import { h, render } from './dom.js';
import { eventsView } from './events.js';
import { nodesView, queuesView, schedulesView, volumesView } from './lists.js';
import { logsView } from './logs.js';
import { nowView } from './now.js';
import { advice, command, icon, link } from './parts.js';
import { projectView } from './project.js';
import { exactClock, parseTime, shell, when } from './words.js';

/** @type {[path: string, label: string, view: any][]} */
const TABS = [
  ['', 'Overview', nowView],
  ['schedules', 'Schedules', schedulesView],
  ['queues', 'Queues', queuesView],
  ['events', 'Events', eventsView],
  ['logs', 'Logs', logsView],
  ['nodes', 'Nodes', nodesView],
  ['volumes', 'Volumes', volumesView],
];

/** The views of one thing, whose name follows. */
const PAGES = new Map([
  ['p', projectView],
  ['c', componentView],
]);

const element = (selector) => document.querySelector(selector);

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** `#/c/shop?at=14:05` has the parts `c` and `shop`, the name `shop`, a query, and the time `at`. */
function currentRoute() {
  const [, path, search] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const parts = path.split('/').map(decoded);
  const query = Object.fromEntries(new URLSearchParams(search));
  const at = parseTime(query.at ?? '') || 0;
  const address = link(parts, { ...query, at });
  // `yesterday` means another day tomorrow.
  if (query.at && address !== location.hash) history.replaceState(null, '', address);
  const tab = TABS.find(([name]) => name === parts[0]) ?? TABS[0];
  const view = (parts[1] && PAGES.get(parts[0])) || tab[2];
  return { parts, name: parts[1], query, at, address, tab, view };
}

let isDrawDue = false;
let lastTitle = 'Overview';

function changed() {
  showStateInTab();
  if (isDrawDue) return;
  isDrawDue = true;
  requestAnimationFrame(draw);
}

function draw() {
  isDrawDue = false;
  const route = cluster.overview && currentRoute();
  render(element('header'), header(route));
  render(element('main'), [
    cluster.isSilent && silenceNotice(),
    route && h('div.view', { key: route.parts.join('/'), class: cluster.isSilent && 'stale' }, route.view.draw(route)),
  ]);
  render(element('footer'), route && footer(route));
  render(element('dialog.action'), actionDialog());
  lastTitle = route?.view.title(route) ?? lastTitle;
  showStateInTab();
  dropUnusedResources();
}

/** The title and the icon of the tab tell of problems, also while it is hidden. */
function showStateInTab() {
  const count = cluster.isSilent || cluster.overview?.health.verdict === 'unknown' ? '?' : cluster.problems.length;
  const title = `${count ? `(${count}) ` : ''}${lastTitle} – ${cluster.session.target} – Maelstrom`;
  if (document.title === title) return;
  document.title = title;
  const shape = count ? '<path d="M8 1l7 14H1z" fill="#e0512c"/>' : '<circle cx="8" cy="8" r="7" fill="#1d9c88"/>';
  const image = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16">${shape}</svg>`;
  element('[rel=icon]').href = `data:image/svg+xml,${encodeURIComponent(image)}`;
}

function header(route) {
  const { overview, isSilent, problems, session } = cluster;
  const tabs = TABS.map((tab) =>
    h('a', { href: `#/${tab[0]}`, 'aria-current': tab === route?.tab ? 'page' : null }, tab[1]),
  );
  const state = isSilent
    ? (cluster.refusal ?? 'The node is not responding')
    : problems.slice(0, 3).map((problem) => problem.title).join('. ') || overview?.health.summary;
  return [
    h('button.skip', { onclick: () => element('main').focus() }, 'Skip to content'),
    h('a.brand', { href: '#/', 'aria-label': 'Maelstrom' }, icon('logo'), h('span', 'Maelstrom')),
    h('b.context', { title: `${session.flag} ${session.target}` }, session.target),
    h('nav', { 'aria-label': 'Views' }, tabs),
    h('span.unseen', { role: 'status' }, overview && state),
    !isSilent && problems.length > 0 && h('a.count', { href: '#/' }, icon('bad', 'Problems:'), problems.length),
    h(
      'span.live',
      { class: isSilent && 'bad' },
      isSilent ? 'Disconnected' : overview ? `Connected to ${overview.node}` : 'Connecting',
    ),
    h('button.plain', { 'aria-label': 'Toggle dark mode', onclick: switchTheme }, icon('theme')),
  ];
}

function footer(route) {
  return [
    h('span.label', 'CLI equivalent'),
    command(route.view.command(route)),
    h('span.send', 'Share this view', command(shell('maelctl', 'ui', route.address.slice(1)))),
    h('button.plain', { 'aria-label': 'Keyboard shortcuts', onclick: () => element('.shortcuts').showModal() }, '?'),
  ];
}

function silenceNotice() {
  const { overview, refusal } = cluster;
  const notice = (cause, text, commands) =>
    h('div.problem.unknown', h('div', h('h1', icon('unknown'), `Health unknown: ${cause}`), h('p', text)), advice(commands));
  if (refusal) return notice('access denied', refusal, [['maelctl ui', 'restart the dashboard with a valid token']]);
  return notice(
    overview ? `no response from ${overview.node} since ${when(now(), exactClock)}` : 'the node is not responding',
    'Showing the last known state while reconnecting. Other nodes may still be healthy.',
    [
      ['maelctl ui', 'restart the dashboard if it has exited'],
      ['maelctl --node URL ui', 'connect to another node'],
    ],
  );
}

const { dataset } = document.documentElement;
if (localStorage.theme) dataset.theme = localStorage.theme;

function switchTheme() {
  const isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  localStorage.theme = dataset.theme = isDark ? 'light' : 'dark';
}

function focusRow(step) {
  const links = [...document.querySelectorAll('.row .name, .heading .name, .services .name')];
  const next = links[Math.max(0, links.indexOf(document.activeElement) + step)];
  /** @type {HTMLElement} */ (next)?.focus();
}

const KEYS = {
  '/': () => element('#find')?.focus(),
  t: () => element('#time')?.focus(),
  j: () => focusRow(1),
  k: () => focusRow(-1),
  c: () => element('footer .command button')?.click(),
  '?': () => element('.shortcuts').showModal(),
  ...Object.fromEntries(TABS.map(([name], index) => [index + 1, () => (location.hash = `#/${name}`)])),
};

document.addEventListener('keydown', (event) => {
  if (/** @type {Element} */ (event.target).matches('input')) {
    if (event.key === 'Escape') element('main').focus({ preventScroll: true });
  } else if (KEYS[event.key] && !(event.ctrlKey || event.metaKey || event.altKey || element('dialog[open]'))) {
    event.preventDefault();
    KEYS[event.key]();
  }
});

addEventListener('hashchange', ({ oldURL, newURL }) => {
  if (oldURL.split('?')[0] !== newURL.split('?')[0]) {
    element('main').focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  redraw();
});

start(changed);
