/** The end of each member's Raft log, one cell per entry, aligned by index. */

import { fill, h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { nodeColor } from "../../lib/ui.js";

const CELLS = 16;
const KINDS = { committed: "Committed", appended: "Not yet committed", missing: "No entry" };

/** @returns {{element: HTMLElement, update: (cluster: import("./feed.js").Cluster, stale: boolean) => void}} */
export function createLogs() {
  const rows = h("div.log-rows");
  const legend = Object.entries(KINDS).map(([kind, text]) => h("span", h("i.log-entry", { class: kind }), text));
  const note = h("p.muted", "Every node applies the same committed entries in the same order, and so holds the same data.");
  const element = h("figure.logs", note, rows, h("figcaption.legend", legend));
  return {
    element,
    update({ members }, stale) {
      const last = Math.max(CELLS, ...members.map(({ state }) => state?.last_index ?? 0));
      const first = last - CELLS + 1;
      const axis = h("div.log-axis", h("span", count(first)), h("span", `index ${count(last)}`));
      element.classList.toggle("stale", stale);
      fill(rows, members.map((member) => [h("span.truncate", member.id), row(member, first)]), axis);
    },
  };
}

/** @param {import("./feed.js").Member} member @param {number} first */
function row({ id, state, error }, first) {
  if (!state) return h("div.log-note", "Unknown");
  if (first > 1 && state.last_index < first) {
    return h("div.log-note", `${error ? "Last seen at" : "Behind, at"} index ${count(state.last_index)}`);
  }
  const kind = (index) => (index > state.last_index ? "missing" : index > state.commit_index ? "appended" : "committed");
  const cells = Array.from({ length: CELLS }, (_, at) => h("i.log-entry", { class: kind(first + at) }));
  const label = `${id} has ${count(state.last_index)} entries, ${count(state.commit_index)} committed`;
  const attributes = { class: error && "stale", role: "img", "aria-label": label, style: { "--member": nodeColor(id) } };
  return h("div.log-cells", attributes, cells);
}
