/** Keyboard shortcuts. They do not apply while the user types, or while a dialog is open. */

import { h } from "../lib/dom.js";
import { dialog } from "../lib/overlays.js";
import { facts } from "../lib/ui.js";

const SEQUENCE_MS = 1500;
/** @type {Map<string, {description: string, action?: () => void}>} */
const shortcuts = new Map();
let previous = { key: "", at: 0 };

/**
 * Register a key, or two keys in sequence such as "g d", until `signal` aborts. Without an action, it is only listed.
 * @param {string} keys @param {string} description @param {(() => void) | undefined} action @param {AbortSignal} signal
 */
export function addShortcut(keys, description, action, signal) {
  if (signal.aborted) return;
  shortcuts.set(keys, { description, action });
  signal.addEventListener("abort", () => shortcuts.delete(keys));
}

export function showShortcuts() {
  const rows = [...shortcuts].map(([keys, { description }]) => [
    h("span.row", keys.split(" ").map((key) => h("kbd", key))),
    description,
  ]);
  return dialog({ title: "Keyboard shortcuts", body: facts(rows) });
}

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest?.("input, textarea, select");
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  if (document.querySelector("dialog[open]")) return;
  if (typing) return event.key === "Escape" ? document.querySelector("main h1")?.focus() : undefined;
  const sequence = event.timeStamp - previous.at < SEQUENCE_MS && shortcuts.get(`${previous.key} ${event.key}`);
  const action = (sequence || shortcuts.get(event.key))?.action;
  previous = { key: action ? "" : event.key, at: event.timeStamp };
  if (action) {
    event.preventDefault();
    action();
  }
});
