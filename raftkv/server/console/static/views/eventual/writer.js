/** A form that writes to the selected key on one member. */

import { command } from "../../lib/api.js";
import { showBytes, unescapeBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { confirm } from "../../lib/overlays.js";
import { session } from "../../lib/session.js";
import { button, describeError, field, nodeSelect, notice, select } from "../../lib/ui.js";

/** The arguments of each command, after the key. */
const ARGUMENTS = {
  SET: ["Value"],
  INCRBY: ["Increment"],
  HSET: ["Field", "Value"],
  HDEL: ["Field"],
  SADD: ["Member"],
  SREM: ["Member"],
  ZADD: ["Score", "Member"],
  RPUSH: ["Element"],
  LSET: ["Index", "Element"],
  DEL: [],
};

/** Return null if the user may not write. @param {import("./parts.js").Selection} selection */
export function createWriter(selection) {
  const names = Object.keys(ARGUMENTS).filter((name) => session.may(name));
  if (names.length === 0) return null;
  const node = nodeSelect(session.node, () => {});
  const name = select(names.map((item) => [item, item]), names[0], showArguments);
  const [inputs, outcome] = [h("div.arguments"), h("div.outcome", { role: "status" })];
  const submit = button("Write", { kind: "primary", type: "submit", onclick: write });
  showArguments(name.value);

  function showArguments(chosen) {
    fill(inputs, ARGUMENTS[chosen].map((label) => field(label, h("input.mono", { autocomplete: "off", spellcheck: "false" }))));
  }

  async function write() {
    const [verb, target, { db, key }] = [name.value, node.value, selection];
    const words = Array.from(inputs.querySelectorAll("input"), (input) => unescapeBytes(input.value));
    fill(outcome);
    try {
      if (!(await mayDiscard(verb, key, { node: target, db }))) return;
      await command([verb, key, ...words], { node: target, db });
      fill(outcome, h("span.muted", `${target} accepted ${verb}.`));
    } catch (error) {
      fill(outcome, notice("danger", describeError(error)));
    }
  }

  const onsubmit = (event) => event.preventDefault();
  return h("form.writer", { onsubmit }, field("Write on", node), field("Command", name), inputs, submit, outcome);
}

/** Ask before a write that discards a whole container, or deletes the key. */
async function mayDiscard(verb, key, where) {
  if (verb !== "DEL" && verb !== "SET") return true;
  const type = session.may("TYPE") ? await command(["TYPE", key], where) : "key";
  if (type === "none" || (verb === "SET" && type === "string")) return true;
  const action = verb === "DEL" ? "Delete" : "Replace";
  const body = h("p", `${verb} discards the ${type} `, showBytes(key), ` on ${where.node}, and then on every node.`);
  return confirm({ title: `${action} this key?`, body, action });
}
