/** Renders a reply in the layout of redis-cli. */

import { showBytes, toBytes } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { button } from "../../lib/ui.js";

const PAGE = 200;
const STRING_BYTES = 4096;
const TEXT_BYTES = 256 * 1024;

/** @param {import("../../lib/api.js").Reply} reply @returns {HTMLElement} */
export function renderReply(reply) {
  if (reply === null) return h("span.muted", "(nil)");
  if (typeof reply === "boolean") return h("span.reply-number", `(${reply})`);
  if (typeof reply === "number") return number("integer", reply);
  if (typeof reply === "string" || "base64" in reply) return string(toBytes(reply));
  if (Array.isArray(reply)) return numbered(reply, ")", "array", renderReply);
  if ("set" in reply) return numbered(reply.set, "~", "set", renderReply);
  if ("map" in reply) return numbered(reply.map, "#", "hash", pair);
  if ("error" in reply) return h("span.reply-error", "(error) ", showBytes(reply.error, { limit: STRING_BYTES }));
  if ("status" in reply) return h("span.reply-status", showBytes(reply.status));
  if ("verbatim" in reply) {
    const text = typeof reply.verbatim === "string" ? reply.verbatim.replaceAll("\r\n", "\n") : reply.verbatim;
    return showBytes(text, { multiline: true, limit: TEXT_BYTES });
  }
  return "double" in reply ? number("double", reply.double) : number("integer", reply.integer);
}

const number = (type, digits) => h("span", h("span.muted", `(${type}) `), h("span.reply-number", digits));
const pair = ([key, value]) => h("div.reply-pair", renderReply(key), h("span.muted", " => "), renderReply(value));

function string(bytes, limit = STRING_BYTES) {
  const more = () => element.replaceWith(string(bytes, 8 * limit));
  const rest = bytes.length > limit && [" ", button("Show more", { small: true, onclick: more })];
  const element = h("span", showBytes(bytes, { quoted: true, limit }), rest);
  return element;
}

/** Render a list a page at a time. */
function numbered(items, mark, type, render) {
  if (!items.length) return h("span.muted", `(empty ${type})`);
  const list = h("div.reply-list");
  const addPage = (start) => {
    items.slice(start, start + PAGE).forEach((item, at) => {
      list.append(h("span.reply-index", `${start + at + 1}${mark} `), h("div", render(item)));
    });
    const left = items.length - start - PAGE;
    if (left <= 0) return;
    const onclick = () => {
      more.remove();
      addPage(start + PAGE);
    };
    const label = `Show ${count(Math.min(PAGE, left))} more of ${plural(items.length, "element")}`;
    const more = h("div.reply-more", button(label, { small: true, onclick }));
    list.append(more);
  };
  addPage(0);
  return list;
}
