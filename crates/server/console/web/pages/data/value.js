// A value as text, JSON or a hex dump.

import { toEscaped, toHex, toText } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { param } from "../../lib/route.js";
import { keep } from "../../lib/store.js";
import { button, muted, tabs } from "../../ui/widgets.js";

/** @import { View } from "../../lib/dom.js" */

/** A longer text or dump is shown only on request. */
const SHOWN_BYTES = 64 * 1024;
const COLOURED_TOKENS = 5000;
/** Bounds the output for deeply nested input. */
const INDENT_MAX = 20;

/** @param {string} text */
function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Indents the tokens as they are, because parsing would round numbers. @param {string} text */
function prettyJson(text) {
  const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[\w.+-]+|\S/g) ?? [];
  const coloured = tokens.length <= COLOURED_TOKENS;
  let depth = 0;
  const line = (/** @type {number} */ level) => `\n${"  ".repeat(Math.min(level, INDENT_MAX))}`;
  const parts = tokens.map((token, index) => {
    if (token === "{" || token === "[") return token + line(++depth);
    if (token === "}" || token === "]") return line(--depth) + token;
    if (token === ",") return token + line(depth);
    if (token === ":") return ": ";
    const tone = tokens[index + 1] === ":" ? "info" : token[0] === '"' ? "teal" : "warn";
    return coloured ? h("span", { class: tone }, token) : token;
  });
  return coloured ? parts : parts.join("");
}

/** @param {Bytes} bytes */
const hexDump = (bytes) => bytes.replace(/.{1,16}/gs, (row, /** @type {number} */ offset) =>
  `${offset.toString(16).padStart(6, "0")} ${toHex(row, " ").padEnd(48)}  ` +
  `${row.replace(/[^ -~]/g, ".")}\n`);

/** @param {Bytes} bytes @param {string} wanted @param {number} limit */
function render(bytes, wanted, limit) {
  const text = toText(bytes);
  const readable = text !== undefined && !/[^\P{Cc}\t\r\n]/u.test(text);
  const json = readable && isJson(text);
  const labels = { text: "Text", ...json && { json: "JSON" }, hex: "Hex" };
  const fitting = json && /^\s*[[{]/.test(text) ? "json" : readable ? "text" : "hex";
  const format = Object.hasOwn(labels, wanted) ? wanted : fitting;
  /** @type {View} */
  let body;
  if (json && format === "json") body = prettyJson(text);
  else if (format === "hex") body = hexDump(bytes.slice(0, limit));
  else body = readable ? text.slice(0, limit) : toEscaped(bytes.slice(0, limit), "\n\t");
  return { labels, format, body, length: bytes.length };
}

/** @param {string} id Identifies the key. @param {StoredKey} stored */
export function valueView(id, stored) {
  const state = keep(`limit ${id}`, () => ({ limit: SHOWN_BYTES }));
  const { labels, format, body, length } =
    keep(`value ${id} ${stored.revision} ${param("format")} ${state.limit}`,
      () => render(atob(stored.value), param("format"), state.limit));
  return h("div.stack.padded", {},
    h("div.row.apart", {}, tabs("format", labels, format), muted(size(length))),
    length ? h("pre.value", { class: format, tabindex: 0 }, body) : muted("The value is empty."),
    format !== "json" && length > state.limit &&
      button(`Show all ${size(length)}`, () => { state.limit = Infinity; }));
}

/** The start of a value. @param {Bytes} bytes */
export const preview = (bytes, most = 200) =>
  toEscaped(bytes.slice(0, most), "\n\t") + (bytes.length > most ? "…" : "");
