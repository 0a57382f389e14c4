/** The two ways to read a collection in batches: by position, and with a scan cursor. */

import { concat, unescapeBytes } from "../../lib/bytes.js";
import { bytesOf, isClipped } from "./requests.js";

const SEARCH_COUNT = 2000;
const GLOB = /[*?[]/;

/** Turn `[a, 1, b, 2]` into `[[a, 1], [b, 2]]`. */
export const pairs = (flat) => Array.from({ length: flat.length / 2 }, (_, at) => flat.slice(2 * at, 2 * at + 2));

/** Return the name that the search box holds, or null if it is empty or holds a pattern. @param {string} find */
export const exactName = (find) => (find === "" || GLOB.test(find) ? null : unescapeBytes(find));

/** Return the positions of a batch. The search box may hold the first one, which counts from the end if negative. */
export function positions({ cursor, count, length, find = "" }) {
  if (!/^\s*(-?\d{1,15})?\s*$/.test(find)) throw new Error("An index is a whole number. -1 is the last element.");
  const first = cursor ?? (Number(find) < 0 ? Math.max(0, length + Number(find)) : Number(find));
  return { first, last: first + count - 1, next: first + count < length ? first + count : null };
}

/**
 * Read a batch with HSCAN, SSCAN or ZSCAN. Each row has a `name`, maybe a `content`, and the `source` command that
 * reads a clipped name again.
 * @param {import("./value.js").Value} value @param {string} name @returns {Promise<import("./pager.js").Batch>}
 */
export async function scan(value, name, { cursor, count, find }) {
  const command = [name, value.key, cursor ?? 0, "COUNT", find ? SEARCH_COUNT : count];
  const [next, reply] = await value.one(find ? [...command, "MATCH", find] : command);
  const rows = (name === "SSCAN" ? reply.map((member) => [member]) : pairs(reply)).map(([member, content]) => ({
    name: member,
    content,
    source: isClipped(member) ? [...command, "MATCH", startingWith(bytesOf(member))] : null,
  }));
  return { rows, reply, next: next === "0" ? null : next, sparse: find !== "" };
}

/** @param {Uint8Array} prefix */
function startingWith(prefix) {
  const [backslash, star] = [92, 42];
  return concat([[...prefix].flatMap((byte) => ("*?[\\".includes(String.fromCharCode(byte)) ? [backslash, byte] : [byte])), [star]]);
}
