/** The health of all shards, their totals, and what is wrong. */

import { fill, h } from "../../lib/dom.js";
import { count, plural, size, time } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { notice, stat } from "../../lib/ui.js";
import { SLOTS, isDown } from "./status.js";

const sum = (shards, name) => shards.reduce((total, shard) => total + shard[name], 0);
const names = (shards) => `${shards.length > 1 ? "shards" : "shard"} ${shards.map(({ number }) => number).join(", ")}`;

export function createSummary() {
  const headline = h("div.cluster-status", { role: "status" });
  const figures = h("div.cluster-figures");
  const problems = h("div.stack.shard-problems");
  let shown, received;
  return {
    element: [h("section.card.cluster-summary", headline, figures), problems],
    /** @param {import("./status.js").Status} status @param {boolean} stale */
    update(status, stale) {
      if (!stale) received = Date.now();
      const shards = status.shards.filter(({ state }) => state !== "retired");
      const atLeast = shards.some(({ error }) => error) ? "≥ " : "";
      figures.classList.toggle("stale", stale);
      fill(
        figures,
        stat("Shards", `${shards.filter((shard) => !isDown(shard)).length} of ${shards.length}`),
        stat("Keys", atLeast + count(sum(shards, "keys"))),
        stat("Size", atLeast + size(sum(shards, "bytes"))),
      );
      const [title, tone, text] = stale ? explainStale(received) : explain(status, shards);
      const risks = shards.filter(({ zone_warning }) => zone_warning).map(({ number, zone_warning }) => `Shard ${number}: ${zone_warning}`);
      const doubts = shards.filter(({ in_doubt }) => in_doubt.length > 0).map(explainDoubt);
      const reasons = shards.flatMap(({ number, reasons }) => reasons.map((reason) => `Shard ${number}: ${reason}`));
      const warnings = [...status.errors, ...reasons, ...doubts, ...risks];
      // A screen reader announces every replacement.
      const current = [text, ...warnings].join("\n");
      if (shown === current) return;
      shown = current;
      fill(headline, h("h2", { "data-tone": tone }, h("span.dot"), title), h("p", text));
      fill(problems, warnings.map((warning) => notice("warn", warning)));
    },
  };
}

function explain({ phase, health, reasons }, shards) {
  const down = shards.filter(isDown);
  const lost = sum(down, "slots");
  if (down.length > 0) {
    const slots = lost > 0 ? ` ${count(lost)} of the ${count(SLOTS)} slots cannot be served from here.` : "";
    const plans = down.some(({ number }) => number === 0) ? " Without shard 0, no plan can start or finish." : "";
    return [lost > 0 ? "No quorum" : "Degraded", lost > 0 ? "danger" : "warn", `${session.node} reaches no working leader of ${names(down)}.${slots}${plans}`];
  }
  const text = `Every shard has a leader, but there ${reasons.length > 1 ? "are problems" : "is a problem"}.`;
  if (health !== "healthy") return health === "degraded" ? ["Degraded", "warn", text] : ["Unavailable", "danger", text];
  if (phase !== "idle") return ["Rebalancing", "accent", "Slots are moving in batches. Writes to a batch wait until it has arrived."];
  return ["Healthy", "ok", "Every shard has a leader, and no slots are moving."];
}

function explainDoubt({ number, in_doubt }) {
  const deciders = [...new Set(in_doubt.map(({ decider }) => decider))].map((decider) => ({ number: decider }));
  return `Shard ${number}: the keys of ${plural(in_doubt.length, "transaction")} stay locked, waiting for ${names(deciders)}.`;
}

function explainStale(received) {
  return ["Stale", "warn", `${session.node}, which serves this page, has sent nothing since ${time(received)}. This is the state at that time.`];
}
