/** Line icons on a grid of 16 by 16. */

import { svg } from "./dom.js";

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const RING = circle(8, 8, 6.2);
const PATHS = {
  cluster: `${circle(8, 3.6, 1.9)}${circle(3.4, 12, 1.9)}${circle(12.6, 12, 1.9)}M7 5.4 4.4 10.2M9 5.4l2.6 4.8M5.4 12h5.2`,
  shards: `${RING}M8 8V1.8M8 8l5.4 3.1M8 8l-5.4 3.1`,
  data: "M2.5 4c0-2.8 11-2.8 11 0s-11 2.8-11 0v8c0 2.8 11 2.8 11 0V4M2.5 8c0 2.8 11 2.8 11 0",
  eventual: "M2 3.5h1.5C7 3.5 6.5 8 10 8h4M2 12.5h1.5C7 12.5 6.5 8 10 8M11.5 5.5 14 8l-2.5 2.5",
  commands: "m2.5 4 4 4-4 4M8.5 12h5",
  diagnostics: "M1.5 8h3l2-5 3 10 2-5h3",
  faults: "M9 1.5 3 9h4.5L7 14.5 13 7H8.5z",
  alert: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.1",
  check: "m3 8.5 3.2 3L13 4.5",
  close: "m4 4 8 8M12 4l-8 8",
  edit: "m2.5 13.5.7-3.2L11 2.5 13.5 5l-7.8 7.8z",
  empty: "M2 9l2-6h8l2 6v4H2zh3.5l1 1.5h3l1-1.5H14",
  help: `${RING}M6.2 6.4C6.2 4.2 9.8 4.2 9.8 6.4 9.8 7.7 8 7.6 8 9M8 11.2v.1`,
  info: `${RING}M8 7.5V11M8 5v.1`,
  login: "M9.5 2.5h4v11h-4M2 8h8M7 5l3 3-3 3",
  logout: "M6.5 2.5h-4v11h4M6 8h8M11 5l3 3-3 3",
  plus: "M8 3v10M3 8h10",
  refresh: "M13.5 8a5.5 5.5 0 1 1-1.8-4.1L13.5 5.5M13.5 2v3.5H10",
  search: `${circle(7, 7, 4.5)}m7.8 3.3 3.5 3.5`,
  trash: "M2.5 4h11M6 4V2h4v2M4 4l.6 10h6.8L12 4",
  light: `${circle(8, 8, 2.8)}M8 1.3v1.2M8 13.5v1.2M1.3 8h1.2M13.5 8h1.2M3.3 3.3l.8.8M11.9 11.9l.8.8M3.3 12.7l.8-.8M11.9 4.1l.8-.8`,
  dark: "M13.5 9.5A5.8 5.8 0 1 1 6.5 2.5a5 5 0 0 0 7 7",
  system: "M2 3h12v8H2zM5.5 13.5h5M8 11v2.5",
};

/** @param {keyof typeof PATHS} name */
export function icon(name) {
  return svg("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": true }, svg("path", { d: PATHS[name] }));
}
