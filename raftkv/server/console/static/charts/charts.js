/** The cluster's throughput and latency, with elections, snapshots and faults on the same time axis. */

import { fill, h } from "../lib/dom.js";
import * as format from "../lib/format.js";
import { card, errorState, field, loadingState, notice, select, streamBadge } from "../lib/ui.js";
import { drawEvents, drawLines, linearScale, logScale, symbol, timeAt, xOf } from "./plot.js";
import { Timeline } from "./timeline.js";

const RANGES = [[1, "Last minute"], [5, "Last 5 minutes"], [15, "Last 15 minutes"]];
const PIXELS_PER_POINT = 3;
const EVENTS_LISTED = 5;
const CHARTS = [
  { title: "Commands per second", series: ["reads", "writes", "errors"], fit: linearScale, show: format.count },
  { title: "Latency", series: ["p50", "p99"], fit: logScale, show: format.duration },
];
const KEY = { election: "Election", fault: "Link cut", heal: "Healed", snapshot: "Snapshot", start: "Node started" };

/**
 * Append the charts to `container`, until `signal` aborts. The caller feeds them from a stream of history.
 * @param {HTMLElement} container @param {AbortSignal} signal @param {{minutes?: 1 | 5 | 15}} options the first range
 * @returns {{onEvent: (history: any) => void, onState: (state: import("../lib/live.js").StreamState, error?: Error) => void}}
 */
export function mountCharts(container, signal, { minutes = 15 } = {}) {
  const timeline = new Timeline();
  /** @type {?import("./plot.js").Frame} */
  let frame = null;
  /** @type {?number} The time that the pointer or the arrow keys have chosen. Null follows the present. */
  let chosen = null;

  const parts = CHARTS.map((chart) => ({ ...chart, legend: h("div.chart-legend"), plot: h("div.chart-plot") }));
  const [lane, cursor, events] = [h("div.chart-plot"), h("div.chart-cursor"), h("ol.chart-events")];
  const [status, missing, placeholder] = [h("span"), h("div", { hidden: true }), h("div", loadingState())];
  const plots = h(
    "div.chart-plots",
    {
      tabindex: 0,
      role: "group",
      "aria-label": "Charts. The arrow keys move through time.",
      onpointermove: (event) => frame && choose(timeAt(frame, event.clientX - plots.getBoundingClientRect().left)),
      onpointerleave: () => choose(null),
      onblur: () => choose(null),
      onkeydown,
    },
    parts.map(({ title, legend, plot }) => [h("div.chart-title", h("h3", title), legend), plot]),
    lane,
    cursor,
  );
  const key = h("div.chart-legend", Object.entries(KEY).map(([kind, label]) => h("span", symbol(kind), label)));
  const content = h("div.charts", { hidden: true }, missing, plots, key, events);
  const range = select(RANGES, minutes, (value) => {
    minutes = Number(value);
    draw();
  });
  const actions = [status, field("Range", range, { inline: true })];
  container.append(card({ title: "Throughput and latency", actions }, placeholder, content));

  const resizes = new ResizeObserver(() => plots.clientWidth !== frame?.width && draw());
  resizes.observe(plots);
  signal.addEventListener("abort", () => resizes.disconnect());
  return { onEvent, onState };

  function onEvent(history) {
    timeline.add(history);
    missing.hidden = timeline.missing.length === 0;
    const reasons = timeline.missing.map(({ id, error }) => `${id} (${error})`).join(", ");
    fill(missing, notice("warn", `The charts lack current figures from ${reasons}.`));
    [placeholder.hidden, content.hidden] = [true, false];
    draw();
  }

  function onState(state, error) {
    fill(status, streamBadge(state));
    plots.classList.toggle("stale", state !== "live");
    if (state !== "failed") return;
    fill(placeholder, errorState(error));
    [placeholder.hidden, content.hidden] = [false, true];
  }

  function draw() {
    const [width, until] = [plots.clientWidth, timeline.until];
    if (width < 100 || until === 0) return;
    const from = until - minutes * 60_000;
    const points = timeline.points(from, 1000 * Math.ceil((minutes * 60 * PIXELS_PER_POINT) / width));
    const markers = timeline.markers().filter((marker) => marker.time >= from);
    frame = { width, from, until, points, markers, faults: timeline.faultPeriods().filter(({ end }) => end > from) };
    for (const { plot, series, fit } of parts) fill(plot, drawLines(frame, series, fit));
    fill(lane, drawEvents(frame));
    choose(chosen);
  }

  /** Show the figures at `time` in the legends, and list the events up to it. @param {?number} time */
  function choose(time) {
    if (!frame) return;
    const point = frame.points.find(({ start, end }) => time !== null && start <= time && time < end);
    chosen = point ? time : null;
    cursor.hidden = !point;
    if (point) cursor.style.left = `${xOf(frame, (point.start + point.end) / 2)}px`;
    const shown = point ?? frame.points.at(-1);
    for (const { legend, series, show } of parts) {
      const values = series.map((name) => h("span", { "data-series": name }, h("i"), name, " ", h("b", show(shown?.[name]))));
      fill(legend, point && h("span", format.time(point.start)), values);
    }
    const listed = frame.markers.filter((marker) => !point || marker.time < point.end).slice(-EVENTS_LISTED);
    const rows = listed.reverse().map(({ kind, time, text }) => h("li", symbol(kind), h("time", format.time(time)), text));
    fill(events, rows.length ? rows : h("li.muted", "No elections, snapshots or faults in this range."));
  }

  function onkeydown(event) {
    if (!frame?.points.length) return;
    const last = frame.points.length - 1;
    const at = chosen === null ? last : frame.points.findIndex(({ end }) => chosen < end);
    const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: last }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    choose(frame.points[Math.min(last, Math.max(0, next))].start);
  }
}
