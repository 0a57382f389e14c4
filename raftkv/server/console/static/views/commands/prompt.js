/** The input line, with history, completion and syntax help. */

import { fill, h } from "../../lib/dom.js";
import { session } from "../../lib/session.js";
import { badge, button } from "../../lib/ui.js";
import { completions, findCommand, remainingSyntax, splitLine } from "./syntax.js";

const HISTORY_MAX = 200;

export class Prompt {
  #table;
  #history;
  #onSubmit;
  /** The position in the history, and the line that was being typed before the user went back in it. */
  #position;
  #draft = "";
  #options = [];
  #active = -1;
  #ghost = h("div.prompt-ghost", { "aria-hidden": true });
  #help = h("div.prompt-help", { id: "prompt-help" });
  #menu = h("div.prompt-menu", { id: "prompt-menu", role: "listbox", "aria-label": "Completions", hidden: true });
  label = h("span.prompt-label");
  input = h("input", {
    role: "combobox",
    "aria-label": "Command",
    "aria-autocomplete": "list",
    "aria-controls": "prompt-menu",
    "aria-describedby": "prompt-help",
    placeholder: "Type a command",
    autocomplete: "off",
    autocapitalize: "none",
    spellcheck: "false",
    oninput: () => this.#update(true),
    onblur: () => this.#offer([]),
    onkeydown: (event) => event.isComposing || (this.#handle(event) && event.preventDefault()),
  });

  /** @param {import("./syntax.js").CommandInfo[]} table @param {string[]} history @param {(line: string) => void} onSubmit */
  constructor(table, history, onSubmit) {
    this.#table = table;
    this.#history = history;
    this.#position = history.length;
    this.#onSubmit = onSubmit;
    const run = button("Run", { kind: "primary", onclick: () => this.#submit() });
    const line = h("div.prompt-line", this.label, h("div.prompt-field", this.#ghost, this.input), run);
    this.element = h("div.prompt", this.#menu, line, this.#help);
    this.#update(false);
  }

  /** Replace the line, without running it. @param {string} line */
  set(line) {
    this.input.value = line;
    this.input.focus();
    this.#update(false);
  }

  /** Return whether the key was used. */
  #handle({ key, shiftKey }) {
    const options = this.#options;
    const step = { ArrowUp: -1, ArrowDown: 1 }[key];
    if (key === "Enter" && this.#active < 0) this.#submit();
    else if (options.length && (key === "Enter" || (key === "Tab" && !shiftKey))) this.set(options[Math.max(0, this.#active)].line);
    else if (options.length && key === "Escape") this.#offer([]);
    else if (options.length && step) this.#offer(options, (Math.max(this.#active, step < 0 ? 0 : -1) + step + options.length) % options.length);
    else if (step) this.#recall(this.#position + step);
    else return false;
    return true;
  }

  #submit() {
    const line = this.input.value;
    if (!line.trim()) return;
    if (line !== this.#history.at(-1)) this.#history.push(line);
    if (this.#history.length > HISTORY_MAX) this.#history.shift();
    this.#position = this.#history.length;
    this.set("");
    this.#onSubmit(line);
  }

  #recall(position) {
    if (position < 0 || position > this.#history.length) return;
    if (this.#position === this.#history.length) this.#draft = this.input.value;
    this.#position = position;
    this.set(this.#history[position] ?? this.#draft);
  }

  #update(complete) {
    const line = this.input.value;
    const command = findCommand(this.#table, line.trim().split(/ +/));
    this.#offer(complete ? completions(this.#table, line) : []);
    fill(this.#ghost, command && [h("span", line.endsWith(" ") ? line : `${line} `), hint(command, line)]);
    fill(this.#help, command ? describe(command) : keyHelp());
  }

  #offer(options, active = -1) {
    [this.#options, this.#active] = [options, active];
    const items = options.map(({ label, line, detail }, at) => {
      const onmousedown = (event) => {
        event.preventDefault(); // keeps the focus in the input
        this.set(line);
      };
      const attributes = { id: `prompt-option-${at}`, role: "option", "aria-selected": at === active, onmousedown };
      return h("div", attributes, h("code", label), h("span.muted.truncate", detail));
    });
    fill(this.#menu, items);
    this.#menu.hidden = !options.length;
    this.input.setAttribute("aria-expanded", options.length > 0);
    this.input.setAttribute("aria-activedescendant", items[active]?.id ?? "");
    items[active]?.scrollIntoView({ block: "nearest" });
  }
}

function hint(command, line) {
  try {
    return remainingSyntax(command, splitLine(line).length);
  } catch {
    return ""; // inside quotes
  }
}

/** Return a command's syntax and summary. @param {import("./syntax.js").CommandInfo} command */
export function describe(command) {
  return [
    h("code", h("strong", command.name), ` ${command.syntax}`),
    h("span.muted", command.summary),
    command.destructive && badge("destructive", "danger"),
    !session.may(command.name) && badge("not permitted", "warn"),
  ];
}

function keyHelp() {
  const keys = [["Tab", "completes"], ["↑ ↓", "history"], ["HELP name", "describes a command"]];
  return keys.map(([key, text]) => h("span.muted", h("kbd", key), ` ${text}`));
}
