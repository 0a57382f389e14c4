/** Lists the writes that lost a conflict on any member, and restores them. */

import { request } from "../../lib/api.js";
import { showBytes } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { time } from "../../lib/format.js";
import { confirm, toast } from "../../lib/overlays.js";
import { session } from "../../lib/session.js";
import { badge, button, card, deniedState, emptyState, facts, member, notice, table } from "../../lib/ui.js";
import { comparisonTable } from "./comparison.js";
import { keyQuery, renderer, showSnippet } from "./parts.js";

const KEY_BYTES_SHOWN = 120;
const REASONS = {
  "older write": "A later write won",
  "other type": "A value of another type won",
  "popped twice": "Two nodes popped this element",
  "internal error": "The key is quarantined",
};

/** @param {import("./parts.js").Selection} selection @param {(changes: object) => void} choose */
export function createInbox(selection, choose) {
  const body = h("div");
  const only = h("input", { type: "checkbox", onchange: () => choose({ only: only.checked }) });
  const columns = [
    { title: "Key", cell: (conflict) => keyCell(conflict, choose) },
    { title: "Losing value", cell: (conflict) => [lostValue(conflict), origin(conflict.lost_on, conflict.lost_ms)] },
    { title: "Reason", cell: (conflict) => [REASONS[conflict.reason] ?? conflict.reason, origin(conflict.won_on, conflict.won_ms)] },
    { title: "Action", cell: (conflict) => action(conflict, selection) },
  ];
  const show = renderer(body, (inbox) => {
    if (!inbox) return deniedState("The inbox needs the command CRDT.CONFLICTS and read access to all keys.");
    const text = "When two nodes write the same string or field concurrently, the later write wins and the other appears here.";
    const notes = [
      inbox.more && `Only the newest ${inbox.rows.length} conflicts are shown.`,
      inbox.missing.length > 0 && `The conflicts of ${inbox.missing.join(", ")} could not be read.`,
    ].filter(Boolean);
    return [
      table({ label: "Conflict inbox", columns, rows: inbox.rows, empty: emptyState({ title: "No conflicts", text }) }),
      notes.length > 0 && h("p.footnote", notes.join(" ")),
    ];
  });
  return {
    element: card({ title: "Conflict inbox", actions: h("label.row", only, "Only this key"), flush: true }, h("div.inbox", body)),
    update({ conflicts: rows, more_conflicts: more, members, denied: hidden }) {
      const missing = members.filter((found) => found.error || found.conflicts_error).map(({ node }) => node);
      show(hidden.includes("conflicts") ? null : { rows, more, missing });
    },
  };
}

function keyCell({ id, key, type, element }, choose) {
  const onclick = (event) => {
    choose({ key });
    event.target.closest(".view").scrollTo(0, 0);
  };
  const attributes = { type: "button", title: "Compare this key", "data-focus": `key ${id}`, onclick };
  return [h("button.link", attributes, showBytes(key, { limit: KEY_BYTES_SHOWN })), h("div.detail", type, element && [" · ", showSnippet(element)])];
}

function lostValue({ type, reason, value }) {
  const recorded = type === "string" || reason === "older write" || reason === "popped twice";
  return recorded ? showSnippet(value) : h("span.muted", "not recorded");
}

function origin(node, epochMs) {
  const age = Date.now() - epochMs;
  const when = age < 86_400_000 ? time(epochMs) : new Date(epochMs).toLocaleString("en-GB");
  return h("div.detail", node && ["on ", member(node), " "], `at ${when}`);
}

function action(conflict, selection) {
  if (conflict.state === "current") return badge("Current value", "ok");
  if (conflict.state === "unrestorable") return h("span.muted", "Cannot be restored");
  if (!session.may("CRDT.RESTORE")) return h("span.muted", "No permission");
  const onclick = () => restore(conflict, selection.db);
  return button("Restore", { small: true, "data-focus": `restore ${conflict.id}`, onclick });
}

/** Show what the losing value would replace, and restore it if that is still there after the user has confirmed. */
async function restore(conflict, db) {
  const { key, id, element, type } = conflict;
  for (let changed = false; ; changed = true) {
    const { comparison } = await request("GET", "/eventual", { query: { db, ...keyQuery(key) } });
    if (!comparison) throw new Error("Your ACL rules do not allow reading this key.");
    const known = comparison.replicas.filter(({ error }) => !error);
    const node = conflict.recorded_by.find((name) => known.some((replica) => replica.node === name));
    if (!node) throw new Error(`The losing value is only on ${conflict.recorded_by.join(", ")}, which did not reply.`);
    const unknown = comparison.replicas.filter(({ error }) => error).map((replica) => replica.node);
    const affected = comparison.rows.filter((row) => element && JSON.stringify(row.name) === JSON.stringify(element));
    const body = h(
      "div.stack.eventual-restore",
      changed && notice("danger", "The key changed while you were deciding, so nothing was restored. This is its new value."),
      facts([["Key", showBytes(key, { limit: KEY_BYTES_SHOWN })], element && [type === "hash" ? "Field" : "Member", showSnippet(element)], ["Restore", showSnippet(conflict.value)]].filter(Boolean)),
      h("p", `The value is written on ${node} and replicates to all nodes. The key now holds:`),
      comparisonTable({ ...comparison, rows: affected.length > 0 ? affected : comparison.rows }),
      element && affected.length === 0 && !comparison.complete && notice("warn", "The element is beyond this preview, and may have been written since the conflict."),
      !comparison.converged && notice("warn", "The nodes have not converged, so this write may cause another conflict."),
      unknown.length > 0 && notice("warn", `${unknown.join(", ")} did not reply, and may have a newer value.`),
    );
    if (!(await confirm({ title: "Restore the losing value?", body, action: "Restore" }))) return;
    const digests = Object.fromEntries(known.map((replica) => [replica.node, replica.digest]));
    try {
      await request("POST", "/eventual/restore", { query: { db }, body: { key, id, node, digests } });
      return toast(`Restored on ${node}.`);
    } catch (error) {
      if (error.code !== "CONFLICT") throw error;
    }
  }
}
