/** The cluster's health, what Raft is doing, and the main figures. */

import { fill, h } from "../../lib/dom.js";
import { count, time } from "../../lib/format.js";
import { stat } from "../../lib/ui.js";
import { connectedVoters, explain } from "./explain.js";

/** @returns {{element: HTMLElement, update: (cluster: import("./feed.js").Cluster, stale: boolean) => void}} */
export function createSummary() {
  const status = h("div.cluster-status", { role: "status" });
  const figures = h("div.cluster-figures");
  let shown = "";
  return {
    element: h("section.card.cluster-summary", status, figures),
    update(cluster, stale) {
      const { title, tone, text } = stale ? explainStale(cluster) : explain(cluster);
      // A screen reader announces every replacement.
      if (shown !== text) fill(status, h("h2", { "data-tone": tone }, h("span.dot"), title), h("p", (shown = text)));
      figures.classList.toggle("stale", stale);
      fill(
        figures,
        stat("Leader", cluster.leader ?? "None"),
        stat("Term", count(cluster.term)),
        stat("Commit index", count(cluster.commit_index)),
        stat("Voters", `${connectedVoters(cluster)} of ${cluster.voters}`),
      );
    },
  };
}

function explainStale({ node, time_ms }) {
  const text = `${node}, which serves this page, has sent nothing since ${time(time_ms)}. This is the state at that time; the other nodes may be working.`;
  return { title: "Stale", tone: "warn", text };
}
