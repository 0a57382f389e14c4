/** The controls of the built-in load. The node runs it only while its response is open, so it ends with the page. */

import { ApiError, send } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import * as format from "../../lib/format.js";
import { messages } from "../../lib/live.js";
import { session } from "../../lib/session.js";
import { badge, button, card, describeError, field, member, notice, select } from "../../lib/ui.js";

const RATES = [30, 300, 1000].map((rate) => [rate, `${format.count(rate)} commands/s`]);
const MINUTES = 5;

/** @param {AbortSignal} signal @returns {{controls: HTMLElement[], element: HTMLElement, running: () => boolean}} */
export function createLoad(signal) {
  /** @type {?AbortController} */
  let run = null;
  let rate = 300;
  const allowed = session.may("SET", "GET");
  const rates = select(RATES, rate, (value) => (rate = Number(value)));
  const toggle = button("Start load", { kind: "primary", disabled: !allowed, onclick: () => void (run ? run.abort() : start()) });
  const [state, clients, problem] = [h("span"), h("ul.fault-list", { hidden: true }), h("div", { hidden: true })];
  const about = allowed
    ? `One client per node sends SET and GET for up to ${MINUTES} minutes, or until you leave this view. ` +
      "Its keys, raftkv:load:* in database 0, expire by themselves."
    : "The load needs the permission to run SET and GET.";
  const controls = [field("Load", rates, { inline: true }), toggle];

  async function start() {
    run = new AbortController();
    const stopped = AbortSignal.any([signal, run.signal]);
    [toggle.textContent, rates.disabled, problem.hidden] = ["Stop load", true, true];
    try {
      const response = await send("POST", "/faults/load", { body: { rate, seconds: MINUTES * 60 }, signal: stopped });
      for await (const { name, data } of messages(response)) {
        if (name === "problem") throw new ApiError(JSON.parse(data));
        if (data) show(JSON.parse(data));
      }
    } catch (error) {
      problem.hidden = stopped.aborted;
      fill(problem, notice("danger", `The load has stopped: ${describeError(error)}`));
    }
    run = null;
    [toggle.textContent, rates.disabled, clients.hidden] = ["Start load", false, true];
    fill(state);
  }

  function show(progress) {
    fill(state, badge(`${format.duration(progress.remaining_s * 1000)} left`, "ok", { dot: true }));
    const rows = progress.clients.map(({ node, succeeded, failed, error }) =>
      h(
        "li",
        { "data-client": node },
        member(node),
        h("span.spacer.muted", `${format.count(succeeded)} succeeded, ${format.count(failed)} failed`),
        error && h("span", { title: error }, badge(error.split(" ")[0], "danger")),
      ),
    );
    fill(clients, rows);
    clients.hidden = false;
  }

  const body = h("div.stack", problem, clients, h("p.muted", about));
  return { controls, element: card({ title: "Load", actions: state }, body), running: () => run !== null };
}
