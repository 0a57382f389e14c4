/** Edits and removals. Each is a compare-and-set, and shows both versions if the stored one has changed. */

import { toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { confirm, dialog, toast } from "../../lib/overlays.js";
import { button, describeError, notice } from "../../lib/ui.js";
import { createForm } from "./form.js";
import { indentJson, utf8 } from "./formats.js";
import { bytesOf, checked, isClipped, transact } from "./requests.js";
import { cell, showText } from "./viewer.js";

/**
 * @typedef {import("./requests.js").Command} Command
 * @typedef {import("./requests.js").Expectation & {changed?: string}} Check `changed` replaces the two versions with
 *   a sentence, for a reply that is not the edited value
 *
 * @typedef {object} Change
 * @property {Command[]} commands
 * @property {Check[]} [expect]
 * @property {Uint8Array} [mine] the user's version of what the checks read; by default, the last field
 * @property {(replies: any[]) => string | false} [refusal] says why the commands did nothing, if so
 *
 * @typedef {object} Edit
 * @property {string} title
 * @property {import("./form.js").Field[]} fields
 * @property {string} [repeat] see `createForm`
 * @property {number} [focus] the index of the field that gets the focus
 * @property {(...values: Uint8Array[]) => Change} change may throw an Error with a message for the user
 *
 * @typedef {Change & {title: string, shown: import("./requests.js").Preview, text?: string}} Removal
 */

const EVENTUAL =
  "This database is eventual, so saving can check only this node's replica. A concurrent write on another node is " +
  "merged later, and an overwritten value then appears in the conflict inbox.";
export const KEY_GONE = "The key no longer exists.";

/** Notices a key that has expired or was deleted. A write would create it again, without its TTL. @returns {Check} */
export const keyExists = (key) => ({ command: ["EXISTS", key], reply: 1, changed: `${KEY_GONE} Saving creates it without a TTL.` });

const identity = (command) => JSON.stringify(command.map((word) => (word instanceof Uint8Array ? toText(word) : word)));

/** @param {string} title @param {import("./requests.js").Preview} reply */
function version(title, reply) {
  const absent = reply === null ? "Does not exist" : reply.error;
  const bytes = absent ? null : bytesOf(reply);
  const json = bytes && /^[[{]/.test(utf8(bytes) ?? "") && indentJson(utf8(bytes));
  const content = absent ? h("span.muted", absent) : json || showText(bytes);
  const heading = h("h3", title, isClipped(reply) && h("span.muted", ` (start of ${size(reply.length)})`));
  return h("div.value-version", heading, h("pre.value-content", { tabindex: 0, role: "region", "aria-label": title }, content));
}

/** Return the checks that failed, each with its `actual` reply. @param {Check[]} checks */
function failed(checks, actual) {
  const content = (reply) => JSON.stringify(reply?.sha256 ?? reply);
  const all = checks.map((check, at) => ({ ...check, actual: actual[at] }));
  return all.filter((check) => content(check.reply) !== content(check.actual));
}

/** Throw if the commands failed. Otherwise show what they overwrote in an eventual database, if anything. */
function finish(/** @type {Change} */ change, /** @type {import("./requests.js").Outcome} */ outcome) {
  checked(outcome.replies);
  const refusal = change.refusal?.(outcome.replies);
  if (refusal) throw new Error(refusal);
  if (outcome.actual === null) return;
  const lost = failed(change.expect, outcome.actual).map((check) => check.changed ?? version("Overwritten", check.actual));
  dialog({ title: "Another write was overwritten", body: [h("p", "It reached this node between the check and your change."), lost] });
}

/** @param {Edit} edit @param {{db: string | number, eventual: boolean, onClose: () => void}} options */
export function createEditor(edit, { db, eventual, onClose }) {
  const form = createForm(edit.fields, edit.repeat);
  const message = h("div.stack", { hidden: true });
  /** The stored versions that the user has seen and chosen to overwrite, by the command that reads them. */
  const accepted = new Map();
  let saving = false;
  let dirty = false;

  function show(...content) {
    fill(message, content);
    message.hidden = false;
    message.scrollIntoView({ block: "nearest" });
  }

  function showConflict(conflicts, mine) {
    const overwrite = () => {
      for (const { command, actual } of conflicts) accepted.set(identity(command), actual);
      return save();
    };
    const versions = conflicts.filter((check) => !check.changed).map((check) => version("Stored now", check.actual));
    const causes = conflicts.map((check) => check.changed ?? (check.reply === null ? "It already exists." : "It has changed since you opened it."));
    const possible = !conflicts.some((check) => check.actual?.error);
    show(
      h("div", { role: "alert" }, notice("warn", h("strong", "Not saved. "), [...new Set(causes)].join(" "))),
      versions.length > 0 && h("div.value-versions", versions, version("Your version", mine)),
      possible && h("div", button("Overwrite with my version", { kind: "danger", onclick: overwrite })),
    );
  }

  async function save() {
    if (saving) return;
    saving = true;
    submit.setAttribute("aria-busy", "true");
    try {
      const values = form.read();
      const change = edit.change(...values);
      change.expect = (change.expect ?? []).map((check) => {
        const name = identity(check.command);
        return accepted.has(name) ? { ...check, reply: accepted.get(name) } : check;
      });
      const outcome = await transact(db, change);
      if (!outcome.applied) return showConflict(failed(change.expect, outcome.actual), change.mine ?? values.at(-1));
      finish(change, outcome);
      toast("Saved");
      onClose();
    } catch (error) {
      show(notice("danger", describeError(error)));
    } finally {
      saving = false;
      submit.removeAttribute("aria-busy");
    }
  }

  const submit = button("Save", { type: "submit", kind: "primary" });
  const listeners = {
    onsubmit: (event) => (event.preventDefault(), save()),
    oninput: () => (dirty = true),
    onkeydown: (event) => event.key === "Escape" && !dirty && onClose(),
  };
  return h(
    "form.stack.value-editor",
    { "aria-label": edit.title, ...listeners },
    h("h3", edit.title),
    form.element,
    eventual && notice("neutral", EVENTUAL),
    message,
    h("div.row", submit, button("Cancel", { onclick: onClose })),
  );
}

/** Ask for confirmation and remove an element. Ask again whenever it turns out to have changed. @param {Removal} removal */
export async function confirmRemoval(db, removal) {
  const change = { expect: [], ...removal };
  let body = [cell(removal.shown), removal.text && h("p.muted", removal.text)];
  while (await confirm({ title: removal.title, body, action: "Remove" })) {
    const outcome = await transact(db, change);
    if (outcome.applied) return finish(change, outcome);
    const [conflict] = failed(change.expect, checked(outcome.actual));
    if (conflict.actual === null) return toast("It no longer exists.", "warn");
    const warning = notice("warn", h("strong", "Not removed. "), "It has changed since it was shown.");
    body = [warning, version("As shown", conflict.reply), version("Stored now", conflict.actual)];
    change.expect = change.expect.map((check, at) => ({ ...check, reply: outcome.actual[at] }));
  }
}
