/** Draws one line chart, or the lane of events, as SVG. All of them share the margins, and so the time axis. */

import { h, svg } from "../lib/dom.js";
import * as format from "../lib/format.js";

/** @typedef {import("./timeline.js").Point} Point */
/** @typedef {import("./timeline.js").Marker} Marker */
/**
 * @typedef {{width: number, from: number, until: number, points: Point[], markers: Marker[],
 *   faults: {start: number, end: number}[]}} Frame
 * @typedef {{ticks: number[], label: (value: number) => string, position: (value: number) => number}} Scale
 *   `position` is 0 at the bottom and 1 at the top
 */

const LEFT = 52;
const RIGHT = 8;
const TOP = 8;
const HEIGHT = 104;
const LANE = 22;
const TICKS_MS = [10, 20, 30, 60, 120, 300].map((seconds) => seconds * 1000);
const TICK_PIXELS_MIN = 76;
const SHAPES = {
  election: "M0 -6L6 0L0 6L-6 0Z",
  snapshot: "M-4 -4H4V4H-4Z",
  fault: "M-6 -5H6L0 6Z",
  heal: "M-6 5H6L0 -6Z",
  start: "M-4 0a4 4 0 1 0 8 0a4 4 0 1 0 -8 0",
};

document.head.append(h("link", { rel: "stylesheet", href: new URL("charts.css", import.meta.url) }));

/** @param {Frame} frame @param {number} time */
export function xOf({ width, from, until }, time) {
  return LEFT + Math.min(1, Math.max(0, (time - from) / (until - from))) * (width - LEFT - RIGHT);
}

/** @param {Frame} frame @param {number} x */
export const timeAt = ({ width, from, until }, x) => from + ((x - LEFT) / (width - LEFT - RIGHT)) * (until - from);

/** @param {number[]} values @returns {Scale} */
export function linearScale(values) {
  const half = Math.max(10, ...values) / 2;
  const unit = 10 ** Math.floor(Math.log10(half));
  const step = unit * [1, 2, 3, 4, 5, 10].find((factor) => factor * unit >= half);
  return { ticks: [0, step, 2 * step], label: format.compact, position: (value) => value / (2 * step) };
}

/** For values of any sign and size: it spans them, and need not include zero. @param {number[]} values @returns {Scale} */
export function spanScale(values) {
  const [least, most] = values.length ? [Math.min(...values), Math.max(...values)] : [0, 0];
  const half = most / 2 - least / 2 || Math.abs(most) / 2 || 1;
  const unit = 10 ** Math.floor(Math.log10(half));
  const step = unit * ([1, 2, 5].find((factor) => factor * unit >= half) ?? 10);
  const first = Math.floor(least / step);
  const steps = Math.max(1, Math.ceil(most / step) - first);
  const ticks = Array.from({ length: steps + 1 }, (_, at) => (first + at) * step);
  const position = (value) => (value / step - first) / steps;
  return { ticks: ticks.filter(Number.isFinite), label: (value) => format.axis(value, step), position };
}

/** Latency spans from microseconds to the request timeout. @param {number[]} values @returns {Scale} */
export function logScale(values) {
  const low = Math.floor(Math.log10(Math.min(0.1, ...values)));
  const high = Math.ceil(Math.log10(Math.max(10, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at));
  return { ticks, label: format.duration, position: (value) => (Math.log10(value) - low) / (high - low) };
}

/** The symbol of a kind of event. @param {Marker["kind"]} kind */
export function symbol(kind) {
  const attributes = { width: 14, height: 14, viewBox: "-7 -7 14 14", "aria-hidden": true };
  return svg("svg", attributes, svg("path.chart-marker", { d: SHAPES[kind], "data-kind": kind }));
}

/** @param {Frame} frame @param {string[]} series the fields of the points to draw @param {(values: number[]) => Scale} fit */
export function drawLines(frame, series, fit) {
  const scale = fit(frame.points.flatMap((point) => series.map((name) => point[name])).filter((value) => value !== null));
  const yOf = (value) => TOP + (1 - scale.position(value)) * HEIGHT;
  const grid = scale.ticks.map((value) => [
    svg("line.chart-grid", { x1: LEFT, x2: frame.width - RIGHT, y1: yOf(value), y2: yOf(value) }),
    svg("text", { x: LEFT - 6, y: yOf(value) + 4, "text-anchor": "end" }, scale.label(value)),
  ]);
  const elections = frame.markers
    .filter((marker) => marker.kind === "election")
    .map(({ time }) => svg("path.chart-election", { d: `M${xOf(frame, time)} ${TOP}v${HEIGHT}` }));
  const lines = series.toReversed().map((name) => {
    const path = frame.points.map((point, at) => {
      if (point[name] === null) return "";
      const position = `${xOf(frame, (point.start + point.end) / 2).toFixed(1)} ${yOf(point[name]).toFixed(1)}`;
      return frame.points[at - 1]?.[name] == null ? `M${position}h0` : `L${position}`; // h0 shows a lone point
    });
    return svg("path.chart-line", { d: path.join(""), "data-series": name });
  });
  return canvas(frame, HEIGHT + 2 * TOP, bands(frame, TOP, HEIGHT), grid, elections, lines);
}

/** The events, above the labels of the time axis. @param {Frame} frame */
export function drawEvents(frame) {
  const pixelsPerMs = (frame.width - LEFT - RIGHT) / (frame.until - frame.from);
  const step = TICKS_MS.find((ms) => ms * pixelsPerMs >= TICK_PIXELS_MIN) ?? TICKS_MS.at(-1);
  const labels = [];
  for (let time = Math.ceil(frame.from / step) * step; time <= frame.until; time += step) {
    const [x, text] = [xOf(frame, time), format.time(time).slice(0, step < 60_000 ? 8 : 5)];
    if (x < frame.width - 26) labels.push(svg("text", { x, y: LANE + 16, "text-anchor": "middle" }, text));
  }
  return canvas(
    frame,
    LANE + 20,
    svg("rect.chart-lane", { x: LEFT, width: frame.width - LEFT - RIGHT, height: LANE, rx: 4 }),
    svg("text", { x: LEFT - 6, y: LANE / 2 + 4, "text-anchor": "end" }, "Events"),
    bands(frame, 0, LANE),
    labels,
    frame.markers.map(({ kind, time, text }) => {
      const attributes = { d: SHAPES[kind], "data-kind": kind, transform: `translate(${xOf(frame, time)} ${LANE / 2})` };
      return svg("path.chart-marker", attributes, svg("title", text));
    }),
  );
}

function bands(frame, y, height) {
  return frame.faults.map(({ start, end }) => {
    const x = xOf(frame, start);
    return svg("rect.chart-fault", { x, y, height, width: xOf(frame, end) - x });
  });
}

/** Screen readers get the figures and events from the text around the drawings. */
const canvas = ({ width }, height, ...content) => svg("svg", { width, height, "aria-hidden": true }, content);
