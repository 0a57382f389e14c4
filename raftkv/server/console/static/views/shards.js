/** The Shards view: who owns which slots, how each shard is doing, and what is moving. */

import { fill, h } from "../lib/dom.js";
import { watchState } from "../lib/live.js";
import { card, errorState, loadingState, streamBadge } from "../lib/ui.js";
import { createLookup } from "./shards/lookup.js";
import { createPlan } from "./shards/plan.js";
import { createStrip } from "./shards/strip.js";
import { createSummary } from "./shards/summary.js";
import { createTable } from "./shards/table.js";

/** The node pauses for two seconds between states, and may wait several more for a shard that is down. */
const SILENCE_MS = 10_000;

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export function mount(root, { signal, toolbar }) {
  const [summary, strip, shards, plan] = [createSummary(), createStrip(), createTable(), createPlan()];
  const lookup = createLookup(signal, strip.mark);
  const placeholder = h("div", loadingState("Asking the shards…"));
  const details = h(
    "div.stack",
    card({ title: "Slots" }, h("div.stack", strip.element, lookup.element)),
    plan.element,
    card({ title: "Shards", flush: true }, shards.element),
  );
  const content = h("div.stack", { hidden: true }, summary.element, details);
  fill(toolbar, streamBadge("connecting"));
  fill(root, placeholder, content);

  let shown;
  watchState("/shards/events", {
    signal,
    silenceMs: SILENCE_MS,
    onValue(status, stale) {
      summary.update(status, stale);
      details.classList.toggle("stale", stale);
      fill(toolbar, streamBadge(stale ? "reconnecting" : "live"));
      [placeholder.hidden, content.hidden] = [true, false];
      const current = JSON.stringify(status);
      if (shown === current) return; // keeps tooltips and selected text
      shown = current;
      for (const part of [strip, lookup, plan, shards]) part.update(status);
    },
    onError(error) {
      fill(placeholder, errorState(error));
      fill(toolbar);
      [placeholder.hidden, content.hidden] = [false, true];
    },
  });
}
