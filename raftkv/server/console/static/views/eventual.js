/** The Eventual view: a key on every member, the replication backlog and the conflict inbox. */

import { commands, plain } from "../lib/api.js";
import { escapeBytes, unescapeBytes } from "../lib/bytes.js";
import { fill, h } from "../lib/dom.js";
import { stream } from "../lib/live.js";
import { href } from "../lib/router.js";
import { session } from "../lib/session.js";
import { button, databaseSelect, errorState, field, loadingState, streamBadge } from "../lib/ui.js";
import { createBacklog } from "./eventual/backlog.js";
import { createComparison } from "./eventual/comparison.js";
import { createInbox } from "./eventual/inbox.js";
import { keyQuery } from "./eventual/parts.js";
import { shardedState, showSetup } from "./eventual/setup.js";
import { createWriter } from "./eventual/writer.js";

const FIRST_KEY = "greeting";
const SUGGESTIONS = 50;

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export async function mount(root, context) {
  const eventual = () => session.databases.filter(({ mode }) => mode === "eventual");
  await session.refresh();
  const elsewhere = shardedState(eventual().length > 0);
  if (elsewhere) return fill(root, elsewhere);
  await showSetup(root, context.signal, () => eventual().length > 0);
  if (context.signal.aborted) return;

  const wanted = session.database(context.params.get("db"));
  const first = wanted?.mode === "eventual" ? wanted : eventual()[0];
  /** @type {import("./eventual/parts.js").Selection} */
  const selection = { db: String(first.number), key: unescapeBytes(context.params.get("key") ?? FIRST_KEY), only: false };
  let watching = new AbortController();

  const suggestions = h("datalist", { id: "eventual-keys" });
  const input = h("input.mono", { list: suggestions.id, autocomplete: "off", spellcheck: "false" });
  input.addEventListener("focus", suggest);
  // Leaving the field selects the key too, so that the write form never uses a key other than the one shown.
  input.addEventListener("change", () => choose({ key: unescapeBytes(input.value) }));
  const onsubmit = (event) => event.preventDefault();
  const edit = h("a", "Open in Data");
  const picker = h("form.row", { onsubmit }, field("Key", input, { inline: true }), suggestions, button("Compare", { type: "submit" }), edit);

  const comparison = createComparison(picker, createWriter(selection));
  const backlog = createBacklog();
  const inbox = createInbox(selection, choose);
  const panels = h("div.stack", comparison.element, backlog.element, inbox.element);
  const status = h("span", { role: "status" });
  const databases = databaseSelect(selection.db, (db) => choose({ db }), eventual());
  fill(context.toolbar, status, field("Database", databases, { inline: true }));
  fill(root, loadingState());
  context.shortcut("/", "Choose a key", () => input.focus());
  choose({});

  /** @param {Partial<import("./eventual/parts.js").Selection>} changes */
  function choose(changes) {
    Object.assign(selection, changes);
    input.value = escapeBytes(selection.key);
    context.setParams({ db: selection.db, key: input.value });
    edit.href = href("data", { db: selection.db, key: input.value });
    panels.classList.add("stale");
    watching.abort();
    watching = new AbortController();
    stream("/eventual/events", {
      signal: AbortSignal.any([context.signal, watching.signal]),
      query: { db: selection.db, ...keyQuery(selection.key), conflicts: selection.only ? "key" : "all" },
      onEvent(state) {
        if (!panels.isConnected) fill(root, panels);
        panels.classList.remove("stale");
        for (const panel of [comparison, backlog, inbox]) panel.update(state);
      },
      onState(state, error) {
        fill(status, streamBadge(state));
        if (state === "reconnecting") panels.classList.add("stale");
        if (state === "failed") fill(root, errorState(error, () => choose({ key: unescapeBytes(FIRST_KEY) })));
      },
    });
  }

  /** Suggestions are a convenience, so the field works without them. */
  async function suggest() {
    if (!session.may("SCAN")) return;
    const where = { db: selection.db, signal: context.signal };
    const [reply] = await commands([["SCAN", 0, "COUNT", SUGGESTIONS]], where).catch(() => []);
    if (!Array.isArray(reply)) return;
    const keys = plain(reply)[1].slice(0, SUGGESTIONS).map(escapeBytes).sort();
    fill(suggestions, keys.map((value) => h("option", { value })));
  }
}
