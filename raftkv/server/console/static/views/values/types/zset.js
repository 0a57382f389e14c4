/** Sorted sets. Scores stay text, so that they keep their digits. */

import { escapeBytes, toText } from "../../../lib/bytes.js";
import { count } from "../../../lib/format.js";
import { collectionView } from "../collection.js";
import { keyExists } from "../editor.js";
import { SCORE } from "../formats.js";
import { WHOLE_BYTES } from "../requests.js";
import { exactName, pairs, positions, scan } from "../sources.js";
import { cell } from "../viewer.js";

const FIELDS = [{ label: "Member" }, { label: "Score", format: SCORE, value: "0" }];

/** @type {import("../index.js").ValueType} */
export const zset = {
  type: "zset",
  label: "Sorted set",
  eventual: true,
  fields: FIELDS,
  repeat: "Another member",
  create: (key, ...parts) => ["ZADD", key, ...pairs(parts).flatMap(([member, score]) => [score, member])],
  view: (value) => collectionView(value, members(value)),
};

/** @param {import("../value.js").Value} value @returns {import("../collection.js").Collection} */
function members(value) {
  const { key } = value;
  const get = (member) => ["ZSCORE", key, member];
  const absent = (member) => ({ command: get(member), reply: null });
  const add = (member, score) => ({ expect: [absent(member), keyExists(key)], commands: [["ZADD", key, score, member]] });
  return {
    noun: ["member"],
    find: "Member or pattern",
    reverse: "Highest first",
    length: () => value.one(["ZCARD", key]),
    columns: [
      { title: "Rank", numeric: true, cell: (row) => count(row.rank) },
      { title: "Member", cell: (row) => cell(row.name) },
      { title: "Score", numeric: true, cell: (row) => row.content.double ?? row.content },
    ],
    async read(at) {
      const name = exactName(at.find);
      if (name) {
        const [content, rank] = await value.read([get(name), [at.reverse ? "ZREVRANK" : "ZRANK", key, name]]);
        return { rows: content === null ? [] : [{ name: toText(name), content, rank }], next: null };
      }
      if (at.find) return scan(value, "ZSCAN", at);
      const { first, last, next } = positions(at);
      const range = (from, to) => [at.reverse ? "ZREVRANGE" : "ZRANGE", key, from, to];
      const reply = await value.one([...range(first, last), "WITHSCORES"]);
      const rows = reply.map(([member, content], n) => ({ name: member, content, rank: first + n, source: range(first + n, first + n) }));
      return { rows, reply, next };
    },
    add: [{ title: "Add member", fields: FIELDS, change: add }],
    open: async (row) => (row.name.length > WHOLE_BYTES ? row.name : toText(await value.name(row))),
    async edit(row) {
      const old = await value.name(row);
      const unchanged = { command: get(old), reply: await value.whole(get(old)) };
      const change = (member, score) => {
        const commands = [["ZADD", key, score, member]];
        if (escapeBytes(member) === escapeBytes(old)) return { expect: [unchanged], commands };
        // Adding comes first, because an emptied key would lose its TTL.
        return { expect: [unchanged, absent(member)], commands: [...commands, ["ZREM", key, old]] };
      };
      return { title: "Edit member", fields: [{ ...FIELDS[0], value: old }, { ...FIELDS[1], value: unchanged.reply }], focus: 1, change };
    },
    async remove(row) {
      const name = await value.name(row);
      // ZSCAN formats scores differently from ZSCORE.
      const reply = row.content.double ? row.content : await value.one(get(name));
      return { title: "Remove this member?", shown: row.name, expect: [{ command: get(name), reply }], commands: [["ZREM", key, name]] };
    },
  };
}
