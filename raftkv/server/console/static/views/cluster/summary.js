/** The cluster's health, what Raft is doing, and the main figures. */

import { fill, h } from "../../lib/dom.js";
import { count, duration, time } from "../../lib/format.js";
import { stat } from "../../lib/ui.js";
import { connectedVoters, explain } from "./explain.js";

/** @returns {{element: HTMLElement, update: (cluster: import("./feed.js").Cluster, stale: boolean) => void}} */
export function createSummary() {
  const status = h("div.cluster-status", { role: "status" });
  const figures = h("div.cluster-figures");
  const backups = h("p.cluster-backups", { hidden: true });
  let shown = "";
  return {
    element: h("section.card.cluster-summary", status, figures, backups),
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
      const known = cluster.members.find((member) => member.id === cluster.node)?.resources?.backups;
      backups.hidden = !known;
      if (known) {
        const { tone, text } = explainBackups(known);
        backups.dataset.tone = tone;
        fill(backups, h("span.dot"), text);
      }
    },
  };
}

/** @param {import("./feed.js").Backups} backups */
function explainBackups({ age_s: age, interval_s: interval, error }) {
  const last = age === null ? "No good backup yet" : `Last good backup ${age ? `${duration(age * 1000)} ago` : "just now"}`;
  const text = `${last}; one is due every ${duration(interval * 1000)}.${error ? ` The last attempt failed: ${error}` : ""}`;
  return { tone: age !== null && age > 2 * interval ? "danger" : error || age === null ? "warn" : "ok", text };
}

function explainStale({ node, time_ms }) {
  const text = `${node}, which serves this page, has sent nothing since ${time(time_ms)}. This is the state at that time; the other nodes may be working.`;
  return { title: "Stale", tone: "warn", text };
}
