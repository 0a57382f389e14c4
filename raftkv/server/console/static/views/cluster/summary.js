/** The cluster's health, what Raft is doing, and the main figures. */

import { fill, h } from "../../lib/dom.js";
import { count, dateTime, duration, time } from "../../lib/format.js";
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
      const { restorable_from_ms: first, restorable_to_ms: last } = cluster;
      const sentences = [last && `Restorable from ${dateTime(first)} to ${dateTime(last)}.`, known && explainBackups(known)].filter(Boolean);
      backups.hidden = sentences.length === 0;
      backups.dataset.tone = cluster.backup_problems.length > 0 || known?.age_s === null ? "warn" : "ok";
      fill(backups, h("span.dot"), sentences.join(" "));
    },
  };
}

/** @param {import("./feed.js").Backups} backups */
function explainBackups({ age_s: age, interval_s: interval, error }) {
  const last = age === null ? "No good backup yet" : `Last good backup ${age ? `${duration(age * 1000)} ago` : "just now"}`;
  return `${last}; one is due every ${duration(interval * 1000)}.${error ? ` The last attempt failed: ${error}` : ""}`;
}

function explainStale({ node, time_ms }) {
  const text = `${node}, which serves this page, has sent nothing since ${time(time_ms)}. This is the state at that time; the other nodes may be working.`;
  return { title: "Stale", tone: "warn", text };
}
