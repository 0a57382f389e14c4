/** All slots from left to right, colored by owner, and below them by the plan's target. */

import { fill, h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { SLOTS, isDown, shardColor, showRange } from "./status.js";

const share = (slots) => `${(100 * slots) / SLOTS}%`;
/** A narrower range has no room for its shard's number. */
const LABELED_SLOTS = SLOTS / 25;

export function createStrip() {
  const owners = h("div.slot-owners", { role: "img" });
  const targets = h("div.slot-targets", { "aria-hidden": true });
  const marker = h("div.slot-marker", { hidden: true });
  const axis = h("div.slot-axis", { "aria-hidden": true }, [0, 4096, 8192, 12_288, SLOTS - 1].map((slot) => h("span", slot)));
  return {
    element: h("div.slot-strip", owners, targets, marker, axis),
    /** @param {import("./status.js").Status} status */
    update({ shards, plan }) {
      owners.ariaLabel = shards.map(({ number, slots }) => `Shard ${number} owns ${plural(slots, "slot")}`).join(". ");
      fill(owners, shards.map((shard) => shard.ranges.map(([first, last]) => owned(shard, first, last))));
      fill(targets, plan.map(({ first, last, target }) => range(first, last, target, `planned for shard ${target}`)));
    },
    /** Point at a slot. @param {?number} slot */
    mark(slot) {
      marker.hidden = slot === null;
      marker.style.left = share(slot + 0.5);
    },
  };
}

function owned(shard, first, last) {
  const element = range(first, last, shard.number, `shard ${shard.number}${isDown(shard) ? ", no quorum" : ""}`);
  element.classList.toggle("down", isDown(shard));
  if (last - first >= LABELED_SLOTS) element.append(shard.number);
  return element;
}

function range(first, last, shard, text) {
  const style = { left: share(first), width: share(last + 1 - first), "--shard": shardColor(shard) };
  return h("div", { style, "data-shard": shard, title: `${showRange(first, last)}: ${text}` });
}
