/** The inputs for an element's parts. They keep bytes exact in whichever notation the user types. */

import { h } from "../../lib/dom.js";
import { button, select } from "../../lib/ui.js";
import { ESCAPED, HEX, TEXT } from "./formats.js";
import { bytesOf } from "./requests.js";

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {import("./requests.js").Preview} [value] the initial content
 * @property {number} [rows] the least height; by default, one line
 * @property {import("./formats.js").Format} [format] the only notation; by default, any bytes can be typed
 */

const NOTATIONS = [TEXT, ESCAPED, HEX];
const ROWS_MAX = 18;

/** @param {Field} field */
function createInput({ label, value = "", rows = 1, format: only }) {
  const initial = bytesOf(value);
  let format = only ?? (TEXT.write(initial) === null ? ESCAPED : TEXT);
  // Even names get a text area, because an input would drop their line breaks.
  const area = h("textarea.mono", { "aria-label": label, spellcheck: "false", autocapitalize: "off", value: format.write(initial) });
  const problem = h("p.value-problem", { role: "alert", hidden: true });
  const fit = () => (area.rows = Math.max(rows, area.value.split("\n", ROWS_MAX).length));
  const notation = select(NOTATIONS.map(({ label: name }, at) => [at, name]), NOTATIONS.indexOf(format), (at) => {
    try {
      const text = NOTATIONS[at].write(format.parse(area.value));
      if (text === null) throw new Error("Text cannot show all of these bytes. Use Escaped or Hex.");
      [format, area.value, problem.hidden] = [NOTATIONS[at], text, true];
      fit();
    } catch (error) {
      notation.value = NOTATIONS.indexOf(format);
      Object.assign(problem, { textContent: error.message, hidden: false });
    }
  });
  notation.setAttribute("aria-label", `Notation of ${label.toLowerCase()}`);
  area.addEventListener("input", () => ((problem.hidden = true), fit()));
  area.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.isComposing || event.shiftKey) return;
    if (rows > 1 && !event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    area.form?.requestSubmit();
  });
  fit();
  return {
    element: h("div.field.value-input", { class: rows > 1 && "tall" }, h("span.row", h("span.spacer", label), !only && notation), area, problem),
    read() {
      try {
        return format.parse(area.value);
      } catch (error) {
        area.focus();
        throw new Error(`${label}: ${error.message}`);
      }
    },
  };
}

/**
 * @param {Field[]} fields @param {string} [repeat] the label of a button that adds the same fields again
 * @returns {{element: HTMLElement, read: () => Uint8Array[]}} `read` throws an Error with a message for the user
 */
export function createForm(fields, repeat) {
  const groups = new Set();
  const list = h("div.stack");
  function add() {
    const inputs = fields.map(createInput);
    const onclick = () => (groups.delete(inputs), group.remove(), more.focus());
    const drop = groups.size > 0 && button("Leave out", { icon: "close", kind: "ghost", small: true, onclick });
    const group = h("div.value-inputs", inputs.map((input) => input.element), drop);
    groups.add(inputs);
    list.append(group);
    return group;
  }
  const more = repeat && button(repeat, { icon: "plus", small: true, onclick: () => add().querySelector("textarea").focus() });
  add();
  return {
    element: h("div.stack.value-form", list, more && h("div", more)),
    read: () => [...groups].flat().map((input) => input.read()),
  };
}
