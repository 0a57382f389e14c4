/** The notations in which bytes are shown and typed. Each one that accepts a value reproduces it exactly. */

import { escapeBytes, hexByte, toBytes, toText, unescapeBytes } from "../../lib/bytes.js";

/** Characters that are invisible, reorder their neighbours, or would be changed by a text area. */
const HIDDEN = /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;
const INDENT_MAX = 40;

/** @param {Uint8Array} bytes @returns {string | null} null if the bytes are not UTF-8 */
export function utf8(bytes) {
  const text = toText(bytes);
  return typeof text === "string" ? text : null;
}

/** @param {Uint8Array} bytes @returns {string | null} null unless the bytes are text with no hidden character */
export function plainText(bytes) {
  const text = utf8(bytes);
  return text === null || HIDDEN.test(text) ? null : text;
}

/** Like `escapeBytes`, but keeps line breaks. @param {Uint8Array} bytes */
const escapeLines = (bytes) => escapeBytes(bytes).replace(/\\./g, (escape) => (escape === "\\n" ? "\n" : escape));

/** @param {Uint8Array} bytes */
const hexPairs = (bytes) => Array.from(bytes, hexByte).join(" ");

/** @param {Uint8Array} bytes @param {(line: Uint8Array, at: number) => string} show */
function lines(bytes, show) {
  const count = Math.ceil(bytes.length / 16);
  return Array.from({ length: count }, (_, n) => show(bytes.subarray(n * 16, n * 16 + 16), n * 16)).join("\n");
}

/** @param {string} text */
function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Write each byte as two hex digits, such as 0a ff.");
  return Uint8Array.from({ length: digits.length / 2 }, (_, n) => parseInt(digits.slice(2 * n, 2 * n + 2), 16));
}

/** Return lines of offset, hex and ASCII. @param {Uint8Array} bytes @param {number} offset of the first byte */
export function hexDump(bytes, offset) {
  return lines(bytes, (line, at) => {
    const ascii = String.fromCharCode(...line.map((byte) => (byte >= 32 && byte < 127 ? byte : 46)));
    return `${(offset + at).toString(16).padStart(8, "0")}  ${hexPairs(line).padEnd(47)}  ${ascii}`;
  });
}

/**
 * Indent JSON, and escape hidden characters. It copies tokens, because parsing would round large numbers.
 * @param {string | null} text @returns {string | null} null if the text is not JSON
 */
export function indentJson(text) {
  if (text === null) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  const tokens = (text.match(JSON_TOKEN) ?? []).map((token) => {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (token === "{" || token === "[" || token === ",") return token + newline();
    if (token === "}" || token === "]") return newline() + token;
    if (token === ":") return ": ";
    return token[0] === '"' ? token : token.replace(/\s/g, "");
  });
  const toEscape = (/** @type {string} */ hidden) => `\\u${hidden.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return tokens.join("").replace(new RegExp(HIDDEN, "g"), toEscape);
}

/** @param {string} text */
function checkedJson(text) {
  try {
    JSON.parse(text);
  } catch (error) {
    throw new Error(`This is not JSON: ${/** @type {Error} */ (error).message}`);
  }
  return toBytes(text);
}

/**
 * @typedef {object} Format
 * @property {string} label
 * @property {(bytes: Uint8Array) => string | null} write returns null if the format cannot represent the bytes
 * @property {(text: string) => Uint8Array} parse throws an Error with a message for the user
 */

/** @type {Format} */
export const TEXT = { label: "Text", write: plainText, parse: toBytes };
/** @type {Format} */
export const ESCAPED = { label: "Escaped", write: escapeLines, parse: unescapeBytes };
/** @type {Format} */
export const HEX = { label: "Hex", write: (bytes) => lines(bytes, hexPairs), parse: fromHex };
/** Reproduces the JSON value, but not its white space. @type {Format} */
export const JSON_VALUE = { label: "JSON", write: (bytes) => (bytes.length ? indentJson(utf8(bytes)) : ""), parse: checkedJson };

const DECIMAL = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i;

/** Rejects what ZADD would, because a transaction does not stop at an error. @type {Format} */
export const SCORE = {
  label: "Score",
  write: plainText,
  parse(typed) {
    const text = typed.trim();
    const underflows = Number(text) === 0 && /^[^e]*[1-9]/i.test(text);
    if (/^[+-]?inf$/i.test(text) || (DECIMAL.test(text) && Number.isFinite(Number(text)) && !underflows)) return toBytes(text);
    throw new Error("Write a number in the range of a double, inf or -inf.");
  },
};
