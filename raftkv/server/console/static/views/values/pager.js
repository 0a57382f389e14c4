/**
 * Cuts a collection into pages, whether its source reads by position or with a scan cursor.
 *
 * The sizes of elements are unknown until they are read. So a page is read several times with a growing count, and
 * stops growing once it is heavy. That keeps a page of huge elements from stalling the node.
 */

import { weight } from "./requests.js";

/**
 * @typedef {object} Batch
 * @property {any[]} rows may be more than requested
 * @property {any} next the cursor after the rows, or null at the end
 * @property {any} [reply] what the node sent, if its size depends on the count
 * @property {boolean} [sparse] whether a pattern has left out rows
 * @typedef {(cursor: any, count: number) => Promise<Batch>} Source the first cursor is null
 */

export const PAGE_ROWS = 100;
const PAGE_BYTES = 4 * 1024 * 1024;
const GROWTH = 5;
const SEARCH_MS = 1500;

export class Pager {
  /** The start of each page up to the current one. */
  #trail = [{ cursor: null, skip: 0, count: 1 }];
  #batch = null;
  #next = null;

  get number() {
    return this.#trail.length;
  }

  get hasNext() {
    return this.#next !== null;
  }

  /** @param {1 | -1} step */
  turn(step) {
    if (step > 0 && this.#next) this.#trail.push(this.#next);
    else if (step < 0 && this.number > 1) this.#trail.pop();
    this.#next = null;
  }

  /** Return the rows of the current page. @param {Source} source @param {boolean} fresh whether to read them again */
  async load(source, fresh) {
    const start = this.#trail.at(-1);
    if (fresh || this.#batch?.cursor !== start.cursor) this.#batch = { ...(await read(source, start)), cursor: start.cursor };
    const { rows, next } = this.#batch;
    if (rows.length <= start.skip && (next === null || start.skip > 0) && this.number > 1) {
      this.turn(-1);
      const previous = await this.load(source, fresh);
      if (next === null) this.#next = null;
      return previous;
    }
    // Scans overshoot their count, and the surplus does not deserve its own page.
    const end = rows.length - start.skip > PAGE_ROWS * 1.5 ? start.skip + PAGE_ROWS : rows.length;
    if (end < rows.length) this.#next = { ...start, skip: end };
    else this.#next = next === null ? null : { cursor: next, skip: 0, count: 1 };
    return rows.slice(start.skip, end);
  }
}

/** @param {Source} source */
async function read(source, start) {
  const deadline = performance.now() + SEARCH_MS;
  let batch = await source(start.cursor, start.count);
  while (!batch.sparse && batch.next !== null && batch.rows.length < PAGE_ROWS) {
    const fitting = Math.floor((PAGE_BYTES * batch.rows.length) / (weight(batch.reply) || 1));
    const count = Math.min(PAGE_ROWS, start.count * GROWTH, batch.rows.length ? fitting : PAGE_ROWS);
    if (count <= start.count) break;
    batch = await source(start.cursor, (start.count = count));
  }
  while (batch.sparse && batch.next !== null && batch.rows.length < PAGE_ROWS && performance.now() < deadline) {
    const more = await source(batch.next, PAGE_ROWS);
    batch = { ...more, rows: batch.rows.concat(more.rows) };
  }
  return batch;
}
