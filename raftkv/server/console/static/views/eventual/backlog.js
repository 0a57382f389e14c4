/** Shows what each member has yet to send to each other member, and partitions the cluster where faults are enabled. */

import { command } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { duration, plural } from "../../lib/format.js";
import { confirm } from "../../lib/overlays.js";
import { session } from "../../lib/session.js";
import { badge, button, card, deniedState, field, member, nodeSelect } from "../../lib/ui.js";
import { renderer } from "./parts.js";

/** Idle members confirm their progress only now and then, so a smaller lag means nothing. */
const LAG_SHOWN_MS = 3000;

export function createBacklog() {
  const body = h("div");
  const show = renderer(body, (members) => (members ? matrix(members) : deniedState("It needs the command CRDT.STATUS.")));
  const faults = session.faults && session.may("FAULT CUT", "FAULT HEAL") && session.members.length > 1;
  const hint = faults
    ? "To cause a conflict, isolate a node, write different values on both sides, and heal."
    : !session.faults && ["To partition the cluster from here, start the nodes with ", h("code", "--faults"), "."];
  return {
    element: card({ title: "Replication backlog", actions: faults && controls(), flush: true }, body, hint && h("p.footnote", hint)),
    update: (state) => show(state.denied.includes("backlog") ? null : state.members),
  };
}

function controls() {
  const node = nodeSelect(session.members.at(-1), () => {});
  async function isolate() {
    const body = h("p", `${node.value} loses its links to all other nodes until you heal them. Meanwhile it serves only eventual databases.`);
    if (await confirm({ title: `Isolate ${node.value}?`, body, action: "Isolate" })) await command(["FAULT", "CUT", "*"], { node: node.value });
  }
  const heal = () => Promise.all(session.members.map((id) => command(["FAULT", "HEAL"], { node: id })));
  return h("div.row", field("Node", node, { inline: true }), button("Isolate", { icon: "faults", onclick: isolate }), button("Heal all", { onclick: heal }));
}

function matrix(members) {
  const head = h("tr", h("td"), members.map(({ node }) => h("th", { scope: "col" }, "to ", member(node))));
  const rows = members.map((from) => {
    const cells = from.error
      ? h("td", { colspan: members.length }, badge("No reply", "danger"), " ", h("span.muted", from.error))
      : members.map((to) => h("td", { "data-link": `${from.node} ${to.node}` }, link(from, to)));
    return h("tr", h("th", { scope: "row" }, "from ", member(from.node)), cells);
  });
  const grid = h("table", { "aria-label": "Replication backlog" }, h("thead", head), h("tbody", rows));
  return h("div.table.comparison", { tabindex: 0, "data-focus": "backlog", style: { "--nodes": members.length } }, grid);
}

function link(from, to) {
  const sent = from.backlog.find((peer) => peer.member === to.node);
  if (!sent) return h("span.muted", "–");
  // Only the receiver knows how old its copy of the sender's writes is.
  const lag = to.backlog.find((peer) => peer.member === from.node)?.behind_ms;
  const busy = sent.pending > 0 || sent.whole_shards_waiting > 0;
  const details = [
    sent.pending > 0 && `≤ ${plural(sent.pending, "operation")} waiting`,
    sent.whole_shards_waiting > 0 && `full sync of ${plural(sent.whole_shards_waiting, "stripe")}`,
    lag >= LAG_SHOWN_MS && `${duration(Math.round(lag / 1000) * 1000)} behind`,
    ["excused", "abandoned"].includes(sent.retention) && sent.retention,
  ].filter(Boolean);
  const state = !sent.connected ? ["Disconnected", "danger"] : busy ? ["Sending", "accent"] : ["Idle", "ok"];
  return [badge(...state), details.length > 0 && h("div.detail", details.join(" · "))];
}
