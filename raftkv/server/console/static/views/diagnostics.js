/** The Diagnostics view: chooses a list and its source, and keeps it live. */

import { fill, h } from "../lib/dom.js";
import { count, plural, time } from "../lib/format.js";
import { stream } from "../lib/live.js";
import { session } from "../lib/session.js";
import * as ui from "../lib/ui.js";
import { LISTS } from "./diagnostics/lists.js";
import { sortedTable } from "./diagnostics/table.js";

/** @typedef {import("../shell/outlet.js").ViewContext} ViewContext */
/** @typedef {import("./diagnostics/lists.js").List} List */

/** @param {HTMLElement} root @param {ViewContext} context */
export function mount(root, context) {
  const panel = h("div.stack", { role: "tabpanel" });
  const status = h("span", { role: "status" });
  const first = LISTS.find(({ id }) => id === context.params.get("list")) ?? LISTS.find(({ needs }) => session.may(needs));
  let list = first ?? LISTS[0];
  let node = session.members.find((id) => id === context.params.get("node")) ?? "";
  let shown = new AbortController();

  const show = () => {
    shown.abort();
    shown = new AbortController();
    panel.setAttribute("aria-label", list.title);
    fill(status);
    if (!session.may(list.needs)) return fill(panel, denied(list));
    const signal = AbortSignal.any([context.signal, shown.signal]);
    fill(panel, livePanel(list, { node: node || null, context, signal, status }));
  };
  const chooseList = (id) => {
    list = LISTS.find((other) => other.id === id);
    context.setParams({ list: id, filter: null });
    show();
  };
  const chooseNode = (id) => {
    node = id;
    context.setParams({ node: id || null });
    show();
  };

  const members = [["", "All nodes"], ...session.members.map((id) => [id, id])];
  fill(context.toolbar, status, ui.field("Node", ui.select(members, node, chooseNode), { inline: true }));
  fill(root, h("div.stack", ui.tabs(LISTS.map(({ id, title }) => [id, title]), list.id, chooseList), panel));
  context.shortcut("/", "Filter the list", () => panel.querySelector("input[type=search]")?.focus());
  show();
}

/** @param {List} list */
function denied({ needs }) {
  const text = `It needs the command ${needs}, which the user ${session.user} may not run.`;
  return ui.card({}, ui.deniedState(text));
}

/**
 * Return the controls and the table of a list, and stream its rows until `signal` aborts.
 * @param {List} list
 * @param {{node: ?string, context: ViewContext, signal: AbortSignal, status: HTMLElement}} options
 */
function livePanel(list, { node, context, signal, status }) {
  const notices = h("div.stack", { hidden: true });
  const summary = h("p.muted");
  const body = h("div");
  let option = context.params.get(list.option?.name);
  if (!list.option?.choices().some(([value]) => String(value) === option)) option = list.option?.choices()[0][0];
  let listing, table, receivedAt;
  let attempt = new AbortController();

  const render = () => {
    if (!listing) return;
    const rows = own.checked ? listing.rows : listing.rows.filter((row) => !row.console);
    table.update(rows, filter.value);
    const hidden = listing.rows.length - rows.length;
    fill(
      summary,
      list.describe(listing),
      hidden > 0 && ` ${plural(hidden, "row")} of the console ${hidden === 1 ? "is" : "are"} hidden.`,
      ` Updated at ${time(receivedAt)}, every ${count(listing.interval_s)} s.`,
    );
  };
  const onEvent = (event) => {
    [listing, receivedAt] = [event, Date.now()];
    const missing = Object.entries(listing.missing);
    fill(notices, missing.map(([id, cause]) => ui.notice("warn", `No data from ${id}: ${cause}`)));
    notices.hidden = missing.length === 0;
    render();
    if (!table.isConnected) fill(body, table);
  };
  const onState = (state, error) => {
    fill(status, ui.streamBadge(state));
    body.classList.toggle("stale", state === "reconnecting" && Boolean(listing));
    if (state === "failed") clear();
    if (error && !listing) fill(body, ui.errorState(error, connect));
  };
  const clear = () => {
    listing = null;
    notices.hidden = true;
    fill(summary);
    fill(body, ui.loadingState());
  };
  const setPaused = (paused) => {
    attempt.abort();
    pause.setAttribute("aria-pressed", paused);
    if (paused) onState("paused");
  };
  const connect = () => {
    setPaused(false);
    attempt = new AbortController();
    const query = { node, ...(list.option && { [list.option.name]: option }) };
    stream(`/diagnostics/${list.id}`, { signal: AbortSignal.any([signal, attempt.signal]), query, onEvent, onState });
  };
  const start = () => {
    table = sortedTable({ ...list, columns: list.columns({ option, rows: () => listing.rows, refresh: connect }) });
    clear();
    connect();
  };

  const filter = h("input", {
    type: "search",
    placeholder: "Filter",
    "aria-label": "Filter",
    value: context.params.get("filter") ?? "",
    oninput: render,
    onchange: () => context.setParams({ filter: filter.value || null }),
  });
  const own = h("input", { type: "checkbox", onchange: render });
  const pause = ui.button("Pause", { onclick: () => (attempt.signal.aborted ? connect() : setPaused(true)) });
  const chooseOption = (value) => {
    option = value;
    context.setParams({ [list.option.name]: value });
    start();
  };
  const controls = h(
    "div.row",
    filter,
    list.option && ui.field(list.option.label, ui.select(list.option.choices(), option, chooseOption), { inline: true }),
    list.hasConsoleRows && h("label.row.muted", own, "Include the console"),
    h("span.spacer"),
    h("div.row", pause, ui.button("Refresh", { icon: "refresh", iconOnly: true, onclick: connect })),
  );
  start();
  return [controls, notices, ui.card({ flush: true }, body), summary];
}
