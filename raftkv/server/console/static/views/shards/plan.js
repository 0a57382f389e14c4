/** The running plan: its progress, its ranges and the batches on their way. */

import { fill, h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { badge, card, facts } from "../../lib/ui.js";
import { shardName, showRange } from "./status.js";

const PHASES = { idle: "Closing moves", preparing: "Preparing", moving: "Moving", finishing: "Finishing" };
const MOVES = { frozen: ["Copying", "accent"], given: ["Handing over", "accent"], aborted: ["Aborted", "warn"] };
const RANGES_LISTED = 8;

export function createPlan() {
  const [phase, bar, done, details] = [h("span"), h("progress", { "aria-label": "Slots moved" }), h("span.numeric"), h("div")];
  const progress = h("div.row", bar, done);
  const element = card({ title: "Plan", actions: phase }, h("div.stack", progress, details));
  return {
    element,
    /** @param {import("./status.js").Status} status */
    update(status) {
      const { slots_total: total, slots_moved: moved } = status.progress;
      element.hidden = status.phase === "idle" && status.moves.length === 0;
      progress.hidden = total === 0;
      Object.assign(bar, { max: total || 1, value: moved });
      fill(phase, badge(PHASES[status.phase], "accent", { dot: true }));
      fill(done, `${count(moved)} of ${plural(total, "slot")} moved`);
      const targets = [...new Set(status.plan.map(({ target }) => target))];
      const overcome = status.errors.length === 0 && status.last_error;
      const rows = [
        ...targets.map((target) => [["To ", shardName(target)], ranges(status.plan.filter((item) => item.target === target))]),
        ["Open moves", status.moves.length > 0 ? status.moves.map(showMove) : "None"],
        overcome && ["Earlier error", overcome],
      ];
      fill(details, facts(rows.filter(Boolean)));
    },
  };
}

function ranges(transfers) {
  const listed = transfers.slice(0, RANGES_LISTED).map(({ first, last }) => showRange(first, last));
  const rest = transfers.length - listed.length;
  return listed.join(", ") + (rest > 0 ? ` and ${plural(rest, "more range")}` : "");
}

function showMove({ first, last, source, target, phase }) {
  return h("div.row", h("span", `${showRange(first, last)} from `, shardName(source), " to ", shardName(target)), badge(...MOVES[phase]));
}
