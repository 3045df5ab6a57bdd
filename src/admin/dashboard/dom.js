// Describes elements with `h`, and changes the document until it matches the description.
//
// Text only ever becomes a text node or the value of an attribute, so a name or a log line cannot become markup.
// Elements that stay are kept, and with them the focus, the selection and running animations.

const SVG_TAGS = new Set(['svg', 'path', 'use']);

class Description {
  selector;
  tag;
  key;
  // From `h`.
  attributes;
  children;
  // From `lazy`.
  facts;
  describe;

  constructor(fields) {
    Object.assign(this, fields);
  }
}

/**
 * Describes an element, as in `h('a.name', { href }, 'shop')`. The attributes may be left out. Among them `key`
 * identifies the element in a list, `style` is an object, and `onclick` and the like are functions. Children are
 * descriptions, texts, numbers and arrays of these; `false`, `null` and `undefined` are left out.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const { key, ...attributes } = children[0]?.constructor === Object ? children.shift() : {};
  attributes.class = [...classes, attributes.class].flat().filter(Boolean).join(' ') || null;
  return new Description({ selector, tag, key, attributes, children });
}

/** Like `describe(facts)`, which must return a `tag`. It is called only when the facts have changed. */
export function lazy(tag, key, facts, describe) {
  return new Description({ selector: tag, tag, key, facts, describe });
}

/** Makes `children` the content of `parent`. */
export function render(parent, children) {
  const wanted = byIdentity(children);
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(node.identity)) kept.set(node.identity, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [identity, child] of wanted) {
    const node = kept.get(identity) ?? create(child);
    node.identity = identity;
    update(node, child);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** A child is known by its selector and key, and by its place among those that have the same. */
function byIdentity(children) {
  const counts = new Map();
  const found = new Map();
  for (const child of [children].flat(Infinity)) {
    if (child === false || child === null || child === undefined || child === '') continue;
    const name = child instanceof Description ? `${child.selector} ${child.key}` : 'text';
    counts.set(name, (counts.get(name) ?? 0) + 1);
    found.set(`${name} ${counts.get(name)}`, child);
  }
  return found;
}

function create(child) {
  if (!(child instanceof Description)) return document.createTextNode('');
  if (SVG_TAGS.has(child.tag)) return document.createElementNS('http://www.w3.org/2000/svg', child.tag);
  return document.createElement(child.tag);
}

function update(node, child) {
  if (!(child instanceof Description)) {
    if (node.data !== String(child)) node.data = child;
  } else if (child.describe) {
    const facts = JSON.stringify(child.facts);
    if (node.facts !== facts) update(node, child.describe(child.facts));
    node.facts = facts;
  } else {
    forEachChange(node.described, child.attributes, (name, value, old) => setAttribute(node, name, value, old));
    node.described = child.attributes;
    render(node, child.children);
  }
}

function forEachChange(before = {}, after = {}, change) {
  for (const name in { ...before, ...after }) {
    if (before[name] !== after[name]) change(name, after[name], before[name]);
  }
}

function setAttribute(element, name, value, old) {
  if (name === 'style') {
    // The content security policy forbids the attribute `style`.
    forEachChange(old, value, (property, text) => element.style.setProperty(property, text ?? ''));
  } else if (name.startsWith('on') || name === 'value') {
    element[name] = value ?? null;
  } else if (value === null || value === undefined) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value);
  }
}
