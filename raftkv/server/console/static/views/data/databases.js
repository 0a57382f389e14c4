/** The row of databases, each with its mode and number of keys. */

import { fill, h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { badge, databaseLabel, select } from "../../lib/ui.js";

export class DatabaseBar {
  element = h("div.databases", { role: "group", "aria-label": "Databases" });
  /** @type {(?number)[]} */
  #counts = [];
  #selected = 0;
  #layout = "";
  /** @type {Map<number, HTMLElement>} */
  #sizes = new Map();
  #onSelect;

  /** @param {(number: number) => void} onSelect */
  constructor(onSelect) {
    this.#onSelect = onSelect;
  }

  /** @param {number} number */
  select(number) {
    this.#selected = number;
    this.#render();
  }

  /** @param {(?number)[]} counts */
  update(counts) {
    this.#counts = counts;
    this.#render();
  }

  #render() {
    const isInUse = ({ number, name, mode }) =>
      !number || number === this.#selected || name !== null || mode === "eventual" || this.#counts[number] > 0;
    const shown = session.databases.filter(isInUse);
    const layout = String(shown.map(({ number }) => number));
    // Building the buttons anew would lose the focus.
    if (layout !== this.#layout) {
      this.#layout = layout;
      this.#sizes.clear();
      const others = session.databases.filter((database) => !isInUse(database));
      fill(this.element, shown.map((database) => this.#tile(database)), others.length > 0 && this.#menu(others));
    }
    for (const [number, size] of this.#sizes) {
      size.textContent = this.#counts[number] == null ? "–" : plural(this.#counts[number], "key");
      size.closest("button").setAttribute("aria-pressed", number === this.#selected);
    }
  }

  #tile({ number, name, mode }) {
    const size = h("span.muted");
    this.#sizes.set(number, size);
    return h(
      "button.database",
      { type: "button", "data-db": number, onclick: () => this.#onSelect(number) },
      h("span.row", h("strong", `db ${number}`), name !== null && h("span.truncate", name)),
      h("span.row", size, h("span.spacer"), badge(mode, mode === "eventual" ? "warn" : "neutral")),
    );
  }

  #menu(databases) {
    const options = [["", "Other…"], ...databases.map((database) => [database.number, `db ${databaseLabel(database)}`])];
    const menu = select(options, "", (value) => this.#onSelect(Number(value)));
    menu.setAttribute("aria-label", "Other databases");
    return menu;
  }
}
