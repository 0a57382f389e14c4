/**
 * JSON documents. They stay text in the browser, because parsing would round large numbers. A large document is
 * browsed one object or array at a time.
 */

import { fill, h } from "../../../lib/dom.js";
import { count, plural, size } from "../../../lib/format.js";
import { button, emptyState } from "../../../lib/ui.js";
import { collectionView } from "../collection.js";
import { KEY_GONE } from "../editor.js";
import { JSON_VALUE, TEXT, utf8 } from "../formats.js";
import { PAGE_ROWS } from "../pager.js";
import { isClipped } from "../requests.js";
import { positions } from "../sources.js";
import { cell, createViewer, unread } from "../viewer.js";

const WHOLE_MEMORY_MAX = 512 * 1024;
const LISTED_MAX = 50_000;
const READ_BYTES_MAX = 32 * 1024;
const NAME_BYTES = 64 * 1024;
const CONTENT = { label: "JSON", rows: 6, format: JSON_VALUE };
const LENGTHS = { object: "JSON.OBJLEN", array: "JSON.ARRLEN", string: "JSON.STRLEN" };

/** @type {import("../index.js").ValueType} */
export const json = {
  type: "ReJSON-RL",
  label: "JSON",
  eventual: false,
  fields: [{ ...CONTENT, value: "{}" }],
  create: (key, content) => ["JSON.SET", key, "$", content],
  view,
};

/** A path without $ matches one value, and its reply is not wrapped in an array. @param {(string | number)[]} steps */
const pathOf = (steps) => steps.map((step) => `[${JSON.stringify(step)}]`).join("") || ".";

/** @returns {Promise<import("../editor.js").Edit>} */
async function editAt(value, steps) {
  const command = ["JSON.GET", value.key, pathOf(steps)];
  const reply = await value.whole(command);
  const change = (content) => ({ expect: [{ command, reply }], commands: [["JSON.SET", value.key, pathOf(steps), content]] });
  return { title: steps.length ? `Edit $${pathOf(steps)}` : "Edit document", fields: [{ ...CONTENT, value: reply }], change };
}

/** @param {import("../value.js").Value} value */
function view(value) {
  const { key } = value;
  const edit = button("Edit", { icon: "edit", onclick: () => value.attempt(async () => value.edit(await editAt(value, []))) });
  const clipped = h("span.muted");
  const viewer = createViewer(clipped, !value.readOnly && edit);
  const gone = emptyState({ title: KEY_GONE });
  const [trail, body] = [h("nav.row.value-trail", { "aria-label": "Path", hidden: true }), h("div")];
  let steps = [];
  let level = null;

  const go = (to) => {
    steps = to;
    const crumb = (name, at) => h("button.link.mono", { type: "button", onclick: () => go(to.slice(0, at)) }, name);
    fill(trail, ["$", ...to.map((step) => pathOf([step]))].map(crumb));
    if (level) value.element.focus({ preventScroll: true });
    return level && value.reload();
  };
  const show = (element) => {
    if (body.firstChild !== element) fill(body, element);
    trail.hidden = element !== level?.element;
  };

  async function refresh() {
    const at = steps;
    const [exists, memory, reply] = await value.read([["EXISTS", key], ["JSON.DEBUG", "MEMORY", key], ["JSON.TYPE", key, pathOf(at)]]);
    const [type] = [reply].flat();
    if (!exists) return show(gone);
    if (memory <= WHOLE_MEMORY_MAX || (type !== "object" && type !== "array" && at.length === 0)) {
      const text = await value.open(["JSON.GET", key]);
      clipped.textContent = isClipped(text) ? `Start of ${size(text.length)}` : "";
      viewer.update(text);
      return show(viewer.element);
    }
    if (type !== "object" && type !== "array") return void go(at.slice(0, -1));
    if (level?.at !== at || level.type !== type) level = { at, type, ...collectionView(value, children(value, at, type, go)) };
    await level.refresh();
    show(level.element);
  }

  go([]);
  return { element: h("div.stack", trail, body), refresh };
}

/** @returns {import("../collection.js").Collection} */
function children(value, steps, type, go) {
  const { key } = value;
  const isArray = type === "array";
  const path = (row) => pathOf([...steps, row.step]);
  const get = (row) => ["JSON.GET", key, path(row)];
  const append = (content) => ({ commands: [["JSON.ARRAPPEND", key, pathOf(steps), content]] });
  const insert = (name, content) => ({
    commands: [["JSON.SET", key, path({ step: utf8(name) }), content, "NX"]],
    refusal: ([reply]) => reply === null && "This member already exists, or its object no longer does.",
  });
  /** Store the reply to a command for each row in the row's property `name`. */
  const annotate = async (rows, name, command) => (await value.read(rows.map(command))).forEach((reply, at) => (rows[at][name] = [reply].flat()[0]));

  function showChild(row) {
    if (row.type !== "object" && row.type !== "array") return row.content === undefined ? unread(row.size) : cell(row.content);
    const summary = row.type === "array" ? `[ ${plural(row.size, "element")} ]` : `{ ${plural(row.size, "member")} }`;
    return h("button.link", { type: "button", onclick: () => go([...steps, row.step]) }, summary);
  }

  return {
    noun: [isArray ? "element" : "member"],
    find: isArray ? "Go to index" : "Member name",
    empty: `The ${type} is empty.`,
    length: () => value.one([LENGTHS[type], key, pathOf(steps)]),
    columns: [
      isArray ? { title: "Index", numeric: true, cell: (row) => count(row.step) } : { title: "Member", cell: (row) => cell(row.step) },
      { title: "Value", cell: showChild },
    ],
    async read(at) {
      if (isArray) {
        const { first, last, next } = positions({ ...at, count: PAGE_ROWS });
        return { rows: Array.from({ length: Math.min(last + 1, at.length) - first }, (_, n) => ({ step: first + n })), next };
      }
      if (at.find) return { rows: [{ step: at.find }], next: null };
      if (at.length > LISTED_MAX) return { rows: [], next: null };
      const names = await value.one(["JSON.OBJKEYS", key, pathOf(steps)], NAME_BYTES);
      return { rows: names.filter((name) => !isClipped(name)).map((step) => ({ step })), next: null };
    },
    unlisted: isArray ? undefined : `Only objects of up to ${count(LISTED_MAX)} members are listed. Search for a member by name.`,
    async complete(listed) {
      const all = listed.map((row) => ({ ...row }));
      await annotate(all, "type", (row) => ["JSON.TYPE", key, path(row)]);
      const rows = all.filter((row) => row.type);
      await annotate(rows.filter((row) => row.type in LENGTHS), "size", (row) => [LENGTHS[row.type], key, path(row)]);
      await annotate(rows.filter((row) => !(row.type in LENGTHS) || (row.type === "string" && row.size <= READ_BYTES_MAX)), "content", get);
      return rows;
    },
    add: [isArray ? { title: "Append", fields: [CONTENT], change: append } : { title: "Add member", fields: [{ label: "Name", format: TEXT }, CONTENT], change: insert }],
    open: (row) => value.open(get(row)),
    edit: (row) => editAt(value, [...steps, row.step]),
    remove: async (row) => ({
      title: "Remove this value?",
      shown: `$${path(row)}`,
      expect: [{ command: get(row), reply: row.content ?? (await value.one(get(row))) }],
      commands: [["JSON.DEL", key, path(row)]],
    }),
  };
}
