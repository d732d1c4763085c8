// Renders untrusted content. It is always inserted as text, never as markup, and characters that could deceive a
// reader are made visible.

import { h } from "./dom.js";
import { count } from "./format.js";

// Control characters, invisible characters, and characters that change the direction of text.
const HIDDEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u00ad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]+/gu;
const HIDDEN_MAX = 2000;
const ITEMS = 100;
const HEX_WIDTH = 16;

/** Splits text into strings, and elements that highlight invisible characters and matches of `marked`. */
export function visible(text, marked = null) {
  const parts = [];
  let at = 0;
  let hidden = 0;
  for (const found of text.matchAll(HIDDEN)) {
    if ((hidden += 1) > HIDDEN_MAX) break;
    if (found.index > at) parts.push(...mark(text.slice(at, found.index), marked));
    const names = Array.from(found[0].slice(0, 40), nameOf);
    parts.push(h("span", { class: "hidden-character", title: "Invisible character" }, names.join(" ")));
    at = found.index + found[0].length;
  }
  if (at < text.length) parts.push(...mark(text.slice(at), marked));
  return parts;
}

const NAMES = { 0x07: "BEL", 0x08: "BS", 0x0b: "VT", 0x0c: "FF", 0x0d: "CR", 0x1b: "ESC", 0x7f: "DEL" };
const nameOf = (character) => {
  const code = character.codePointAt(0);
  return NAMES[code] ?? `U+${code.toString(16).toUpperCase().padStart(4, "0")}`;
};

function mark(text, marked) {
  if (!marked) return [text];
  const parts = [];
  let at = 0;
  for (const found of text.matchAll(marked)) {
    if (!found[0] || parts.length > HIDDEN_MAX) break;
    parts.push(text.slice(at, found.index), h("mark", {}, found[0]));
    at = found.index + found[0].length;
  }
  return [...parts, text.slice(at)];
}

/**
 * Returns the regular expression for highlighting a search. As on the server, an all-lowercase search ignores case,
 * and a character also matches its JSON escape.
 */
export function markerOf(search) {
  if (!search || search.startsWith("hex:")) return null;
  const text = search.replace(/^text:/, "");
  const ignoresCase = text === text.toLowerCase();
  const literal = (some) => some.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&");
  const unicodeEscape = (some) => some.replace(/[^]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
  const spellings = (character) => {
    const escapes = [JSON.stringify(character).slice(1, -1), unicodeEscape(character), ignoresCase && unicodeEscape(character.toUpperCase())];
    return `(?:${[...new Set([...escapes, character].filter(Boolean))].map(literal).join("|")})`;
  };
  return text ? new RegExp(Array.from(text, spellings).join(""), ignoresCase ? "giu" : "gu") : null;
}

/** Returns the bytes of a { text } or { bytes } object from the server. `bytes` is base64-encoded. */
export const bytesOf = (data) =>
  data.bytes === undefined
    ? new TextEncoder().encode(data.text)
    : Uint8Array.from(atob(data.bytes), (character) => character.charCodeAt(0));

/** Formats bytes as hexadecimal, such as "00ff". */
export const hexOf = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Renders bytes on one line as hexadecimal. If most are printable ASCII, those are shown as text. */
export function readable(bytes) {
  const isText = (byte) => byte > 31 && byte < 127;
  if (bytes.filter(isText).length < bytes.length * 0.7) return hexOf(bytes);
  const parts = [];
  for (let at = 0; at < bytes.length; ) {
    let end = at;
    while (end < bytes.length && isText(bytes[end]) === isText(bytes[at])) end += 1;
    const run = bytes.subarray(at, end);
    parts.push(isText(bytes[at]) ? String.fromCharCode(...run) : h("span", { class: "hidden-character", title: "Non-printable bytes" }, hexOf(run)));
    at = end;
  }
  return parts;
}

/** Formats bytes as a hex dump, with the offset, the bytes and their ASCII characters on each line. */
export function hexLines(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += HEX_WIDTH) {
    const row = bytes.subarray(at, at + HEX_WIDTH);
    const pairs = Array.from(row, (byte) => byte.toString(16).padStart(2, "0"));
    const text = Array.from(row, (byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    const hex = `${pairs.slice(0, 8).join(" ")}  ${pairs.slice(8).join(" ")}`;
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(HEX_WIDTH * 3)}  ${text}`);
  }
  return lines.join("\n");
}

/** Renders a value parsed by json.js as a tree. Each branch is built when it is first expanded. */
export function tree(value, marked) {
  return h("div", { class: "tree" }, node(null, value, marked, 0));
}

function node(name, value, marked, depth) {
  const label = name === null ? null : [h("span", { class: "member" }, visible(String(name), marked)), ": "];
  if (!value.items?.length) return h("div", { class: "leaf" }, label, leaf(value, marked));
  const isOpen = depth < 2 && value.items.length <= ITEMS;
  const size = value.type === "array" ? count(value.items.length) : value.items.length;
  const brackets = value.type === "array" ? `[ ${size} ]` : `{ ${size} }`;
  const children = h("div", { class: "branch" });
  const element = h(
    "details",
    { open: isOpen, ontoggle: () => element.open && !children.hasChildNodes() && fill(children, value, marked, depth, 0) },
    h("summary", {}, label, h("span", { class: "muted" }, brackets)),
    children,
  );
  if (isOpen) fill(children, value, marked, depth, 0);
  return element;
}

function fill(children, value, marked, depth, from) {
  const items = value.items.slice(from, from + ITEMS);
  children.append(...items.map((item, at) =>
    value.type === "array" ? node(from + at, item, marked, depth + 1) : node(item[0], item[1], marked, depth + 1),
  ));
  const left = value.items.length - from - items.length;
  if (!left) return;
  const more = h("button", {
    class: "quiet", type: "button",
    onclick: () => { more.remove(); fill(children, value, marked, depth, from + ITEMS); },
  }, `${count(left)} more`);
  children.append(more);
}

function leaf(value, marked) {
  if (value.type === "object") return "{ }";
  if (value.type === "array") return "[ ]";
  const text = visible(value.text, marked);
  return h("span", { class: value.type }, value.type === "string" ? ['"', text, '"'] : text);
}
