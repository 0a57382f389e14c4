/** Time series, as a plot above a table of samples. */

import { h } from "../../../lib/dom.js";
import { collectionView } from "../collection.js";
import { TEXT } from "../formats.js";
import { seriesPlot } from "../series-plot.js";

const FIELDS = [
  { label: "Timestamp in ms (* is now)", format: TEXT, value: "*" },
  { label: "Value", format: TEXT },
];

/** @type {import("../index.js").ValueType} */
export const timeseries = {
  type: "TSDB-TYPE",
  label: "Time series",
  eventual: false,
  fields: FIELDS,
  create: (key, timestamp, number) => ["TS.ADD", key, timestamp, number],
  view(value) {
    const [plot, table] = [seriesPlot(value), collectionView(value, samples(value))];
    return { element: h("div.stack", plot.element, table.element), refresh: () => table.refresh().then(plot.refresh) };
  },
};

function sampleTime(timestamp) {
  const date = new Date(Number(timestamp));
  return date.getFullYear() > 2000 && date.getFullYear() < 3000 && h("div.muted.value-id", date.toLocaleString("sv"));
}

/** @returns {import("../collection.js").Collection} */
function samples(value) {
  const { key } = value;
  return {
    noun: ["sample"],
    find: "Go to timestamp",
    reverse: "Oldest first",
    empty: "The series has no samples.",
    length: async () => Object.fromEntries((await value.one(["TS.INFO", key])).map).totalSamples,
    columns: [
      { title: "Timestamp", cell: (row) => [h("span.mono.value-id", row.timestamp), sampleTime(row.timestamp)] },
      { title: "Value", numeric: true, cell: (row) => row.number },
    ],
    async read({ cursor, count, find, reverse }) {
      const from = cursor ?? (find.trim() || null);
      const range = reverse ? ["TS.RANGE", key, from ?? "-", "+"] : ["TS.REVRANGE", key, "-", from ?? "+"];
      const reply = await value.one([...range, "COUNT", count + 1]);
      const rows = reply.map(([timestamp, number]) => ({ timestamp: String(timestamp), number: number.double ?? number }));
      return { rows: rows.slice(0, count), reply, next: rows[count]?.timestamp ?? null };
    },
    add: [{ title: "Add sample", fields: FIELDS, change: (timestamp, number) => ({ commands: [["TS.ADD", key, timestamp, number]] }) }],
    remove: async (row) => ({ title: "Remove this sample?", shown: row.timestamp, commands: [["TS.DEL", key, row.timestamp, row.timestamp]] }),
  };
}
