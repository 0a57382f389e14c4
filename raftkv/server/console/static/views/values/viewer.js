/** Shows a string: briefly in a table cell, or in full as text, JSON or hex. */

import { showBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { badge, tabs } from "../../lib/ui.js";
import { ESCAPED, hexDump, indentJson, plainText, utf8 } from "./formats.js";
import { bytesOf, isClipped } from "./requests.js";

/** Highlighting takes an element for each escape or token, so longer strings go without. */
const HIGHLIGHT_MAX = 32 * 1024;
const JSON_PART = /("[^"\\]*(?:\\.[^"\\]*)*":?|[^\s"{}[\],]+)/;

/** @param {import("./requests.js").Preview} reply a string or a double */
export function cell(reply) {
  const bytes = bytesOf(reply);
  if (bytes.length === 0) return h("span.muted", "(empty)");
  return h("div.value-cell", h("div", showBytes(bytes), isClipped(reply) && "…"), isClipped(reply) && badge(size(reply.length)));
}

/** Stands for a string that was too long to read along with its page. @param {number} length */
export const unread = (length) => badge(size(length));

/** @param {Uint8Array} bytes */
export function showText(bytes) {
  if (bytes.length <= HIGHLIGHT_MAX) return showBytes(bytes, { limit: HIGHLIGHT_MAX, multiline: true });
  return plainText(bytes) ?? ESCAPED.write(bytes);
}

/** @param {string} json indented */
function showJson(json) {
  if (json.length > HIGHLIGHT_MAX) return json;
  const kind = (token) => (token.endsWith('":') ? "name" : token[0] === '"' ? "string" : "literal");
  return json.split(JSON_PART).map((part, at) => (at % 2 ? h(`span.json-${kind(part)}`, part) : part));
}

/** @param {...import("../../lib/dom.js").Child} controls shown beside the choice of notation */
export function createViewer(...controls) {
  const choice = h("div.spacer");
  const content = h("pre.value-content", { tabindex: 0, role: "region", "aria-label": "Content" });
  let notations = {};
  let chosen = null;
  let shown = null;

  /** @param {import("./requests.js").Preview} reply @param {number} offset of the reply in a longer string */
  function update(reply, offset = 0) {
    const identity = JSON.stringify([reply, offset]);
    if (identity === shown) return; // keeps the selection
    shown = identity;
    const bytes = bytesOf(reply);
    const text = utf8(bytes);
    const json = /^\s*[[{]/.test(text ?? "") ? indentJson(text) : null;
    const offered = Object.keys(notations).length;
    notations = {
      Text: () => (bytes.length ? showText(bytes) : h("span.muted", "(empty)")),
      ...(json !== null && { JSON: () => showJson(json) }),
      Hex: () => hexDump(bytes, offset),
    };
    // A range of a longer text may begin or end inside a character.
    const binary = text === null && (bytes.length < 1024 || /\ufffd/.test(new TextDecoder().decode(bytes).slice(3, -1)));
    const name = chosen in notations ? chosen : json !== null ? "JSON" : binary ? "Hex" : "Text";
    const names = Object.keys(notations);
    if (names.length !== offered || name !== content.dataset.notation) {
      fill(choice, tabs(names.map((id) => [id, id]), name, (id) => draw((chosen = id))));
    }
    draw(name);
  }

  function draw(name) {
    content.dataset.notation = name;
    fill(content, notations[name]());
  }

  return { element: h("div.stack.value-viewer", h("div.row", choice, controls), content), update };
}

/** A viewer of one reply. @param {import("./requests.js").Preview} reply */
export function viewerOf(reply) {
  const length = isClipped(reply) ? `First ${size(bytesOf(reply).length)} of ${size(reply.length)}` : size(bytesOf(reply).length);
  const viewer = createViewer(h("span.muted", length));
  viewer.update(reply);
  return viewer.element;
}
