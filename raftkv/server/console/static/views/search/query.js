/** The query box of one search index, and the pages of its results. */

import { plain } from "../../lib/api.js";
import { escapeBytes, showBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { count, duration, plural } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import * as ui from "../../lib/ui.js";
import { bytesOf, checked, isClipped, preview } from "../values/requests.js";
import { cell } from "../values/viewer.js";

const PAGE = 20;
const FIELDS_SHOWN = 12;

/**
 * @param {string | number} db @param {{name: import("../../lib/bytes.js").Bytes, info: any}} index
 * @param {import("../../shell/outlet.js").ViewContext} context @param {AbortSignal} signal
 */
export function queryPanel(db, { name, info }, context, signal) {
  const results = h("div.stack", { role: "region", "aria-label": "Results" });
  const input = h("input.mono", {
    type: "search",
    placeholder: "word @tag:{value} @number:[1 10]",
    "aria-label": "Query",
    spellcheck: "false",
    value: context.params.get("query") ?? "",
  });
  let running = new AbortController();

  async function search(query, offset) {
    running.abort();
    running = new AbortController();
    const attempt = AbortSignal.any([signal, running.signal]);
    fill(results, ui.loadingState("Searching… A query waits until its index is complete."));
    try {
      const began = performance.now();
      const words = ["FT.SEARCH", name, query || "*", "WITHSCORES", "LIMIT", offset, PAGE, "DIALECT", 2];
      const [reply] = checked((await preview(db, [words], { signal: attempt })).replies);
      fill(results, page(Object.fromEntries(reply.map), offset, performance.now() - began, (next) => search(query, next)));
    } catch (error) {
      if (!attempt.aborted) fill(results, ui.notice("danger", ui.describeError(error)));
    }
  }

  function page({ total_results: total, results: rows }, offset, tookMs, turn) {
    const columns = [
      { title: "Key", cell: ({ id }) => (isClipped(id) ? cell(id) : h("a", { href: href("data", { db, key: escapeBytes(bytesOf(id)) }) }, cell(id))) },
      { title: "Score", numeric: true, cell: ({ score }) => String(Number(plain(score).toPrecision(4))) },
      { title: "Fields", cell: ({ extra_attributes: fields }) => fieldList(fields?.map ?? []) },
    ];
    const hits = rows.map((row) => Object.fromEntries(row.map));
    const place = hits.length > 0 && total > hits.length && `${count(offset + 1)} to ${count(offset + hits.length)} of `;
    const paging = total > PAGE && [
      ui.button("Previous", { small: true, disabled: offset === 0, onclick: () => turn(offset - PAGE) }),
      ui.button("Next", { small: true, disabled: offset + PAGE >= total, onclick: () => turn(offset + PAGE) }),
    ];
    return [
      h("div.row", h("span.muted.spacer", place, `${plural(total, "match", "matches")} in ${duration(tookMs)}`), paging),
      hits.length > 0 && ui.table({ label: "Matches", columns, rows: hits }),
    ];
  }

  const onsubmit = (event) => {
    event.preventDefault();
    context.setParams({ query: input.value || null });
    search(input.value.trim(), 0);
  };
  const attributes = info.attributes.map(({ attribute, type }) => ui.badge([h("span.mono", "@", showBytes(attribute)), type]));
  const form = h("form.row", { onsubmit }, input, ui.button("Search", { kind: "primary", type: "submit" }));
  if (input.value) search(input.value.trim(), 0);
  return ui.card({ title: showBytes(name) }, h("div.stack", h("div.row", { "aria-label": "Attributes" }, attributes), form, results));
}

function fieldList(fields) {
  const shown = fields.slice(0, FIELDS_SHOWN).map(([name, value]) => [cell(name), value === null ? "" : cell(value)]);
  return [ui.facts(shown), fields.length > FIELDS_SHOWN && h("p.muted", `and ${count(fields.length - FIELDS_SHOWN)} more`)];
}
