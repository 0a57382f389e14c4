/** How the list and the open key show a key's name, type and time to live. */

import { showBytes, toBytes } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { duration } from "../../lib/format.js";

/**
 * A key as the API describes it.
 * @typedef {object} KeyInfo
 * @property {import("../../lib/bytes.js").Text} key
 * @property {boolean} truncated
 * @property {string} type
 * @property {?number} ttl_ms
 * @property {?number} memory
 * @property {boolean} writable
 */

/** @param {import("../../lib/bytes.js").Bytes} key @param {number} limit in bytes */
export const keyName = (key, limit) => (toBytes(key).length ? showBytes(key, { limit }) : h("em.muted", "(empty name)"));

/** @type {Record<string, string>} */
const TYPE_LABELS = {
  "ReJSON-RL": "json",
  "TSDB-TYPE": "series",
  vectorset: "vector",
  "MBbloom--": "bloom",
  MBbloomCF: "cuckoo",
  "CMSk-TYPE": "cms",
  "TopK-TYPE": "top-k",
  "TDIS-TYPE": "digest",
  none: "gone",
};

/** @param {string} type */
export const typeBadge = (type) => h("span.badge.key-type", { "data-type": type }, TYPE_LABELS[type] ?? type);

/** Return when a key expires, on the page's own clock, which need not agree with the node's. @param {KeyInfo} info */
export const deadlineOf = (info) => (info.ttl_ms === null ? null : performance.now() + info.ttl_ms);

/** @param {number} deadline */
export function timeLeft(deadline) {
  const seconds = Math.ceil((deadline - performance.now()) / 1000);
  return seconds > 0 ? duration(seconds * 1000) : "0 s";
}

/** Call `tick` once a second until `signal` aborts. @param {() => void} tick @param {AbortSignal} signal */
export function everySecond(tick, signal) {
  const timer = setInterval(tick, 1000);
  signal.addEventListener("abort", () => clearInterval(timer));
}
