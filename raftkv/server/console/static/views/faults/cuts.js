/** The list of cut links, each with its remaining time and a button that heals it. */

import { request } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import * as format from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { button, describeError, notice } from "../../lib/ui.js";

/**
 * @param {AbortSignal} signal @param {(node: string, peer: string) => Promise<void>} heal
 * @returns {{element: HTMLElement, refresh: () => Promise<void>, tick: () => void}} `tick` updates the countdowns
 */
export function createCutList(signal, heal) {
  const element = h("div");
  let countdowns = [];
  let requests = 0;

  async function refresh() {
    const number = ++requests;
    const { cuts, error } = await request("GET", "/faults", { signal }).catch((error) => ({ error }));
    if (signal.aborted || number !== requests) return;
    if (error) return fill(element, notice("warn", `The cuts cannot be listed: ${describeError(error)}`));
    countdowns = [];
    const rows = cuts.map(({ node, peer, remaining_ms: ms }) => {
      const left = h("span.spacer.muted", "until healed");
      if (ms !== null) countdowns.push({ left, end: performance.now() + ms });
      const options = { small: true, disabled: !session.may("FAULT REMOVE"), "aria-label": `Heal ${node} – ${peer}` };
      return h("li", h("b", `${node} – ${peer}`), left, button("Heal", { ...options, onclick: () => heal(node, peer) }));
    });
    fill(element, rows.length ? h("ul.fault-list", { "aria-label": "Cut links" }, rows) : h("p.muted", "No link is cut."));
    tick();
  }

  function tick() {
    for (const { left, end } of countdowns) {
      left.textContent = `heals in ${format.duration(1000 * Math.max(1, Math.ceil((end - performance.now()) / 1000)))}`;
    }
  }

  return { element, refresh, tick };
}
