/** Strings. A long one is shown, and edited, one range at a time. */

import { h } from "../../../lib/dom.js";
import { count, plural } from "../../../lib/format.js";
import { button, emptyState, field } from "../../../lib/ui.js";
import { KEY_GONE } from "../editor.js";
import { WHOLE_BYTES, bytesOf } from "../requests.js";
import { createViewer } from "../viewer.js";

const UNPAGED_BYTES = 256 * 1024;
const RANGE_BYTES = 16 * 1024;
const CONTENT = { label: "Value", rows: 6 };

/** @type {import("../index.js").ValueType} */
export const string = {
  type: "string",
  label: "String",
  eventual: true,
  fields: [CONTENT],
  create: (key, content) => ["SET", key, content],
  view,
};

/** @param {import("../value.js").Value} value */
function view(value) {
  const { key } = value;
  let [length, offset] = [0, 0];
  const range = (size) => ["GETRANGE", key, offset, offset + size - 1];

  async function editWhole() {
    const command = ["GET", key];
    const reply = await value.whole(command);
    const change = (content) => ({ expect: [{ command, reply }], commands: [["SET", key, content, "KEEPTTL"]] });
    value.edit({ title: "Edit value", fields: [{ ...CONTENT, value: reply }], change });
  }

  async function editRange() {
    const [start, command] = [offset, range(RANGE_BYTES)];
    const reply = await value.whole(command);
    const size = bytesOf(reply).length;
    const change = (content) => {
      if (content.length !== size) throw new Error(`The range must keep its ${count(size)} bytes, but has ${count(content.length)}.`);
      return { expect: [{ command, reply }], commands: [["SETRANGE", key, start, content]] };
    };
    value.edit({ title: `Edit bytes ${count(start)} to ${count(start + size - 1)}`, fields: [{ ...CONTENT, value: reply }], change });
  }

  const go = (to) => {
    offset = Math.max(0, Math.min(Math.floor(to) || 0, length - 1));
    position.value = offset;
    return value.reload();
  };
  const position = h("input", { type: "number", min: 0, value: 0, onchange: () => go(position.valueAsNumber) });
  const previous = button("Previous", { small: true, onclick: () => go(offset - RANGE_BYTES) });
  const next = button("Next", { small: true, onclick: () => go(offset + RANGE_BYTES) });
  const paging = h("div.row.value-paging", field("Offset", position, { inline: true }), previous, next);
  const total = h("span.muted.value-length");
  const edit = button("Edit", { icon: "edit", onclick: () => value.attempt(length > WHOLE_BYTES ? editRange : editWhole) });
  const viewer = createViewer(total, !value.readOnly && edit);
  const gone = emptyState({ title: KEY_GONE });

  async function refresh() {
    const [exists, stored] = await value.read([["EXISTS", key], ["STRLEN", key]]);
    length = stored;
    const paged = length > UNPAGED_BYTES;
    if (!paged || offset >= length) position.value = offset = 0;
    const start = offset;
    viewer.update(await value.one(range(paged ? RANGE_BYTES : UNPAGED_BYTES), UNPAGED_BYTES), start);
    total.textContent = plural(length, "byte");
    [gone.hidden, viewer.element.hidden, paging.hidden] = [exists === 1, exists === 0, !paged];
    [previous.disabled, next.disabled] = [start === 0, start + RANGE_BYTES >= length];
  }

  return { element: h("div.stack", gone, viewer.element, paging), refresh };
}
