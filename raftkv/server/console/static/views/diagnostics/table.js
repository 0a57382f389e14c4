/** A table that sorts and filters any number of rows, and shows one page of them. */

import { fill, h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { button, emptyState, table } from "../../lib/ui.js";

const PAGE_ROWS = 50;

/**
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: any) => string | number} [value] what is sorted, and filtered if it is text
 * @property {(row: any) => import("../../lib/dom.js").Child} [cell] by default the value; a control in it needs a
 *   `data-focus` that identifies it across updates
 * @property {boolean} [numeric] aligns right
 * @property {boolean} [descending] the first direction; by default that of `numeric`
 */

/**
 * Return the rows that contain all words of `filter`, in order.
 * @param {any[]} rows @param {Column[]} columns @param {string} filter @param {{column: Column, descending: boolean}} order
 */
function arrange(rows, columns, filter, { column, descending }) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (row) => {
    const values = columns.map(({ value }) => value?.(row)).filter((value) => typeof value === "string");
    const text = values.join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };
  const sign = descending ? -1 : 1;
  return (words.length ? rows.filter(matches) : rows)
    .map((row) => [column.value(row), row])
    .sort(([one], [other]) => (one < other ? -sign : one > other ? sign : 0))
    .map(([, row]) => row);
}

/**
 * Return the table. Its `update(rows, filter)` keeps the order, the page and the focus.
 * @param {{title: string, noun: string, sortBy: string, columns: Column[], empty: {title: string, text: string}}} options
 */
export function sortedTable({ title, noun, sortBy, columns, empty }) {
  const orderOf = (column) => ({ column, descending: column.descending ?? Boolean(column.numeric) });
  let order = orderOf(columns.find((column) => column.title === sortBy));
  let [rows, arranged, filter, page] = [[], [], "", 0];

  const sort = (column) => {
    order = order.column === column ? { column, descending: !order.descending } : orderOf(column);
    page = 0;
    update(rows, filter);
  };
  const heading = (column) =>
    column.value
      ? h("button.sort", { type: "button", onclick: () => sort(column) }, column.title)
      : h("span.visually-hidden", column.title);
  const placeholder = h("div");
  const grid = table({
    label: title,
    columns: columns.map((column) => ({ ...column, title: heading(column), cell: column.cell ?? column.value })),
    empty: placeholder,
  });
  const turn = (label, step) => button(label, { small: true, onclick: () => showPage(page + step) });
  const [previous, next, position] = [turn("Previous", -1), turn("Next", 1), h("span.muted.spacer")];
  const pager = h("footer.row.pager", position, previous, next);

  function showPage(wanted) {
    const last = Math.max(0, Math.ceil(arranged.length / PAGE_ROWS) - 1);
    page = Math.min(wanted, last);
    const start = page * PAGE_ROWS;
    const visible = arranged.slice(start, start + PAGE_ROWS);
    const focus = document.activeElement?.dataset.focus;
    grid.update(visible);
    if (focus) grid.querySelector(`[data-focus="${CSS.escape(focus)}"]`)?.focus({ preventScroll: true });
    const range = last > 0 && `${count(start + 1)}–${count(start + visible.length)} of `;
    fill(position, range, plural(arranged.length, noun), filter && ` (${count(rows.length)} without the filter)`);
    pager.hidden = arranged.length === 0;
    previous.hidden = next.hidden = last === 0;
    [previous.disabled, next.disabled] = [page === 0, page === last];
  }

  function update(newRows, newFilter) {
    if (newFilter !== filter) page = 0;
    [rows, filter] = [newRows, newFilter];
    arranged = arrange(rows, columns, filter, order);
    grid.querySelectorAll("th").forEach((cell, at) => {
      cell.ariaSort = columns[at] !== order.column ? null : order.descending ? "descending" : "ascending";
    });
    fill(placeholder, emptyState(rows.length ? { title: `No ${noun} matches the filter`, icon: "search" } : empty));
    showPage(page);
  }

  return Object.assign(h("div", grid, pager), { update });
}
