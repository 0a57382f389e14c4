/** Keys and values are bytes. This module converts them, and shows them so that nothing in them is hidden. */

import { h } from "./dom.js";

/** The API's form of bytes: a string if they are UTF-8. @typedef {string | {base64: string}} Text */
/** @typedef {Text | Uint8Array} Bytes */

const ENCODER = new TextEncoder();
const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t", "\b": "\\b", "\x07": "\\a", '"': '\\"', "\\": "\\\\" };
const UNESCAPES = Object.fromEntries(Object.entries(ESCAPES).map(([character, code]) => [code, character]));
/** Controls, bidirectional overrides, characters without width, and spaces other than U+0020. */
const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u;

/** @param {Bytes} value @returns {Uint8Array} */
export function toBytes(value) {
  if (value instanceof Uint8Array) return value;
  if (typeof value === "string") return ENCODER.encode(value);
  return Uint8Array.from(atob(value.base64), (character) => character.charCodeAt(0));
}

/** @param {Bytes} value @returns {Text} */
export function toText(value) {
  return value instanceof Uint8Array ? (decode(value) ?? { base64: toBase64(value) }) : value;
}

/** @param {Bytes} value */
export function toBase64(value) {
  return btoa(Array.from(toBytes(value), (byte) => String.fromCharCode(byte)).join(""));
}

/** Percent-encode every byte that is not a letter or digit, for a key in a path. @param {Bytes} value */
export function toPath(value) {
  const encode = (byte) => (/\w/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `%${hexByte(byte)}`);
  return Array.from(toBytes(value), encode).join("");
}

/** Return printable text that identifies the bytes, for inputs, URLs and Map keys. @param {Bytes} value */
export function escapeBytes(value) {
  let text = "";
  for (const [piece, special] of pieces(toBytes(value))) text += !special && piece === "\\" ? "\\\\" : piece;
  return text;
}

/** The inverse of `escapeBytes`. A backslash that begins no escape stands for itself. @param {string} text */
export function unescapeBytes(text) {
  return concat(
    text.split(/(\\x[0-9a-fA-F]{2}|\\[nrtba"\\])/).map((part, at) => {
      if (at % 2 === 0) return toBytes(part);
      return part[1] === "x" ? [parseInt(part.slice(2), 16)] : toBytes(UNESCAPES[part]);
    }),
  );
}

/** @param {ArrayLike<number>[]} parts */
export function concat(parts) {
  const joined = new Uint8Array(parts.reduce((size, part) => size + part.length, 0));
  parts.reduce((at, part) => (joined.set(part, at), at + part.length), 0);
  return joined;
}

/**
 * Show bytes as text, with highlighted escapes for whatever is invisible or not UTF-8.
 * @param {Bytes} value
 * @param {{limit?: number, quoted?: boolean, multiline?: boolean}} options `limit` is in bytes; `quoted` is the form
 *   of redis-cli; `multiline` keeps line breaks and tabs
 */
export function showBytes(value, { limit = 1024, quoted = false, multiline = false } = {}) {
  const bytes = toBytes(value);
  const runs = [];
  for (let [piece, special] of pieces(bytes, limit)) {
    if (special && multiline && (piece === "\\n" || piece === "\\t")) [piece, special] = [UNESCAPES[piece], false];
    else if (quoted && !special) piece = ESCAPES[piece] ?? piece;
    if (runs.at(-1)?.special === special) runs.at(-1).text += piece;
    else runs.push({ text: piece, special });
  }
  const nodes = runs.map(({ text, special }) => (special ? h("span.escape", text) : text));
  const rest = bytes.length > limit && h("span.muted", `… (${bytes.length.toLocaleString("en")} bytes)`);
  return h("span.bytes", quoted && '"', nodes, quoted && '"', rest);
}

/** Yield each character or invalid byte as `[text, whether it is an escape]`. */
function* pieces(bytes, limit = Infinity) {
  for (let at = 0; at < Math.min(bytes.length, limit); ) {
    const first = bytes[at];
    const size = first < 0xc0 ? 1 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
    const character = first < 0x80 ? String.fromCharCode(first) : size > 1 ? decode(bytes.subarray(at, at + size)) : null;
    const start = at;
    at += character === null ? 1 : size;
    if (character !== null && !INVISIBLE.test(character)) yield [character, false];
    else yield [ESCAPES[character] ?? Array.from(bytes.subarray(start, at), (byte) => `\\x${hexByte(byte)}`).join(""), true];
  }
}

function decode(bytes) {
  try {
    return DECODER.decode(bytes);
  } catch {
    return null;
  }
}

/** Two hex digits. @param {number} byte */
export const hexByte = (byte) => byte.toString(16).padStart(2, "0");
