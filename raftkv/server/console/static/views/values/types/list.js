/** Lists. An element is known by its index, so a change checks that the index still holds what was shown. */

import { toBase64 } from "../../../lib/bytes.js";
import { count } from "../../../lib/format.js";
import { collectionView } from "../collection.js";
import { KEY_GONE } from "../editor.js";
import { positions } from "../sources.js";
import { cell } from "../viewer.js";

const ELEMENT = { label: "Element", rows: 4 };

/** @type {import("../index.js").ValueType} */
export const list = {
  type: "list",
  label: "List",
  eventual: true,
  fields: [{ ...ELEMENT, rows: 1 }],
  repeat: "Another element",
  create: (key, ...elements) => ["RPUSH", key, ...elements],
  view: (value) => collectionView(value, elements(value)),
};

/** @param {import("../value.js").Value} value @returns {import("../collection.js").Collection} */
function elements(value) {
  const { key } = value;
  const get = (row) => ["LINDEX", key, row.index];
  const push = (title, name) => ({
    title,
    fields: [ELEMENT],
    change: (element) => ({ commands: [[name, key, element]], refusal: ([length]) => length === 0 && KEY_GONE }),
  });
  return {
    noun: ["element"],
    find: "Go to index",
    length: () => value.one(["LLEN", key]),
    columns: [
      { title: "Index", numeric: true, cell: (row) => count(row.index) },
      { title: "Element", cell: (row) => cell(row.content) },
    ],
    async read(at) {
      const { first, last, next } = positions(at);
      const reply = await value.one(["LRANGE", key, first, last]);
      return { rows: reply.map((content, n) => ({ index: first + n, content })), reply, next };
    },
    add: [push("Prepend", "LPUSHX"), push("Append", "RPUSHX")],
    open: (row) => value.open(get(row)),
    async edit(row) {
      const reply = await value.whole(get(row));
      const change = (element) => ({ expect: [{ command: get(row), reply }], commands: [["LSET", key, row.index, element]] });
      return { title: `Edit element ${count(row.index)}`, fields: [{ ...ELEMENT, value: reply }], change };
    },
    async remove(row) {
      // No command removes by index, and LREM alone could take an equal element elsewhere.
      const marker = toBase64(crypto.getRandomValues(new Uint8Array(18)));
      return {
        title: `Remove element ${count(row.index)}?`,
        shown: row.content,
        expect: [{ command: get(row), reply: row.content }],
        commands: [["LSET", key, row.index, marker], ["LREM", key, 1, marker]],
      };
    },
  };
}
