/** Streams, with their consumer groups. Entries are immutable, so they can only be added and removed. */

import { fill, h } from "../../../lib/dom.js";
import { count, duration } from "../../../lib/format.js";
import { button, tabs } from "../../../lib/ui.js";
import { collectionView } from "../collection.js";
import { KEY_GONE } from "../editor.js";
import { TEXT } from "../formats.js";
import { WHOLE_BYTES } from "../requests.js";
import { pairs } from "../sources.js";
import { cell, viewerOf } from "../viewer.js";

const FIELDS = [{ label: "Field" }, { label: "Value" }];
const CELL_FIELDS_MAX = 8;
const DIALOG_FIELDS_MAX = 100;

/** @type {import("../index.js").ValueType} */
export const stream = {
  type: "stream",
  label: "Stream",
  eventual: false,
  fields: FIELDS,
  repeat: "Another field",
  create: (key, ...parts) => ["XADD", key, "*", ...parts],
  view,
};

/** @param {import("../value.js").Value} value */
function view(value) {
  const body = h("div.stack");
  let parts = [];
  const show = (heading, ...collections) => {
    parts = collections.map((collection) => collectionView(value, collection));
    fill(body, heading, parts.map((part) => part.element));
  };
  const openGroup = (row) =>
    value.attempt(async () => {
      const name = await value.name(row);
      show(h("div.row", button("All groups", { small: true, onclick: () => select("groups") }), cell(row.name)), consumers(value, name), pending(value, name));
      await value.reload();
    });
  const select = (id) => {
    show(null, id === "groups" ? groups(value, openGroup) : entries(value));
    return value.reload();
  };
  show(null, entries(value));
  return {
    element: h("div.stack", tabs([["entries", "Entries"], ["groups", "Consumer groups"]], "entries", select), body),
    refresh: () => Promise.all(parts.map((part) => part.refresh())),
  };
}

const number = (title, name) => ({ title, numeric: true, cell: (row) => count(row[name]) });
const id = (title, name) => ({ title, cell: (row) => h("span.mono.value-id", row[name]) });

/** Show up to `limit` of an entry's fields. */
function showFields(flat, limit, show) {
  const rest = flat.length / 2 - limit;
  const shown = pairs(flat.slice(0, 2 * limit)).map(([name, content]) => [h("dt", cell(name)), h("dd", show(content))]);
  return [h("dl.facts.value-fields", shown), rest > 0 && h("span.muted", `and ${count(rest)} more`)];
}

function entryTime(entry) {
  const date = new Date(Number(entry.split("-")[0]));
  return date.getFullYear() > 2000 && date.getFullYear() < 3000 && h("div.muted.value-id", date.toLocaleString("sv"));
}

/** @returns {import("../collection.js").Collection} */
function entries(value) {
  const { key } = value;
  const add = (...parts) => ({ commands: [["XADD", key, "NOMKSTREAM", "*", ...parts]], refusal: ([added]) => added === null && KEY_GONE });
  return {
    noun: ["entry", "entries"],
    find: "Go to ID",
    reverse: "Oldest first",
    empty: "The stream has no entries.",
    length: () => value.one(["XLEN", key]),
    columns: [
      { title: "ID", cell: (row) => [h("span.mono.value-id", row.id), entryTime(row.id)] },
      { title: "Fields", cell: (row) => showFields(row.fields, CELL_FIELDS_MAX, cell) },
    ],
    async read({ cursor, count: limit, find, reverse }) {
      const [name, from, to] = reverse ? ["XRANGE", "-", "+"] : ["XREVRANGE", "+", "-"];
      const reply = await value.one([name, key, cursor ?? (find.trim() || from), to, "COUNT", limit + 1]);
      return { rows: reply.slice(0, limit).map(([entry, fields]) => ({ id: entry, fields })), reply, next: reply[limit]?.[0] ?? null };
    },
    add: [{ title: "Add entry", fields: FIELDS, repeat: "Another field", change: add }],
    async open(row) {
      const [entry] = await value.one(["XRANGE", key, row.id, row.id], WHOLE_BYTES);
      if (!entry) throw new Error("It no longer exists.");
      return h("div", showFields(entry[1], DIALOG_FIELDS_MAX, (content) => (content.length < 80 ? cell(content) : viewerOf(content))));
    },
    remove: async (row) => ({ title: "Remove this entry?", shown: row.id, commands: [["XDEL", key, row.id]] }),
  };
}

/** The parts of a collection that one XINFO command lists in full. */
function listedBy(value, source) {
  let rows = [];
  return {
    length: async () => (rows = (await value.one(source)).map(({ map }) => ({ ...Object.fromEntries(map), source }))).length,
    read: async () => ({ rows, next: null }),
  };
}

/** @returns {import("../collection.js").Collection} */
function groups(value, open) {
  const { key } = value;
  const fields = [{ label: "Group" }, { label: "Deliver after ID ($ is the last, 0 the start)", format: TEXT, value: "$" }];
  return {
    ...listedBy(value, ["XINFO", "GROUPS", key]),
    noun: ["group"],
    empty: "The stream has no consumer groups.",
    columns: [
      { title: "Group", cell: (row) => h("button.link", { type: "button", onclick: () => open(row) }, cell(row.name)) },
      number("Consumers", "consumers"),
      number("Pending", "pending"),
      number("Lag", "lag"),
      id("Last delivered", "last-delivered-id"),
    ],
    add: [{ title: "Add group", fields, change: (name, after) => ({ commands: [["XGROUP", "CREATE", key, name, after]] }) }],
    remove: async (row) => ({
      title: "Remove this group?",
      shown: row.name,
      text: "Its consumers and its list of pending entries are removed too.",
      commands: [["XGROUP", "DESTROY", key, await value.name(row)]],
    }),
  };
}

/** @returns {import("../collection.js").Collection} */
function consumers(value, group) {
  return {
    ...listedBy(value, ["XINFO", "CONSUMERS", value.key, group]),
    noun: ["consumer"],
    empty: "The group has no consumers.",
    columns: [
      { title: "Consumer", cell: (row) => cell(row.name) },
      number("Pending", "pending"),
      { title: "Idle", numeric: true, cell: (row) => duration(row.idle) },
    ],
    remove: async (row) => ({
      title: "Remove this consumer?",
      shown: row.name,
      text: "Its pending entries will not be delivered again.",
      commands: [["XGROUP", "DELCONSUMER", value.key, group, await value.name(row)]],
    }),
  };
}

/** @returns {import("../collection.js").Collection} */
function pending(value, group) {
  const command = ["XPENDING", value.key, group];
  return {
    noun: ["pending entry", "pending entries"],
    empty: "Every delivered entry is acknowledged.",
    length: async () => (await value.one(command))[0],
    columns: [
      id("ID", 0),
      { title: "Consumer", cell: (row) => cell(row[1]) },
      { title: "Idle", numeric: true, cell: (row) => duration(row[2]) },
      number("Deliveries", 3),
    ],
    async read({ cursor, count: limit }) {
      const reply = await value.one([...command, cursor ?? "-", "+", limit + 1]);
      return { rows: reply.slice(0, limit), reply, next: reply[limit]?.[0] ?? null };
    },
    remove: async ([entry]) => ({
      title: "Remove this entry from the pending list?",
      shown: entry,
      text: "This acknowledges it. It stays in the stream.",
      commands: [["XACK", value.key, group, entry]],
    }),
  };
}
