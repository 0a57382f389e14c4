/** The client of POST /preview and POST /transaction, whose replies have their long strings clipped. */

import { plain, request, toWords } from "../../lib/api.js";
import { toBytes } from "../../lib/bytes.js";

/**
 * @typedef {import("../../lib/api.js").Command} Command
 * @typedef {any} Preview a reply, in which a long string is `{start, length, sha256}`
 * @typedef {{command: Command, reply: Preview}} Expectation
 * @typedef {{applied: boolean, atomic: boolean, actual: ?Preview[], replies: Preview[]}} Outcome
 */

export const CELL_BYTES = 256;
/** The largest string that is opened whole. */
export const WHOLE_BYTES = 1024 * 1024;

/** @param {Preview} reply */
export const isClipped = (reply) => reply?.sha256 !== undefined;

/** Return a string reply's bytes, or as many as were sent. @param {Preview} reply */
export const bytesOf = (reply) => toBytes(reply.start ?? reply.double ?? reply);

/** Return the total length of the strings in a reply, before clipping. @param {Preview} reply @returns {number} */
export function weight(reply) {
  if (Array.isArray(reply)) return reply.reduce((sum, element) => sum + weight(element), 0);
  return reply?.length ?? reply?.base64?.length ?? 0;
}

/** Return the replies, or throw the first error among them. @param {Preview[]} replies */
export function checked(replies) {
  replies.filter((reply) => reply?.error).forEach(plain);
  return replies;
}

/** @param {Command[]} commands @returns {Promise<{replies: Preview[], eventual: boolean}>} */
export function preview(db, commands, { clip = CELL_BYTES, signal = undefined } = {}) {
  return request("POST", "/preview", { query: { db }, body: { commands: commands.map(toWords), clip_bytes: clip }, signal });
}

/**
 * Run commands if the expectations hold.
 * @param {{expect?: Expectation[], commands: Command[]}} transaction @returns {Promise<Outcome>}
 */
export function transact(db, { expect = [], commands }) {
  const body = {
    expect: expect.map(({ command, reply }) => ({ command: toWords(command), reply })),
    commands: commands.map(toWords),
    clip_bytes: WHOLE_BYTES,
  };
  return request("POST", "/transaction", { query: { db }, body });
}
