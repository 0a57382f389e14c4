/** Splits a line as redis-cli does, and looks its command up in the command table. */

import { concat, toBytes, unescapeBytes } from "../../lib/bytes.js";

/**
 * @typedef {{name: string, syntax: string, summary: string, group: string, complexity: string, flags: string[],
 *   destructive: boolean, unavailable: ?string}} CommandInfo
 */

/** Split a line into arguments. Throws SyntaxError for unbalanced quotes. @param {string} line */
export function splitLine(line) {
  const word = /([^ \t\r\n"']*)(?:"((?:\\.|[^"\\])*)"|'((?:\\'|\\(?!')|[^'\\])*)')?(?:[ \t\r\n]+|$)/sy;
  const words = [];
  word.lastIndex = line.match(/^[ \t\r\n]*/)[0].length;
  while (word.lastIndex < line.length) {
    const match = word.exec(line);
    if (!match) throw new SyntaxError("a quote must be closed, and followed by a space or the end of the line");
    const [, bare, double = "", single = ""] = match;
    // In double quotes, a backslash before any other character is dropped.
    const known = double.replace(/\\(x[0-9a-fA-F]{2}|[nrtba"\\])|\\/g, (all, code) => (code ? all : ""));
    words.push(concat([toBytes(bare), unescapeBytes(known), toBytes(single.replaceAll("\\'", "'"))]));
  }
  return words;
}

/** Return the command that these words begin with. @param {CommandInfo[]} table @param {string[]} words */
export function findCommand(table, words) {
  const named = (count) => table.find(({ name }) => name === words.slice(0, count).join(" ").toUpperCase());
  return named(2) ?? named(1);
}

/**
 * Return what the end of the line could become: a command's name, or one of its keywords.
 * @param {CommandInfo[]} table @param {string} line @returns {{label: string, line: string, detail?: string}[]}
 */
export function completions(table, line) {
  const words = line.trimStart().split(/ +/);
  const typed = words.join(" ").toUpperCase();
  if (!typed) return [];
  const names = table.filter(({ name }) => name.startsWith(typed));
  if (names.length) return names.map(({ name, summary }) => ({ label: name, line: `${name} `, detail: summary }));
  const last = words.at(-1);
  const keywords = new Set(last && findCommand(table, words)?.syntax.match(/\b[A-Z][A-Z0-9-]+\b/g));
  return [...keywords]
    .filter((keyword) => keyword.startsWith(last.toUpperCase()))
    .map((keyword) => ({ label: keyword, line: `${line.slice(0, -last.length)}${keyword} ` }));
}

/** Return the part of a command's syntax that follows the arguments typed so far, as far as that is certain. */
export function remainingSyntax(/** @type {CommandInfo} */ command, /** @type {number} */ wordCount) {
  let rest = command.syntax;
  for (let given = wordCount - command.name.split(" ").length; given > 0; given--) {
    const required = rest.match(/^[\w|*:-]+( |$)/);
    if (!required) return "";
    rest = rest.slice(required[0].length);
  }
  return rest;
}
