/** The Cluster view: what Raft is doing now, and the state of each member. */

import { mountCharts } from "../charts/charts.js";
import { fill, h } from "../lib/dom.js";
import { card, errorState, loadingState, streamBadge } from "../lib/ui.js";
import { createDiagram } from "./cluster/diagram.js";
import { watchCluster } from "./cluster/feed.js";
import { createLogs } from "./cluster/logs.js";
import { createMembers } from "./cluster/members.js";
import { createPlacement } from "./cluster/placement.js";
import { createSummary } from "./cluster/summary.js";
import { createTiering } from "./cluster/tiering.js";

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export function mount(root, { signal, toolbar }) {
  const [summary, diagram, logs, members, placement, tiering, consoles] = [
    createSummary(),
    createDiagram(),
    createLogs(),
    createMembers(),
    createPlacement(),
    createTiering(),
    createConsoleLinks(),
  ];
  const placeholder = h("div", loadingState("Asking the nodes…"));
  const top = h(
    "div.stack",
    { hidden: true },
    summary.element,
    placement.warnings,
    h("div.grid.cluster-pictures", card({ title: "Nodes and links" }, diagram.element), card({ title: "Replicated log" }, logs.element)),
  );
  const bottom = h("div.stack", { hidden: true }, card({ title: "Nodes", flush: true }, members.element), placement.element, tiering.element);
  const freshness = h("span", streamBadge("connecting"));
  fill(toolbar, consoles.element, freshness);
  const charts = h("div");
  fill(root, placeholder, top, charts, bottom);

  const show = (loaded) => {
    placeholder.hidden = loaded;
    top.hidden = bottom.hidden = !loaded;
  };
  watchCluster(
    signal,
    mountCharts(charts, signal),
    (cluster, stale) => {
      for (const part of [summary, diagram, logs, members, placement, tiering, consoles]) part.update(cluster, stale);
      fill(freshness, streamBadge(stale ? "reconnecting" : "live"));
      show(true);
    },
    (error) => {
      fill(placeholder, errorState(error));
      fill(freshness);
      show(false);
    },
  );
}

/** Links to the other members' consoles. They stay when the serving node is lost, which is when they are needed. */
function createConsoleLinks() {
  const element = h("span.row.muted");
  let shown;
  return {
    element,
    /** @param {import("./cluster/feed.js").Cluster} cluster */
    update({ node, members }) {
      const others = members.filter(({ id, error, console_url }) => id !== node && !error && console_url);
      const current = others.map(({ console_url }) => console_url).join();
      if (shown === current) return; // keeps the focus
      shown = current;
      const links = others.map(({ id, console_url }) => h("a", { href: console_url, "aria-label": `Console of ${id}` }, id));
      fill(element, links.length > 0 && ["Other consoles:", links]);
    },
  };
}
