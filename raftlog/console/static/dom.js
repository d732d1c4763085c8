// Creates DOM elements, and updates a page without losing focus, selection or scroll position.

import { escaped } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates an element: h("a", { href: "/topics", onclick: go, class: "wide" }, "text", child, [more]).
 *
 * Strings and numbers become text, never markup, and control characters in them are escaped. Children and
 * attributes that are null, undefined or false are omitted.
 *
 * `key` identifies an element among its siblings, so that `update` can find it when their order changes.
 * `own: true` marks an element that manages its own content, which `update` therefore leaves alone.
 * `startsOpen: true` opens a <details>, which `update` then leaves as the user has set it.
 * The return value of an event handler is ignored, because returning `false` would otherwise swallow a key press.
 */
export function h(tag, attributes = {}, ...children) {
  return build(document.createElement(tag), attributes, children);
}

/** Creates an SVG element. The arguments are the same as for `h`. */
export function svg(tag, attributes = {}, ...children) {
  return build(document.createElementNS(SVG, tag), attributes, children);
}

function build(element, attributes, children) {
  element.handlers = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "key" || name === "own") element[name] = value;
    else if (name.startsWith("on")) element[name] = element.handlers[name] = (event) => void value(event);
    else if (name === "startsOpen") element.open = element.startsOpen = true;
    else if (name === "value" || name === "checked") element[name] = value;
    else if (name === "style") for (const [property, to] of Object.entries(value)) element.style.setProperty(property, to);
    else element.setAttribute(name, value === true ? "" : value);
  }
  append(element, children);
  // The value of a <select> can be set only after its options have been added.
  if (element.localName === "select" && attributes.value !== undefined) element.value = attributes.value;
  return element;
}

function append(element, children) {
  for (const child of children) {
    if (child === null || child === undefined || child === false) continue;
    if (Array.isArray(child)) append(element, child);
    else element.append(child instanceof Node ? child : escaped(String(child), "\n\t"));
  }
}

/** Replaces the children of `element`, reusing the existing nodes where possible. */
export function update(element, ...children) {
  const wanted = document.createElement("div");
  append(wanted, children);
  updateChildren(element, wanted);
}

function updateChildren(element, wanted) {
  const keyed = new Map();
  for (const child of element.childNodes) if (child.key !== undefined) keyed.set(child.key, child);
  let next = element.firstChild;
  for (const fresh of [...wanted.childNodes]) {
    const isSame = (old) => old && old.key === fresh.key && old.nodeName === fresh.nodeName;
    let old = keyed.get(fresh.key);
    if (fresh.key === undefined) {
      for (old = next; old && !isSame(old); ) old = old.nextSibling;
      while (old && next !== old) next = removed(next); // skipped nodes are obsolete, or keyed and reinserted later
    }
    if (!isSame(old)) {
      element.insertBefore(fresh, next);
      continue;
    }
    if (old === next) next = next.nextSibling;
    else element.insertBefore(old, next);
    updateNode(old, fresh);
  }
  while (next) next = removed(next);
}

/** Removes a node, and returns its next sibling. */
function removed(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

function updateNode(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    const isUsers = name === "open"; // an update must not close an open <details> or <dialog>
    if (!fresh.hasAttribute(name) && !isUsers) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value || (name === "open" && old.startsOpen)) continue;
    if (name === "style") old.style.cssText = fresh.style.cssText; // the Content-Security-Policy forbids setting the attribute
    else old.setAttribute(name, value);
  }
  old.startsOpen = fresh.startsOpen;
  const handlers = { ...fresh.handlers };
  for (const name of Object.keys(old.handlers ?? {})) if (!(name in handlers)) old[name] = null;
  Object.assign(old, handlers);
  old.handlers = handlers;
  if (old.own) return;
  updateChildren(old, fresh);
  if (["INPUT", "SELECT", "TEXTAREA"].includes(old.nodeName) && old !== document.activeElement) {
    if (old.value !== fresh.value) old.value = fresh.value;
    if (old.checked !== fresh.checked) old.checked = fresh.checked;
  }
}
