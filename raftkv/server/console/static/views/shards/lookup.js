/** Finds the slot of a key, and follows its owner. */

import { request } from "../../lib/api.js";
import { escapeBytes, toText, unescapeBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { href } from "../../lib/router.js";
import { badge, describeError, field } from "../../lib/ui.js";
import { isDown, shardName } from "./status.js";

/** @param {AbortSignal} signal @param {(slot: ?number) => void} onSlot */
export function createLookup(signal, onSlot) {
  const input = h("input.mono", { type: "search", placeholder: "{user:1}:name", spellcheck: "false", autocomplete: "off", oninput: locate });
  const result = h("output.row");
  let status, found, shown;
  let asking = new AbortController();

  async function locate() {
    asking.abort();
    asking = new AbortController();
    const key = unescapeBytes(input.value);
    const options = { body: { key: toText(key) }, signal: AbortSignal.any([signal, asking.signal]) };
    try {
      found = key.length > 0 ? { key, ...(await request("POST", "/shards/locate", options)) } : null;
    } catch (error) {
      if (options.signal.aborted) return;
      found = { error };
    }
    shown = null;
    onSlot(found?.slot ?? null);
    show();
  }

  function show() {
    if (!found || found.error) return fill(result, found && describeError(found.error));
    const { key, slot } = found;
    const owner = status.shards.find(({ ranges }) => ranges.some(([first, last]) => first <= slot && slot <= last));
    const number = owner?.number ?? found.shard;
    const target = status.plan.find(({ first, last }) => first <= slot && slot <= last)?.target ?? number;
    const down = owner !== undefined && isDown(owner);
    if (shown === [number, target, down].join()) return; // keeps the focus
    shown = [number, target, down].join();
    fill(
      result,
      h("span", `Slot ${slot} is on `, shardName(number)),
      target !== number && badge(`Moving to shard ${target}`, "accent"),
      down && badge("No quorum", "danger"),
      h("a", { href: href("data", { key: escapeBytes(key) }) }, "Open in Data"),
    );
  }

  return {
    element: h("div.row.slot-lookup", field("Find a key", input, { inline: true }), result),
    /** @param {import("./status.js").Status} current */
    update(current) {
      status = current;
      show();
    },
  };
}
