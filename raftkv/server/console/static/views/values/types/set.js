/** Sets. */

import { escapeBytes, toText } from "../../../lib/bytes.js";
import { collectionView } from "../collection.js";
import { keyExists } from "../editor.js";
import { WHOLE_BYTES } from "../requests.js";
import { exactName, scan } from "../sources.js";
import { cell } from "../viewer.js";

const MEMBER = { label: "Member" };

/** @type {import("../index.js").ValueType} */
export const set = {
  type: "set",
  label: "Set",
  eventual: true,
  fields: [MEMBER],
  repeat: "Another member",
  create: (key, ...members) => ["SADD", key, ...members],
  view: (value) => collectionView(value, members(value)),
};

/** @param {import("../value.js").Value} value @returns {import("../collection.js").Collection} */
function members(value) {
  const { key } = value;
  const add = (member) => ({
    expect: [keyExists(key)],
    commands: [["SADD", key, member]],
    refusal: ([added]) => added === 0 && "This member already exists.",
  });
  return {
    noun: ["member"],
    find: "Member or pattern",
    length: () => value.one(["SCARD", key]),
    columns: [{ title: "Member", cell: (row) => cell(row.name) }],
    async read(at) {
      const name = exactName(at.find);
      if (!name) return scan(value, "SSCAN", at);
      return { rows: (await value.one(["SISMEMBER", key, name])) ? [{ name: toText(name) }] : [], next: null };
    },
    add: [{ title: "Add member", fields: [MEMBER], change: add }],
    open: async (row) => (row.name.length > WHOLE_BYTES ? row.name : toText(await value.name(row))),
    async edit(row) {
      const old = await value.name(row);
      const expect = [{ command: ["SISMEMBER", key, old], reply: 1, changed: "The member has been removed since you opened it." }];
      // Adding comes first, because an emptied key would lose its TTL.
      const change = (member) => ({
        expect,
        commands: [["SADD", key, member], ...(escapeBytes(member) === escapeBytes(old) ? [] : [["SREM", key, old]])],
      });
      return { title: "Edit member", fields: [{ ...MEMBER, value: old }], change };
    },
    remove: async (row) => ({ title: "Remove this member?", shown: row.name, commands: [["SREM", key, await value.name(row)]] }),
  };
}
