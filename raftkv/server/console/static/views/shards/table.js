/** One row for each shard. */

import { h } from "../../lib/dom.js";
import { count, plural, size } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { badge, table } from "../../lib/ui.js";
import { isDown, shardName } from "./status.js";

const STATES = { joining: ["Joining", "accent"], active: ["Active", "ok"], draining: ["Draining", "warn"], retired: ["Retired", "neutral"] };

export function createTable() {
  const known = (shard, name) => (shard.error || shard.state === "retired" ? null : shard[name]);
  const element = table({
    label: "Shards",
    columns: [
      { title: "Shard", cell: ({ number }) => [shardName(number), number === session.shard && h("small", "serves this page")] },
      { title: "State", cell: state },
      { title: "Leader", cell: ({ leader, pinned_leader }) => [leader || "None", leader && leader === pinned_leader && h("small", "pinned")] },
      { title: "Nodes", cell: (shard) => shard.state !== "retired" && h("div.row", shard.members.map(node)) },
      { title: "Slots", numeric: true, cell: ({ slots }) => count(slots) },
      { title: "Keys", numeric: true, cell: (shard) => count(known(shard, "keys")) },
      { title: "Size", numeric: true, cell: (shard) => size(known(shard, "bytes")) },
    ],
  });
  return { element, update: (/** @type {import("./status.js").Status} */ { shards }) => element.update(shards) };
}

function state(shard) {
  if (isDown(shard)) return [badge("No quorum", "danger"), shard.state !== "active" && h("small", shard.state)];
  const waiting = shard.state === "draining" && shard.sessions > 0;
  return [badge(...STATES[shard.state]), waiting && h("small", `waits for ${plural(shard.sessions, "session")}`)];
}

function node({ node_id, client_address, voter, reachable, zone }) {
  const text = [node_id, zone, !voter && "learner", !reachable && "unreachable"].filter(Boolean).join(" · ");
  return Object.assign(badge(text, reachable ? "neutral" : "danger"), { title: client_address });
}
