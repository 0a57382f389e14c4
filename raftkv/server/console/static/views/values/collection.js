/** The paged table that shows any collection. A type describes its elements, and the commands that change them. */

import { fill, h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { button, emptyState, table } from "../../lib/ui.js";
import { KEY_GONE } from "./editor.js";
import { Pager } from "./pager.js";

/**
 * @typedef {object} Collection
 * @property {[string, string?]} noun for one element and, if irregular, for several
 * @property {() => Promise<number>} length
 * @property {(at: {cursor: any, count: number, length: number, find: string, reverse: boolean}) =>
 *   Promise<import("./pager.js").Batch>} read returns rows that are plain data
 * @property {(rows: any[]) => Promise<any[]>} [complete] reads the rest of the rows that are shown
 * @property {{title: string, cell: (row: any) => any, numeric?: boolean}[]} columns
 * @property {string} [find] the label of the search box
 * @property {string} [reverse] the label of the check box that reverses the order
 * @property {string} [empty] the text for no elements, if the key can exist without any
 * @property {string} [unlisted] the text for elements that can be found only by searching
 * @property {import("./editor.js").Edit[]} [add]
 * @property {(row: any) => Promise<any>} [open] reads an element in full, and returns a string reply or a DOM element
 * @property {(row: any) => Promise<import("./editor.js").Edit>} [edit]
 * @property {(row: any) => Promise<import("./editor.js").Removal>} [remove]
 */

/** @param {import("./value.js").Value} value @param {Collection} collection @returns {import("./index.js").View} */
export function collectionView(value, collection) {
  let pager = new Pager();
  let [length, fresh, shown] = [0, true, ""];
  const order = { find: "", reverse: false };

  const action = (label, icon, run) => button(label, { icon, iconOnly: true, small: true, kind: "ghost", onclick: () => value.attempt(run) });
  const actions = (row) =>
    h(
      "div.value-actions",
      collection.open && action("View", "search", async () => value.inspect(await collection.open(row))),
      !value.readOnly && collection.edit && action("Edit", "edit", async () => value.edit(await collection.edit(row))),
      !value.readOnly && collection.remove && action("Remove", "trash", async () => value.remove(await collection.remove(row))),
    );
  const empty = h("div");
  const columns = [...collection.columns, { title: h("span.visually-hidden", "Actions"), cell: actions }];
  const grid = table({ label: "Elements", columns, empty });
  grid.tabIndex = -1;

  const restart = (changes) => {
    Object.assign(order, changes);
    pager = new Pager();
    return value.reload();
  };
  const turn = async (step) => {
    pager.turn(step);
    fresh = false;
    await value.reload();
    grid.scrollTop = 0;
  };
  const search = h("input.mono", {
    type: "search",
    placeholder: collection.find,
    "aria-label": collection.find,
    onkeydown: (event) => event.key === "Enter" && restart({ find: search.value }),
    oninput: () => search.value === "" && restart({ find: "" }),
  });
  const reverse = h("input", { type: "checkbox", onchange: () => restart({ reverse: reverse.checked }) });
  const [total, place] = [h("span.muted.spacer.value-length"), h("span.muted")];
  const previous = button("Previous", { small: true, onclick: () => turn(-1) });
  const next = button("Next", { small: true, onclick: () => turn(1) });
  const paging = h("div.row.value-paging", { hidden: true }, place, previous, next);
  const toolbar = h(
    "div.row",
    total,
    collection.reverse && h("label.field.inline", reverse, collection.reverse),
    collection.find && search,
    !value.readOnly && collection.add?.map((edit) => button(edit.title, { icon: "plus", onclick: () => value.edit(edit) })),
  );

  function draw(rows) {
    const buttons = () => [...grid.querySelectorAll("button")];
    const focused = buttons().indexOf(document.activeElement);
    grid.update(rows);
    if (focused >= 0) (buttons()[focused] ?? grid).focus({ preventScroll: true });
  }

  async function refresh() {
    const [current, reread] = [pager, fresh];
    fresh = true;
    if (reread) length = await collection.length();
    let rows = await current.load((cursor, count) => collection.read({ cursor, count, length, ...order }), reread);
    if (collection.complete && rows.length > 0) rows = await collection.complete(rows);
    if (current !== pager) return;
    total.textContent = plural(length, ...collection.noun);
    place.textContent = `Page ${pager.number}`;
    [previous.disabled, next.disabled] = [pager.number === 1, !pager.hasNext];
    paging.hidden = previous.disabled && next.disabled;
    const unmatched = pager.hasNext ? "No match so far. Next continues the search." : (!order.find && collection.unlisted) || "No match.";
    fill(empty, emptyState({ title: length === 0 ? (collection.empty ?? KEY_GONE) : unmatched }));
    const content = JSON.stringify(rows);
    if (content !== shown) draw(rows);
    shown = content;
  }

  return { element: h("div.stack.value-collection", toolbar, grid, paging), refresh };
}
