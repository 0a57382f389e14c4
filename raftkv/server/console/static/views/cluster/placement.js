/** Each member's zone and leader priority, the round-trip times between the members, and warnings about them. */

import { fill, h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { card, member, notice, table } from "../../lib/ui.js";

/** @returns {{element: HTMLElement, warnings: HTMLElement, update: (cluster: import("./feed.js").Cluster, stale: boolean) => void}} */
export function createPlacement() {
  const body = h("div");
  const element = card({ title: "Zones and round-trip times", flush: true }, body);
  const warnings = h("div.stack", { hidden: true });
  let names, rows, shown;
  return {
    element,
    warnings,
    update(cluster, stale) {
      const ids = cluster.members.map(({ id }) => id);
      if (names !== ids.join()) fill(body, (rows = createTable(ids)));
      names = ids.join();
      element.hidden = ids.length < 2 && !cluster.members.some(({ state }) => state?.zone);
      rows.classList.toggle("stale", stale);
      rows.update(cluster.members.map((item) => ({ ...item, links: cluster.links.filter(({ a, b }) => a === item.id || b === item.id) })));
      // A screen reader announces every replacement.
      if (shown !== cluster.warnings.join()) fill(warnings, cluster.warnings.map((text) => notice("warn", text)));
      shown = cluster.warnings.join();
      warnings.hidden = !shown;
    },
  };
}

function createTable(ids) {
  const element = table({
    label: "Zones and round-trip times",
    columns: [
      { title: "Node", cell: ({ id }) => member(id) },
      { title: "Zone", cell: ({ state }) => state?.zone ?? "–" },
      { title: "Leader priority", numeric: true, cell: ({ state }) => count(state?.leader_priority) },
      ...ids.map((to) => ({ title: `To ${to}`, numeric: true, cell: ({ id, links }) => (id === to ? "" : roundTrip(links, to)) })),
    ],
  });
  element.tabIndex = 0; // it scrolls in a narrow window
  return element;
}

function roundTrip(links, to) {
  const ms = links.find(({ a, b, state }) => (a === to || b === to) && state === "up")?.round_trip_ms ?? null;
  return ms === null ? "–" : `${ms.toFixed(1)} ms`;
}
