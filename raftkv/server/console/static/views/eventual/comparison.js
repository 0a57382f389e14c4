/** Shows every member's value of one key, side by side. */

import { h } from "../../lib/dom.js";
import { duration, plural, size } from "../../lib/format.js";
import { badge, card, deniedState, member } from "../../lib/ui.js";
import { renderer, showSnippet } from "./parts.js";

const NOUNS = { hash: "field", set: "member", zset: "member", list: "element" };

/** @param {Element} picker chooses the key @param {?Element} writer writes to it */
export function createComparison(picker, writer) {
  const [verdict, body] = [h("span", { role: "status" }), h("div")];
  const showVerdict = renderer(verdict, (found) => found && badge(...found, { dot: true }));
  const showBody = renderer(body, (comparison) =>
    comparison ? [comparisonTable(comparison), footnote(comparison)] : deniedState("Your ACL rules do not allow reading this key."),
  );
  return {
    element: card({ title: ["Value on each node ", verdict], actions: picker, flush: true }, body, writer),
    update({ comparison }) {
      showVerdict(comparison && verdictOf(comparison));
      showBody(comparison);
    },
  };
}

function verdictOf({ converged, replicas }) {
  const known = replicas.filter(({ error }) => !error).length;
  if (!converged) return ["Diverged", "warn"];
  return known === replicas.length ? ["Converged", "ok"] : [`${known} of ${replicas.length} nodes compared`, "warn"];
}

function footnote({ converged, complete, rows }) {
  const hidden = !converged && !rows.some(({ differs }) => differs);
  const notes = [
    !complete && "Only part of the value is shown. Convergence is judged on all of it.",
    hidden && "The nodes differ in something that is not shown: other elements, the TTL, or writes of the same value.",
  ].filter(Boolean);
  return notes.length > 0 && h("p.footnote", notes.join(" "));
}

/** Return the table for a comparison, with one column for each member. */
export function comparisonTable({ replicas, rows }) {
  const head = replicas.map((replica) => h("th", { scope: "col", "data-node": replica.node }, member(replica.node), summary(replica)));
  const body = rows.map((row) =>
    h(
      "tr",
      { class: row.differs && "differs" },
      h("th", { scope: "row" }, row.differs && h("span.mark", { role: "img", "aria-label": "differs" }, "≠"), rowName(row)),
      replicas.map((replica, at) => h("td", { "data-node": replica.node }, cell(replica, row, row.values[at]))),
    ),
  );
  const absent = replicas.every(({ error, type }) => error || type === "none") && replicas.some(({ error }) => !error);
  const empty = absent && h("tr", h("td.absent", { colspan: replicas.length + 1 }, "This key does not exist yet."));
  const grid = h("table", { "aria-label": "Value on each node" }, h("thead", h("tr", h("td"), head)), h("tbody", body, empty));
  return h("div.table.comparison", { tabindex: 0, "data-focus": "comparison", style: { "--nodes": replicas.length } }, grid);
}

function summary({ error, type, size: amount, ttl_ms: ttl, preview_error: unread }) {
  if (error) return [" ", badge("No reply", "danger"), h("div.detail", error)];
  if (type === "none") return h("div.detail", "no such key");
  const extent = amount != null && (type === "string" ? size(amount) : plural(amount, NOUNS[type]));
  const parts = [type, extent, ttl != null && `expires in ${duration(Math.ceil(ttl / 1000) * 1000)}`];
  return [h("div.detail", parts.filter(Boolean).join(" · ")), unread && h("div.detail", `No preview: ${unread}`)];
}

function rowName({ type, name }) {
  if (type === "string") return h("span.muted", "value");
  return type === "list" ? h("span.muted.mono", `[${name.text}]`) : showSnippet(name);
}

function cell(replica, row, value) {
  if (replica.error || replica.preview_error) return h("span.muted", "unknown");
  if (value === null) return h("span.muted", "absent");
  return row.type === "set" ? "present" : showSnippet(value);
}
