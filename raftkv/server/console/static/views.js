/**
 * The views, in the order of the navigation. The view `id` is the module views/`id`.js with the stylesheet
 * views/`id`.css and the icon `id`. The module exports `mount(root, context)`; shell/outlet.js describes the context.
 * `g` followed by `key` opens it, and `allowed` hides it from some users.
 * @type {{id: string, title: string, key: string, allowed?: (session: import("./lib/session.js").session) => boolean}[]}
 */
export const VIEWS = [
  { id: "cluster", title: "Cluster", key: "c" },
  { id: "data", title: "Data", key: "d" },
  { id: "eventual", title: "Eventual", key: "e" },
  { id: "commands", title: "Commands", key: "p" },
  { id: "diagnostics", title: "Diagnostics", key: "i" },
  { id: "faults", title: "Faults", key: "f", allowed: (session) => session.faults && session.may("FAULT ADD") },
];
