/** The Faults view: partition the cluster or move its leader, and watch the effect. */

import { mountCharts } from "../charts/charts.js";
import { command, request } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { confirm, toast } from "../lib/overlays.js";
import { session } from "../lib/session.js";
import { button, card, describeError, errorState, field, notice, select } from "../lib/ui.js";
import { createDiagram } from "./cluster/diagram.js";
import { watchCluster } from "./cluster/feed.js";
import { createCutList } from "./faults/cuts.js";
import { createLoad } from "./faults/load.js";
import { Narrator } from "./faults/narrator.js";

const DURATIONS = [[5, "for 5 seconds"], [15, "for 15 seconds"], [60, "for 1 minute"], [0, "until healed"]];

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export function mount(root, { signal, toolbar }) {
  let cluster = null;
  let seconds = 15;
  let listed = null;
  const narrator = new Narrator();
  const load = createLoad(signal);
  const cuts = createCutList(signal, heal);
  const linksOf = (id) => cluster.links.filter(({ a, b }) => a === id || b === id);
  const isIsolated = (id) => linksOf(id).length > 0 && linksOf(id).every((link) => link.state === "cut");
  const isCut = (a, b) => cluster.links.some((link) => link.a === a && link.b === b && link.state === "cut");
  const diagram = createDiagram({
    onNode: (id) => (isIsolated(id) ? heal(id) : cut(id)),
    onLink: (a, b) => (isCut(a, b) ? heal(a, b) : cut(a, b)),
    nodeLabel: (id) => `${isIsolated(id) ? "Reconnect" : "Isolate"} ${id}`,
    linkLabel: ({ a, b, state }) => `${state === "cut" ? "Heal" : "Cut"} the link between ${a} and ${b}`,
  });

  const story = h("div.fault-story", { role: "status" });
  const isolateLeader = button("Isolate the leader", { icon: "faults", disabled: true, onclick: () => cut(cluster.leader) });
  const transferLeader = button("Transfer leadership", { disabled: true, onclick: transfer });
  const healAll = button("Heal all", { icon: "check", disabled: !session.may("FAULT HEAL"), onclick: () => heal() });
  const duration = field("Cut", select(DURATIONS, seconds, (value) => (seconds = Number(value))), { inline: true });
  const picture = h("div.stack", diagram.element, h("p.muted.fault-hint", "Select a node or a link to cut or heal it."));
  const controls = h("div.stack", h("div.row", isolateLeader, transferLeader, healAll), picture, cuts.element);
  const left = h("div.stack", card({ title: "Network", actions: duration }, controls), load.element);
  const right = h("div.stack");
  const charts = mountCharts(right, signal, { minutes: 1 });
  fill(root, h("div.stack", story, h("div.fault-columns", left, right)));
  fill(toolbar, load.controls);
  watchCluster(signal, charts, update, (error) => fill(story, errorState(error)));

  function update(current, stale) {
    cluster = current;
    diagram.update(cluster, stale);
    const canAct = !stale && cluster.leader !== null && cluster.links.length > 0;
    isolateLeader.disabled = !canAct;
    transferLeader.disabled = !canAct || !session.may("RAFT.TRANSFER");
    const { tone, happened, next } = narrator.tell(cluster, load.running());
    // A screen reader announces every change.
    if (story.textContent !== `${happened} Try: ${next}`) fill(story, notice(tone, happened, " ", h("b", "Try: "), next));
    story.classList.toggle("stale", stale);
    const state = JSON.stringify([stale, cluster.members.map((member) => [member.error === null, member.state?.cut])]);
    if (state !== listed && !stale) cuts.refresh();
    listed = state;
    cuts.tick();
  }

  /** Cut one link, or without `peer` all links of `node`. */
  async function cut(node, peer) {
    const lasting = DURATIONS.find(([value]) => value === seconds)[1];
    const question = {
      title: peer ? `Cut the link between ${node} and ${peer}?` : `Isolate ${node}?`,
      body: h("p", `This blocks real traffic between nodes ${lasting}. Requests of other clients may fail too.`),
      action: peer ? "Cut" : "Isolate",
    };
    if (!(await confirm(question))) return;
    // Either end can cut a link, but only if it is up.
    if (peer && cluster.members.some(({ id, error }) => id === node && error !== null)) [node, peer] = [peer, node];
    await change("POST", { body: { node, peer, duration_ms: seconds * 1000 || null } });
  }

  function heal(node, peer) {
    return change("DELETE", { query: { node, peer } });
  }

  async function change(method, options) {
    try {
      const { errors } = await request(method, "/faults", { ...options, signal });
      for (const [id, reason] of Object.entries(errors)) toast(`${id} may still have cuts: ${reason}`, "warn");
    } catch (error) {
      if (!signal.aborted) toast(describeError(error), "danger");
    }
    await cuts.refresh();
  }

  async function transfer() {
    const { leader, members } = cluster;
    const voters = members.filter(({ id, voter }) => voter && id !== leader).map(({ id }) => [id, id]);
    const target = select([["", "The most up-to-date voter"], ...voters], "", () => {});
    const body = [h("p", `Writes pause briefly while ${leader} hands over.`), field("New leader", target)];
    if (!(await confirm({ title: "Transfer leadership?", body, action: "Transfer" }))) return;
    await command(["RAFT.TRANSFER", ...(target.value ? [target.value] : [])], { node: leader, signal });
  }
}
