/** The Search view: the search indexes of a database, and a query on one of them. The address holds all three. */

import { commands, command, plain } from "../lib/api.js";
import { escapeBytes, showBytes } from "../lib/bytes.js";
import { fill, h } from "../lib/dom.js";
import { count, size } from "../lib/format.js";
import { poll } from "../lib/live.js";
import { session } from "../lib/session.js";
import * as ui from "../lib/ui.js";
import { queryPanel } from "./search/query.js";

const REFRESH_MS = 1000;

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export function mount(root, context) {
  const databases = session.databases.filter(({ mode }) => mode !== "eventual");
  const body = h("div.stack");
  let db = (databases.find((known) => known === session.database(context.params.get("db") ?? "")) ?? databases[0])?.number ?? 0;
  let shown = new AbortController();

  const show = () => {
    shown.abort();
    shown = new AbortController();
    fill(body, indexesOf(db, context, AbortSignal.any([context.signal, shown.signal])));
  };
  const chooseDatabase = (number) => {
    db = number;
    context.setParams({ db, index: null, query: null });
    show();
  };
  fill(context.toolbar, ui.field("Database", ui.databaseSelect(db, chooseDatabase, databases), { inline: true }));
  fill(root, body);
  context.shortcut("/", "Type a query", () => body.querySelector("input[type=search]")?.focus());
  show();
}

/** Return the table of a database's indexes, which stays current until `signal` aborts, and the query panel. */
function indexesOf(db, context, signal) {
  const status = h("div", ui.loadingState());
  const panel = h("div");
  let [chosen, drawn] = [null, ""];

  const choose = (index) => {
    chosen = index.id;
    if (context.params.get("index") !== chosen) context.setParams({ index: chosen, query: null });
    fill(panel, queryPanel(db, index, context, signal));
  };
  const table = ui.table({
    label: "Search indexes",
    empty: ui.emptyState({ title: "This database has no search indexes", text: "FT.CREATE defines one.", icon: "search" }),
    columns: [
      { title: "Index", cell: (index) => h("button.search-index", { type: "button", onclick: () => choose(index) }, showBytes(index.name)) },
      { title: "Keys", cell: ({ info }) => keysOf(info.index_definition) },
      { title: "Documents", numeric: true, cell: ({ info }) => count(Number(info.num_docs)) },
      { title: "Invalid", numeric: true, cell: ({ info }) => invalid(info) },
      { title: "Memory", numeric: true, cell: ({ info }) => size(Math.round(info.total_index_memory_sz_mb * 2 ** 20)) },
      { title: "Build", cell: ({ info }) => progress(info) },
    ],
  });
  const list = h("div", { hidden: true }, ui.card({ flush: true }, table));

  async function refresh() {
    const names = await command(["FT._LIST"], { db, signal });
    const replies = names.length ? await commands(names.map((name) => ["FT.INFO", name]), { db, signal }) : [];
    // An index may have been dropped in between.
    const isGone = (reply) => /no such index|unknown index/i.test(reply.error ?? "");
    const indexes = names.flatMap((name, at) => (isGone(replies[at]) ? [] : { name, id: escapeBytes(name), info: plain(replies[at]) }));
    [status.hidden, list.hidden] = [true, false];
    const content = JSON.stringify(indexes.map(({ id, info }) => [id, info.num_docs, info.hash_indexing_failures, info.total_index_memory_sz_mb, info.percent_indexed, info.indexing_paused]));
    if (content !== drawn) table.update(indexes);
    drawn = content;
    if (indexes.some(({ id }) => id === chosen)) return;
    const next = indexes.find(({ id }) => id === context.params.get("index")) ?? indexes[0];
    if (next) choose(next);
    else fill(panel, (chosen = null));
  }

  const onError = (error) => {
    fill(status, list.hidden ? ui.errorState(error) : ui.notice("warn", `The list may be outdated: ${ui.describeError(error)}`));
    status.hidden = false;
  };
  poll(refresh, { intervalMs: REFRESH_MS, signal, onError });
  return [status, list, panel];
}

const keysOf = ({ key_type, prefixes }) => h("div.row", ui.badge(key_type), prefixes.map((prefix) => h("span.mono", showBytes(prefix), "*")));

function invalid({ hash_indexing_failures: failures, "Index Errors": errors }) {
  if (Number(failures) === 0) return "0";
  const title = `${escapeBytes(errors["last indexing error key"])}: ${escapeBytes(errors["last indexing error"])}`;
  return h("span", { title }, ui.badge(count(Number(failures)), "warn"));
}

function progress({ indexing, percent_indexed: share, indexing_paused: reason }) {
  if (!Number(indexing)) return ui.badge("Complete", "ok", { dot: true });
  const bar = h("progress", { max: 1, value: share, "aria-label": "Share of the keys that are indexed" });
  return h("div.row", bar, `${Math.floor(100 * share)}%`, reason && h("span", { title: reason }, ui.badge("Paused at maxmemory", "warn")));
}
