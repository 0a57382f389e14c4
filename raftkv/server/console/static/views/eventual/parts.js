/** What the panels of the Eventual view share. The documents are those of GET /eventual. */

import { showBytes, toBase64 } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";

/** `only` limits the inbox to the key. @typedef {{db: string, key: import("../../lib/bytes.js").Bytes, only: boolean}} Selection */
/** @typedef {{text: import("../../lib/bytes.js").Text, length: number, truncated: boolean}} Snippet */

/** @param {import("../../lib/bytes.js").Bytes} key */
export const keyQuery = (key) => ({ key: toBase64(key), base64: true });

/** @param {Snippet} snippet */
export function showSnippet({ text, length, truncated }) {
  return length === 0 ? h("span.muted", "(empty)") : [showBytes(text), truncated && h("span.muted", `… (${size(length)})`)];
}

/**
 * Return a function that fills `element` with `render(data)`. It skips unchanged data, so that text stays selected, and
 * keeps the focus on the control with the same `data-focus`.
 * @param {HTMLElement} element @param {(data: any) => import("../../lib/dom.js").Child} render
 */
export function renderer(element, render) {
  let shown;
  return (data) => {
    const text = JSON.stringify(data);
    if (text === shown) return;
    shown = text;
    const focus = element.contains(document.activeElement) && document.activeElement.dataset.focus;
    const scrolled = element.querySelector(".table");
    const [left, top] = [scrolled?.scrollLeft, scrolled?.scrollTop];
    fill(element, render(data));
    element.querySelector(".table")?.scrollTo(left, top);
    if (focus) element.querySelector(`[data-focus="${CSS.escape(focus)}"]`)?.focus({ preventScroll: true });
  };
}
