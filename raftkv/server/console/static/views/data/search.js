/** Collects one page of keys. Each request does bounded work, so a rare match takes many. */

import { request } from "../../lib/api.js";
import { concat, escapeBytes, toBytes, toText, unescapeBytes } from "../../lib/bytes.js";

export const PAGE_SIZE = 50;
const NAMES = new Intl.Collator("en", { numeric: true });
const byName = (a, b) => NAMES.compare(escapeBytes(a.key), escapeBytes(b.key));

/** @typedef {{keys: import("./keys.js").KeyInfo[], cursor: ?object, progress: number}} Page */

/**
 * Convert the text of the filter to a glob pattern. Text without a wildcard is a prefix. Bytes are written as the list
 * shows them, and `\*` is a literal star.
 * @param {string} text
 */
export function toPattern(text) {
  let hasWildcard = false;
  const parts = text.match(/\\x[0-9a-fA-F]{2}|\\?[^]/gu) ?? [];
  const bytes = parts.map((part) => {
    if (part[0] !== "\\") {
      hasWildcard ||= "*?[".includes(part);
      return toBytes(part);
    }
    const literal = /^\\[*?[\]]$/.test(part) ? toBytes(part[1]) : unescapeBytes(part);
    return [...literal].flatMap((byte) => [0x5c, byte]);
  });
  return toText(concat([...bytes, toBytes(hasWildcard ? "" : "*")]));
}

/**
 * Extend `page` until it is full or the database ends, yielding it after each request.
 * @param {{db: number, match: ?string, type: ?string}} filter @param {Page} page @param {AbortSignal} signal
 */
export async function* extend({ db, match, type }, page, signal) {
  do {
    const body = { match: toPattern(match ?? ""), type, count: PAGE_SIZE - page.keys.length, cursor: page.cursor };
    const found = await request("POST", "/keys/search", { query: { db }, body, signal });
    signal.throwIfAborted();
    page = { ...found, keys: [...page.keys, ...found.keys].sort(byName) };
    yield page;
  } while (page.cursor !== null && page.keys.length < PAGE_SIZE);
}
