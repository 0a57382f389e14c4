/**
 * The views, in the order of the navigation. The view `id` is the module views/`id`.js with the stylesheet
 * views/`id`.css and the icon `id`. The module exports `mount(root, context)`; shell/outlet.js describes the context.
 * `g` followed by `key` opens it, and `allowed` hides it from some users. On a sharded cluster, `scope` says what it
 * covers; by default, the shard of the serving node.
 * @type {{id: string, title: string, key: string, scope?: (shard: number) => string,
 *   allowed?: (session: import("./lib/session.js").session) => boolean}[]}
 */
export const VIEWS = [
  { id: "cluster", title: "Cluster", key: "c" },
  { id: "shards", title: "Shards", key: "s", scope: () => "All shards", allowed: (session) => session.shard !== null },
  { id: "data", title: "Data", key: "d", scope: () => "All shards" },
  { id: "search", title: "Search", key: "q", scope: () => "All shards", allowed: (session) => session.may("FT._LIST") },
  { id: "eventual", title: "Eventual", key: "e" },
  { id: "commands", title: "Commands", key: "p", scope: (shard) => `Keys of all shards, nodes of shard ${shard}` },
  { id: "diagnostics", title: "Diagnostics", key: "i" },
  { id: "faults", title: "Faults", key: "f", allowed: (session) => session.faults && session.may("FAULT ADD") },
];
