/** The History tab of the open key: its versions, newest first. Each one opens to show what it changed. */

import { command } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { dateTime, size } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { badge, button, describeError, emptyState, errorState, loadingState, notice } from "../../lib/ui.js";
import { everySecond, typeBadge } from "../data/keys.js";
import { keepHistory, restoreVersion } from "./actions.js";
import { compare } from "./comparison.js";

/**
 * The key whose history is shown, until `signal` aborts.
 * @typedef {{db: number, key: Uint8Array, writable: boolean, signal: AbortSignal}} Subject
 * An element of the reply to HISTORY.LIST.
 * @typedef {{index: number, time: number, cause: string, type: string, bytes: number, expires_at: ?number, gap: number}} Version
 */

const PAGE_SIZE = 20;

/** Whether a database can have history that the user may list. @param {import("../../lib/session.js").Database} database */
export const offersHistory = ({ mode }) => mode !== "eventual" && session.may("HISTORY.LIST");

export class VersionList {
  #subject;
  /** The BEFORE argument of each page after the first, up to the current one. @type {number[]} */
  #cursors = [];
  /** The page, followed by the version before its last one. Null if no rule covers the key. @type {?Version[] | undefined} */
  #versions;
  /** Whether the user has chosen what to look at. New versions then wait behind a button. */
  #isPinned = false;
  #requests = 0;
  #pending = 0;
  #problem = h("div", { hidden: true });
  #list = h("div", loadingState());
  #newest = button("Show new versions", { small: true, icon: "refresh", hidden: true, onclick: () => this.#go([]) });
  #newer = button("Newer", { small: true, onclick: () => this.#go(this.#cursors.slice(0, -1)) });
  #older = button("Older", { small: true, onclick: () => this.#go([...this.#cursors, this.#versions[PAGE_SIZE - 1].index]) });
  #paging = h("div.row.value-paging", { hidden: true }, this.#newer, this.#older);
  element = h("div.stack.history", { tabindex: -1 }, this.#problem, this.#newest, this.#list, this.#paging);

  /** @param {Subject} subject */
  constructor(subject) {
    this.#subject = subject;
    this.#load([], true);
    // A rule, a baseline or trimming changes the history without changing the key, so the key's updates are not enough.
    everySecond(() => this.#poll(), subject.signal);
  }

  #poll() {
    if (!document.hidden && this.#pending === 0 && this.#cursors.length === 0) this.#load([], false);
  }

  async #go(cursors) {
    await this.#load(cursors, true);
    this.element.focus();
  }

  /** @param {number[]} cursors @param {boolean} isRequested false for a poll, which must not disturb the user */
  async #load(cursors, isRequested) {
    const request = ++this.#requests;
    let [versions, failure] = [null, null];
    this.#pending++;
    try {
      const { db, key, signal } = this.#subject;
      const before = cursors.length > 0 ? ["BEFORE", cursors.at(-1)] : [];
      versions = await command(["HISTORY.LIST", key, "COUNT", PAGE_SIZE + 1, ...before], { db, signal });
    } catch (error) {
      if (error.code !== "NOHISTORY") failure = error;
    }
    this.#pending--;
    if (request !== this.#requests || this.#subject.signal.aborted) return;
    this.#report(failure);
    if (failure) return;
    if (!isRequested && JSON.stringify(versions) === JSON.stringify(this.#versions)) return;
    const isInUse = this.#isPinned || this.#list.contains(document.activeElement) || document.querySelector("dialog[open]");
    if (!isRequested && isInUse && versions?.length && this.#versions?.length) {
      this.#newest.hidden = versions[0].index === this.#versions[0].index;
      return;
    }
    [this.#cursors, this.#versions, this.#isPinned] = [versions === null ? [] : cursors, versions, false];
    this.#draw();
  }

  #report(error) {
    const text = error ? describeError(error) : "";
    if (text === this.#problem.textContent) return; // a screen reader would repeat it at every poll
    fill(this.#problem, error && notice("warn", text));
    this.#problem.hidden = !error;
    if (this.#versions === undefined) fill(this.#list);
  }

  #draw() {
    const versions = this.#versions ?? [];
    this.#newest.hidden = true;
    [this.#newer.disabled, this.#older.disabled] = [this.#cursors.length === 0, versions.length <= PAGE_SIZE];
    this.#paging.hidden = this.#newer.disabled && this.#older.disabled;
    if (this.#versions === null) return fill(this.#list, this.#invitation());
    if (versions.length === 0) {
      const text = "History covers this key, but holds no version of it here. Versions appear when it is written, and are dropped at the rule's limits.";
      return fill(this.#list, emptyState({ title: "No versions", text }));
    }
    const items = versions.slice(0, PAGE_SIZE).map((version, at) => this.#item(version, versions[at + 1]));
    fill(this.#list, h("ol.versions", { "aria-label": "Versions", onkeydown: moveFocus }, items.map((item) => h("li", item))));
    items[0].open = true;
  }

  #invitation() {
    const onclick = async () => (await keepHistory(this.#subject)) && this.#go([]);
    const actions = session.may("HISTORY.KEEP") && button("Keep history", { kind: "primary", onclick });
    const text = `History is kept only for chosen key prefixes, from the time they are chosen.${actions ? "" : " An administrator can add one with HISTORY.KEEP."}`;
    return emptyState({ title: "No history is kept for this key", text, actions });
  }

  /** @param {Version} version @param {Version} [previous] */
  #item(version, previous) {
    const { index, time, cause, type, bytes, gap } = version;
    const summary = h(
      "summary",
      { onclick: () => (this.#isPinned = true) },
      h("span.version-time", dateTime(time)),
      h("span.truncate.spacer", cause),
      gap ? badge("not recorded", "warn") : [type !== "none" && h("span.muted", size(bytes)), typeBadge(type)],
      h("span.muted", { title: session.shard === null ? "Log index" : "Index of the version" }, `#${index}`),
    );
    const body = h("div.stack.version-body");
    const load = async () => {
      fill(body, loadingState());
      try {
        const differences = session.may("HISTORY.AT") ? await compare(this.#subject, version, previous) : h("p.muted", "Showing a version needs HISTORY.AT.");
        fill(body, differences, this.#restoreButton(version));
      } catch (error) {
        const isTrimmed = error.code === "TOOOLD";
        fill(body, isTrimmed ? notice("warn", "This version, or the one before it, is no longer in the history.") : errorState(error, load));
      }
    };
    const item = h("details", { ontoggle: () => item.open && !body.hasChildNodes() && load() }, summary, body);
    return item;
  }

  #restoreButton(version) {
    if (version.gap || version.type === "none" || !this.#subject.writable || !session.may("HISTORY.REVERT")) return null;
    const onclick = async () => (await restoreVersion(this.#subject, version)) && this.#go([]);
    return h("div", button("Restore this version", { small: true, onclick }));
  }
}

/** Move between the versions with the arrow keys, as in the list of keys. @param {KeyboardEvent} event */
function moveFocus(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  const summaries = [...event.currentTarget.querySelectorAll("summary")];
  if (!step || !summaries.includes(event.target)) return;
  event.preventDefault();
  summaries[summaries.indexOf(event.target) + step]?.focus();
}
