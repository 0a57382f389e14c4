/** Defines the lists of the Diagnostics view. Each is the stream GET /diagnostics/`id`. */

import { command } from "../../lib/api.js";
import { escapeBytes, showBytes, toBytes } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, duration, size, time } from "../../lib/format.js";
import { confirm, dialog, toast } from "../../lib/overlays.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { badge, button, databaseLabel, describeError, facts, member } from "../../lib/ui.js";

/**
 * @typedef {object} List
 * @property {string} id
 * @property {string} title
 * @property {string} noun what a row is
 * @property {string} needs the command that the user must be allowed to run
 * @property {string} sortBy the title of the first sort column
 * @property {boolean} [hasConsoleRows] whether some rows come from the console itself
 * @property {{name: string, label: string, choices: () => [string | number, string][]}} [option] a query parameter
 * @property {(state: {option: any, rows: () => any[], refresh: () => void}) => import("./table.js").Column[]} columns
 * @property {(listing: any) => string} describe
 * @property {{title: string, text: string}} empty
 */

const CELL_BYTES = 160;
/** The node shortens the name of a longer hot key, so it cannot be opened. */
const HOT_KEY_BYTES = 128;
const FLAGS = { b: "blocked", x: "in MULTI", P: "subscriber", O: "monitor", S: "replica", t: "tracking", c: "closing" };

const states = ({ flags }) => [...flags].map((flag) => FLAGS[flag]).filter(Boolean);
const bytes = (value) => showBytes(value, { limit: CELL_BYTES });
const orDash = (text) => (text ? bytes(text) : h("span.muted", "–"));
const textColumn = (title, name) => ({ title, value: (row) => row[name], cell: (row) => orDash(row[name]) });
const numberColumn = (title, value, format = count) => ({ title, numeric: true, value, cell: (row) => format(value(row)) });
const seconds = (number) => (number ? duration(number * 1000) : "0 s");

const memberColumn = {
  title: "Node",
  value: (row) => row.node,
  cell: (row) => member(row.node),
};
const addressColumn = { title: "Address", value: (row) => row.address, cell: (row) => h("span.mono.word", row.address) };

/** @param {(row: any) => number} epochMs */
function timeColumn(epochMs) {
  const cell = (row) => {
    const date = new Date(epochMs(row));
    const day = date.toDateString() !== new Date().toDateString() && `${date.toLocaleDateString("en-CA")} `;
    return h("span.word", { title: date.toString() }, day, time(epochMs(row)));
  };
  return { title: "Time", value: epochMs, cell, descending: true };
}

/** A column of long text, which opens a dialog if it does not fit. @param {(row: any) => string} id */
function longColumn(title, value, parts, id) {
  const show = (row, limit) => parts(row).map((part) => [showBytes(part, { limit }), " "]);
  const cell = (row) => {
    const onclick = () => dialog({ title, body: h("div.long-text", show(row, Infinity)) });
    const attributes = { type: "button", title: "Show all", "data-focus": id(row), onclick };
    return h("button.long.mono.truncate", attributes, show(row, CELL_BYTES));
  };
  return { title, value, cell };
}

/** Ask, then close the connection. The address guards against an id that a restarted member has given out again. */
async function kill(client, refresh) {
  const { node, id, name, address, user } = client;
  const details = facts([["Name", orDash(name)], ["Address", address], ["User", bytes(user)]]);
  const warning = h("p", "Its connection closes at once. Commands in flight may still take effect, and it may reconnect.");
  if (!(await confirm({ title: `Kill client ${id} on ${node}?`, body: [details, warning], action: "Kill" }))) return;
  try {
    const killed = await command(["CLIENT", "KILL", "ID", id, "ADDR", address], { node });
    toast(killed ? `Killed client ${id} on ${node}` : `Client ${id} had already left ${node}`, killed ? "ok" : "neutral");
    refresh();
  } catch (error) {
    toast(describeError(error), "danger");
  }
}

function killColumn(refresh) {
  const cell = (row) => {
    const names = { "aria-label": `Kill client ${row.id} on ${row.node}`, "data-focus": `${row.node} ${row.id}` };
    return button("Kill", { small: true, onclick: () => kill(row, refresh), ...names });
  };
  return { title: "Actions", numeric: true, cell };
}

function keyLink({ key }, db) {
  if (toBytes(key).length > HOT_KEY_BYTES) return h("div.key", bytes(key));
  const name = typeof key === "string" ? { key } : { key64: key.base64 };
  return h("a.key", { href: href("data", { db, ...name }), "data-focus": escapeBytes(key) }, key ? bytes(key) : "(empty)");
}

function accesses({ reads, writes, uses_at_least: least, uses_at_most: most }, highest) {
  const title = `Between ${count(least)} and ${count(most)}`;
  const bar = h("span.bar", { style: { "--share": (reads + writes) / highest } });
  return h("span.accesses", { title }, bar, least === most ? "" : "≈ ", count(reads + writes));
}

/** @type {List[]} */
export const LISTS = [
  {
    id: "slowlog",
    title: "Slow log",
    noun: "command",
    needs: "SLOWLOG GET",
    sortBy: "Time",
    hasConsoleRows: true,
    columns: () => [
      timeColumn((row) => row.time_s * 1000),
      numberColumn("Duration", (row) => row.duration_us / 1000, duration),
      longColumn("Command", (row) => row.command.map(escapeBytes).join(" "), (row) => row.command, (row) => `${row.node} ${row.id}`),
      memberColumn,
      textColumn("Client", "name"),
      addressColumn,
    ],
    describe: () => "Each node's latest commands above slowlog-log-slower-than, including the wait for consensus.",
    empty: { title: "No slow commands", text: "Commands that take longer than slowlog-log-slower-than appear here." },
  },
  {
    id: "hotkeys",
    title: "Hot keys",
    noun: "key",
    needs: "HOTKEYS",
    sortBy: "Accesses",
    option: { name: "db", label: "Database", choices: () => session.databases.map((db) => [db.number, databaseLabel(db)]) },
    columns: ({ option, rows }) => [
      { title: "Key", value: (row) => escapeBytes(row.key), cell: (row) => keyLink(row, option) },
      {
        ...numberColumn("Accesses", (row) => row.reads + row.writes),
        cell: (row) => accesses(row, rows()[0].reads + rows()[0].writes),
      },
      numberColumn("Reads", (row) => row.reads),
      numberColumn("Writes", (row) => row.writes),
    ],
    describe: (listing) => `Accesses in the last ${seconds(listing.window_s)}, counted from ${listing.observed}.`,
    empty: { title: "No recent accesses", text: "The most used keys of the last five minutes appear here." },
  },
  {
    id: "clients",
    title: "Clients",
    noun: "client",
    needs: "CLIENT LIST",
    sortBy: "Node",
    hasConsoleRows: true,
    columns: ({ refresh }) => [
      memberColumn,
      numberColumn("Id", (row) => row.id, String),
      {
        title: "Name",
        value: (row) => `${row.name} ${row.library}`,
        cell: (row) => h("div.name", orDash(row.name), row.library && h("div.muted", bytes(row.library))),
      },
      addressColumn,
      textColumn("User", "user"),
      numberColumn("DB", (row) => row.db),
      {
        title: "Last command",
        value: (row) => [row.command, ...states(row)].join(" "),
        cell: (row) => h("span.member", orDash(row.command), states(row).map((state) => badge(state, "accent"))),
      },
      numberColumn("Age", (row) => row.age_s, seconds),
      numberColumn("Idle", (row) => row.idle_s, seconds),
      numberColumn("Buffers", (row) => row.buffer_bytes, size),
      ...(session.may("CLIENT KILL") ? [killColumn(refresh)] : []),
    ],
    describe: () => "Open client connections.",
    empty: { title: "No clients", text: "No application is connected." },
  },
  {
    id: "audit",
    title: "Audit log",
    noun: "record",
    needs: "RAFT.AUDIT",
    sortBy: "Time",
    option: { name: "log", label: "Log", choices: () => [["changes", "Changes"], ["refusals", "Denials"]] },
    columns: ({ option }) => [
      timeColumn((row) => Date.parse(row.time) || 0),
      textColumn("User", "user"),
      longColumn(option === "changes" ? "Command" : "Object", (row) => row.subject, (row) => [row.subject], (row) => `${row.node} ${row.time}`),
      {
        title: option === "changes" ? "Outcome" : "Reason",
        value: (row) => row.outcome,
        cell: (row) => badge(row.outcome, row.outcome === "OK" ? "ok" : row.outcome === "UNKNOWN" ? "warn" : "danger"),
      },
      ...(option === "changes" ? [] : [numberColumn("Count", (row) => row.count)]),
      memberColumn,
      addressColumn,
    ],
    describe: () => "Each node's latest 200 records; raftkv audit prints older ones.",
    empty: { title: "No records", text: "Changes to users, membership and settings appear here, and so do denied requests." },
  },
];
