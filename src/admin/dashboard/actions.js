// Start, stop, restart and roll back: the buttons, and the dialog that asks and then shows the output.
//
// `maelctl ui` runs the commands. Only a click in the dialog sends one: no address or text can.

import { cluster, named, redraw } from './cluster.js';
import { h } from './dom.js';
import { icon, shortName } from './parts.js';

const LABELS = { start: 'Start', stop: 'Stop', restart: 'Restart', rollback: 'Roll back' };

const EFFECTS = {
  project: {
    start: 'Its services start in dependency order. Its routes, schedules and queues resume.',
    stop: 'Its services stop, and stay stopped until you start them. Its routes answer with 503, and its schedules and queues pause. Volumes are kept.',
    restart: 'Its services restart in dependency order, and may be briefly unavailable. Jobs do not run.',
  },
  component: {
    start: 'It starts, and its routes, schedules and queues resume.',
    stop: 'It stops, and stays stopped until you start it. Its routes answer with 503, and its schedules and queues pause. Volumes are kept.',
    restart: 'It restarts, and may be briefly unavailable.',
  },
};

/** The last line of a command's output, unless its result is unknown. */
const EXIT = /exit code (\d+)\n$/;

/** @type {HTMLDialogElement} */
const dialog = document.querySelector('dialog.action');

// The button that opened the dialog may be gone, as Start is once it has worked.
dialog.addEventListener('close', () => {
  const main = document.querySelector('main');
  if (!main.contains(document.activeElement)) main.focus({ preventScroll: true });
});

/** The action in the dialog. Its `stage` is `planning`, `asking`, `running`, `done`, `failed` or `unknown`. */
let shown = null;

/** `kind` is `project` or `component`. `to` is the release that a rollback restores. */
export function actionButton(kind, name, verb, to) {
  const attributes = { key: verb, onclick: () => ask({ kind, name, verb, to }), disabled: cluster.isSilent ? '' : null };
  return cluster.session.may_act && h('button', attributes, to ? `Roll back to ${to}` : LABELS[verb]);
}

export function actionButtons(kind, name, verbs) {
  return verbs.filter(Boolean).map((verb) => actionButton(kind, name, verb));
}

function path({ kind, name, verb, to }, ...more) {
  const parts = ['actions', kind, name, verb, ...(verb === 'rollback' ? [to ?? 'previous'] : []), ...more];
  return parts.map(encodeURIComponent).join('/');
}

async function request(url, method) {
  const response = await fetch(url, { method });
  if (response.ok) return response;
  const { message, hint } = await response.json();
  throw new Error([message, hint].filter(Boolean).join('\n'), { cause: response.status });
}

function update(action, changes) {
  Object.assign(action, changes);
  // A failure is shown even if the dialog was closed meanwhile, but does not displace another action.
  if (['failed', 'unknown'].includes(action.stage) && action.output !== undefined && !dialog.open) show(action);
  redraw();
}

function show(action) {
  shown = action;
  redraw();
  // The content must exist first, because it gets the focus.
  requestAnimationFrame(() => dialog.showModal());
}

async function ask(action) {
  action.stage = action.verb === 'rollback' ? 'planning' : 'asking';
  show(action);
  if (action.verb !== 'rollback') return;
  try {
    update(action, { stage: 'asking', plan: await (await request(path(action), 'GET')).json() });
  } catch (error) {
    update(action, { stage: 'failed', error: error.message });
  }
}

async function run(action) {
  const { plan, stage } = action;
  // A second click can come before the button is disabled.
  if (stage !== 'asking') return;
  /** @type {HTMLElement} */ (dialog.querySelector('form button')).focus();
  update(action, { stage: 'running', output: '' });
  try {
    const response = await request(plan ? path(action, plan.release ?? plan.base) : path(action), 'POST');
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      update(action, { output: action.output + part.value });
    }
    const code = action.output.match(EXIT)?.[1];
    update(action, { stage: code ? (code === '0' ? 'done' : 'failed') : 'unknown' });
  } catch (error) {
    update(action, { stage: error.cause ? 'failed' : 'unknown', error: error.message });
  }
}

function rollbackEffects({ name, plan }) {
  const { current, status } = cluster.overview.projects[name] ?? {};
  const data = h('p', 'Volume data and the values of secrets stay as they are, and migrations do not run.');
  if (plan.release) {
    const back = current && ` Release ${current.number} will be restored.`;
    return [h('p', 'The latest release is still in progress, and will be cancelled.', back), data];
  }
  const change = ({ action, kind, name, fields, effect }) =>
    h('li', h('b', `${action} ${kind} ${name}`), fields.length > 0 && h('code', ` ${fields.join(', ')}`), h('p.soft', effect));
  return [
    plan.warnings.map((warning) => h('p.bad', icon('bad', 'Warning:'), ` ${warning}`)),
    status === 'stopped' && h('p', h('b', 'The project is stopped, and a rollback starts it.')),
    plan.changes.length > 0 ? h('ul', plan.changes.map(change)) : h('p', 'That release is the same as what runs now.'),
    (plan.notes ?? []).map((note) => h('p.soft', note)),
    data,
  ];
}

function resumed({ kind, name, verb }) {
  const stopped = named(cluster.overview.components).filter((it) => it.project === name && it.stopped && !it.completed);
  const names = stopped.map((it) => shortName(it.name, name)).join(', ');
  return kind === 'project' && verb === 'restart' && names && h('p', h('b', `This also starts what is stopped: ${names}.`));
}

/** The content of the dialog. */
export function actionDialog() {
  if (!shown) return null;
  const action = shown;
  const { kind, name, verb, plan, output, error } = action;
  const stage = action.stage === 'running' && cluster.isSilent ? 'unknown' : action.stage;
  const isAsking = stage === 'asking';
  const { flag, target } = cluster.session;
  const title = `${LABELS[verb]} ${kind} ${name}${plan?.undo_to ? ` to release ${plan.undo_to}` : ''}`;
  const where = flag === '--context' ? ` in context ${target}` : ` on ${target}`;
  const status = {
    planning: 'Planning…',
    running: 'In progress. It continues if you close this dialog.',
    done: [icon('good'), ' Done.'],
    failed: [icon('bad'), output === undefined ? ' Not possible.' : ' Failed.'],
    unknown: [icon('unknown'), ' Result unknown. Check the state before you try again.'],
  };
  const hasButton = output !== undefined || (isAsking && (!plan || plan.release || plan.changes.length > 0));
  // The dialog changes its size, which can move this button under the second half of a double click. `false` ignores it.
  const close = { autofocus: '', onclick: (event) => event.detail < 2 };
  const confirm = { type: 'button', disabled: isAsking ? null : '', onclick: () => run(action) };
  return [
    h('h2', { id: 'action-title' }, title, where, isAsking && '?'),
    isAsking && h('div.effects', plan ? rollbackEffects(action) : [h('p', EFFECTS[kind][verb]), resumed(action)]),
    (output || error) && h('pre', { tabindex: 0 }, output?.replace(EXIT, ''), error),
    h('p', { role: 'status', class: stage === 'failed' && 'bad', 'data-stage': stage }, status[stage]),
    h(
      'form',
      { method: 'dialog' },
      h('button', close, isAsking || stage === 'planning' ? 'Cancel' : 'Close'),
      hasButton && h('button.primary', confirm, LABELS[verb]),
    ),
  ];
}
