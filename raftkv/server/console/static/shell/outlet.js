/** Loads and mounts the view that the address names, and unmounts the one before. */

import { fill, h } from "../lib/dom.js";
import { current, href } from "../lib/router.js";
import { session } from "../lib/session.js";
import { badge, errorState } from "../lib/ui.js";
import { addShortcut } from "./shortcuts.js";

/**
 * The second argument of a view's `mount(root, context)`.
 * @typedef {object} ViewContext
 * @property {AbortSignal} signal aborts at unmounting; pass it to every request, stream and outside listener
 * @property {HTMLElement} toolbar the space for controls beside the title
 * @property {URLSearchParams} params the current parameters of the address
 * @property {(changes: import("../lib/router.js").Params, options?: {push?: boolean}) => void} setParams changes some
 *   parameters without notifying the view; null removes one, and `push` adds a history entry
 * @property {(listener: () => void) => void} onParams is told when a link or Back changes the parameters; a view
 *   without a listener is mounted again instead
 * @property {(keys: string, description: string, action?: () => void) => void} shortcut
 */

/** @type {Map<string, Promise<Event>>} */
const stylesheets = new Map();

export class Outlet {
  element = h("main", { tabindex: -1 });
  #mounted = null;
  #scope = h("span.view-scope");

  /** @param {(typeof import("../views.js").VIEWS)[number]} view */
  async show(view) {
    if (this.#mounted?.view === view && this.#mounted.listener) return this.#mounted.listener();
    const first = this.#mounted === null;
    this.close();
    const mounted = (this.#mounted = { view, controller: new AbortController(), listener: null });
    const { signal } = mounted.controller;
    const title = h("h1", { tabindex: -1 }, view.title);
    const toolbar = h("div.row");
    const root = h("div.view", { class: `view-${view.id}` });
    fill(this.element, h("header.view-header", title, this.#scope, toolbar), root);
    this.showScope();
    document.title = `${view.title} · raftkv`;
    if (!first) title.focus();

    /** @type {ViewContext} */
    const context = {
      signal,
      toolbar,
      get params() {
        return current().params;
      },
      setParams(changes, { push = false } = {}) {
        if (signal.aborted) return;
        const address = href(view.id, { ...Object.fromEntries(current().params), ...changes });
        history[push ? "pushState" : "replaceState"](null, "", address);
      },
      onParams: (listener) => (mounted.listener = listener),
      shortcut: (keys, description, action) => addShortcut(keys, description, action, signal),
    };
    try {
      const [module] = await Promise.all([import(`../views/${view.id}.js`), loadStylesheet(view.id)]);
      if (!signal.aborted) await module.mount(root, context);
    } catch (error) {
      if (signal.aborted) return;
      if (!error.code) console.error(error);
      mounted.controller.abort();
      mounted.listener = null;
      // A browser does not fetch a module again after a failure.
      fill(root, errorState(error, () => (error.code ? this.show(view) : location.reload())));
    }
  }

  /** Say which shards the view covers. */
  showScope() {
    const { scope = (shard) => `Shard ${shard}` } = this.#mounted.view;
    fill(this.#scope, session.shard !== null && badge(scope(session.shard), "accent"));
  }

  close() {
    this.#mounted?.controller.abort();
    for (const open of document.querySelectorAll("dialog[open]")) open.close();
  }
}

function loadStylesheet(id) {
  if (!stylesheets.has(id)) {
    const url = new URL(`../views/${id}.css`, import.meta.url);
    const load = (done) => document.head.append(h("link", { rel: "stylesheet", href: url, onload: done, onerror: done }));
    stylesheets.set(id, new Promise(load));
  }
  return stylesheets.get(id);
}
