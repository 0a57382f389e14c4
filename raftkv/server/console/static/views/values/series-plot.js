/** The plot of a time series. The node reduces a long series to buckets, so the browser never receives all its samples. */

import { drawLines, spanScale, timeAt, xOf } from "../../charts/plot.js";
import { plain } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { dateTime, duration } from "../../lib/format.js";
import { describeError, field, notice, select } from "../../lib/ui.js";

const POINTS_MAX = 400;
const AGGREGATORS = ["avg", "min", "max"];
const HOUR_MS = 3_600_000;
const RANGES = [[0, "All samples"], [HOUR_MS / 60, "Last minute"], [HOUR_MS, "Last hour"], [24 * HOUR_MS, "Last day"], [720 * HOUR_MS, "Last 30 days"]];

/** NaN and the infinities leave a gap. */
const finite = (number) => (Number.isFinite(Number(number)) ? Number(number) : null);

/** @param {import("./value.js").Value} value @returns {import("./index.js").View} */
export function seriesPlot(value) {
  /** The span to show, which ends at the last sample. 0 is the whole series. */
  let spanMs = 0;
  let data = null;
  let frame = null;

  const [legend, span, cursor] = [h("div.chart-legend"), h("div.chart-legend.chart-span"), h("div.chart-cursor", { hidden: true })];
  const [plot, problem] = [h("div.chart-plot"), h("div", { hidden: true })];
  const range = select(RANGES, spanMs, (chosen) => ((spanMs = Number(chosen)), value.reload()));
  const onpointermove = (event) => frame && choose(timeAt(frame, event.clientX - plot.getBoundingClientRect().left));
  const area = h(
    "div.chart-plots",
    { role: "group", "aria-label": "Plot of the samples", onpointermove, onpointerleave: () => frame && choose(null) },
    h("div.chart-title", legend, field("Range", range, { inline: true })),
    plot,
    span,
    cursor,
  );
  const element = h("div.charts", { hidden: true }, problem, area);
  new ResizeObserver(() => area.clientWidth !== frame?.width && draw()).observe(area);
  return { element, refresh };

  async function refresh() {
    try {
      data = await read();
      problem.hidden = true;
    } catch (error) {
      fill(problem, notice("warn", `The samples cannot be plotted: ${describeError(error)}`));
      [data, problem.hidden] = [null, false];
    }
    element.hidden = data === null && problem.hidden;
    draw();
  }

  /** Return the points of the chosen span, or null if the series is empty. Timestamps can exceed 2 ** 53. */
  async function read() {
    const info = plain(await value.one(["TS.INFO", value.key]));
    if (info.totalSamples === 0) return null;
    const [first, last] = [BigInt(info.firstTimestamp), BigInt(info.lastTimestamp)];
    const start = spanMs && last - BigInt(spanMs) > first ? last - BigInt(spanMs) : first;
    const query = ["TS.RANGE", value.key, String(start), String(last)];
    const bounds = { from: Number(start), until: Number(last) };
    const point = (time) => ({ start: Number(time), end: Number(time) });
    const samples = plain(await value.one([...query, "COUNT", POINTS_MAX + 1]));
    if (samples.length <= POINTS_MAX) {
      return { ...bounds, series: ["value"], points: samples.map(([time, number]) => ({ ...point(time), value: finite(number) })) };
    }
    const bucketMs = (last - start) / BigInt(POINTS_MAX) + 1n;
    const columns = plain(await value.read(AGGREGATORS.map((name) => [...query, "ALIGN", "-", "AGGREGATION", name, String(bucketMs)])));
    const points = new Map();
    columns.forEach((buckets, at) => {
      for (const [time, number] of buckets) {
        if (!points.has(time)) points.set(time, { ...point(time), avg: null, min: null, max: null });
        points.get(time)[AGGREGATORS[at]] = finite(number);
      }
    });
    return { ...bounds, series: AGGREGATORS, bucketMs: Number(bucketMs), points: [...points.values()] };
  }

  function draw() {
    frame = null;
    if (!data?.points.length || area.clientWidth < 100) return [plot, legend, span].forEach((part) => fill(part));
    const { from, until, points, series } = data;
    const margin = until > from ? 0 : Math.max(1, from * Number.EPSILON); // a single sample lies in the middle
    frame = { width: area.clientWidth, from: from - margin, until: until + margin, points, markers: [], faults: [] };
    fill(plot, drawLines(frame, series, spanScale));
    const buckets = data.bucketMs && h("span", `Buckets of ${duration(data.bucketMs)}`);
    fill(span, h("span", dateTime(from)), buckets, h("span", dateTime(until)));
    choose(null);
  }

  /** Show the values of the point nearest to `time`, or of the last one. @param {?number} time */
  function choose(time) {
    const away = ({ start }) => Math.abs(start - (time ?? frame.until));
    const point = frame.points.reduce((best, other) => (away(other) < away(best) ? other : best));
    cursor.hidden = time === null;
    cursor.style.left = `${xOf(frame, point.start)}px`;
    const shown = (number) => (number === null ? "–" : String(Number(number.toPrecision(7))));
    const values = data.series.map((name) => h("span", { "data-series": name }, h("i"), name, " ", h("b", shown(point[name]))));
    fill(legend, h("span", dateTime(point.start)), values);
  }
}
