/** The open key: its name, type, time to live and actions, above the viewer of its value. */

import { escapeBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { badge, button, emptyState, errorState, loadingState } from "../../lib/ui.js";
import { mountValue } from "../values/index.js";
import { copyName, deleteKey, editTtl, renameKey } from "./actions.js";
import { deadlineOf, everySecond, keyName, timeLeft, typeBadge } from "./keys.js";

export class KeyPane {
  element = h("section.card.key-pane", { "aria-label": "Open key" });
  #options;
  #database = null;
  /** @type {?Uint8Array} */
  #key = null;
  #id = null;
  #isRefused = false;
  #deadline = null;
  /** What the header and the body were built for. */
  #headerShape = null;
  #bodyShape = null;
  #value = null;
  #mounted = new AbortController();
  #facts = h("div.row.key-facts");
  #actions = h("div.row");
  #body = h("div.card-body");
  #ttl = h("span", { "data-fact": "ttl" });
  #size = h("span", { "data-fact": "size" });

  /**
   * @param {object} options
   * @param {AbortSignal} options.signal
   * @param {() => void} options.onClose
   * @param {() => void} options.onEdited is called after a change of the time to live
   * @param {(key: ?Uint8Array) => void} options.onMoved is told the new name, or null after a deletion
   * @param {() => void} options.onDenied is called when `followed` has changed
   */
  constructor(options) {
    this.#options = options;
    options.signal.addEventListener("abort", () => this.#mounted.abort());
    everySecond(() => this.#tick(), options.signal);
  }

  /** @param {import("../../lib/session.js").Database} database @param {?Uint8Array} key */
  show(database, key) {
    const id = key ? `${database.number} ${escapeBytes(key)}` : "";
    if (id === this.#id) return;
    [this.#id, this.#database, this.#key, this.#isRefused, this.#headerShape] = [id, database, key, false, null];
    this.#unmount();
    if (key === null) {
      const text = "Its value appears here, and stays up to date.";
      return fill(this.element, emptyState({ title: "Select a key", text, icon: "data" }));
    }
    const copy = button("Copy name", { small: true, kind: "ghost", onclick: () => copyName(key) });
    const close = button("Close key", { icon: "close", iconOnly: true, small: true, kind: "ghost", onclick: this.#options.onClose });
    fill(this.#facts);
    fill(this.#actions);
    fill(this.#body, loadingState());
    const title = h("div.key-title", h("h2", keyName(key, 512)), copy, close);
    fill(this.element, h("header.key-header", title, h("div.row", this.#facts, this.#actions)), this.#body);
  }

  /** Return the key that `update` wants to hear of, if any. */
  followed() {
    return this.#isRefused ? null : this.#key;
  }

  /** Show that a key that is still loading has to wait for the cluster. */
  wait() {
    if (this.followed() === null || this.#bodyShape !== null) return;
    fill(this.#body, emptyState({ title: "Waiting for the cluster", text: "The value appears once this node can read it." }));
  }

  /** Show that the key cannot be followed. Return false if the key cannot be the cause. @param {Error} error */
  refuse(error) {
    if (this.followed() === null) return false;
    this.#isRefused = true;
    this.#headerShape = null;
    this.#unmount();
    fill(this.#facts);
    fill(this.#actions);
    fill(this.#body, errorState(error));
    this.#options.onDenied();
    return true;
  }

  /** @param {import("./keys.js").KeyInfo} info @param {boolean} changed whether the value may have changed */
  update(info, changed) {
    const shape = `${info.type} ${info.writable}`;
    if (shape !== this.#headerShape) this.#buildHeader(info);
    this.#headerShape = shape;
    this.#deadline = deadlineOf(info);
    this.#size.textContent = size(info.memory);
    this.#tick();
    // An open editor stays, so that the user does not lose what they have typed.
    if (shape !== this.#bodyShape && !this.#value?.editing()) this.#buildBody(info, shape);
    else if (changed) this.#value?.changed();
  }

  #buildHeader({ type, writable }) {
    const [database, key] = [this.#database, this.#key];
    const { onEdited, onMoved } = this.#options;
    const exists = type !== "none";
    const fact = (name, value) => h("span", h("span.muted", `${name} `), value);
    const readOnly = !writable && badge("read-only");
    const address = href("eventual", { db: database.number, key: escapeBytes(key) });
    const compare = database.mode === "eventual" && h("a", { href: address }, "Compare nodes");
    fill(this.#facts, typeBadge(type), exists && [fact("TTL", this.#ttl), fact("Size", this.#size), readOnly], compare);
    const action = (needed, label, icon, onclick) =>
      exists && writable && session.may(needed) && button(label, { small: true, icon, onclick });
    fill(
      this.#actions,
      action("PEXPIRE", "Edit TTL", null, async () => (await editTtl(database, key, this.#deadline)) && onEdited()),
      action("RENAME", "Rename", null, async () => {
        const renamed = await renameKey(database, key);
        if (renamed) onMoved(renamed);
      }),
      action("DEL", "Delete key", "trash", async () => (await deleteKey(database, key)) && onMoved(null)),
    );
  }

  #buildBody({ type, writable }, shape) {
    this.#unmount();
    this.#bodyShape = shape;
    if (type === "none") {
      const text = "It was deleted, has expired or was never written. It appears here if it is written.";
      return fill(this.#body, emptyState({ title: "This key does not exist", text }));
    }
    const container = h("div");
    fill(this.#body, container);
    const { signal } = (this.#mounted = new AbortController());
    this.#value = mountValue(container, { db: this.#database.number, key: this.#key, type, readOnly: !writable, signal });
  }

  #unmount() {
    this.#mounted.abort();
    this.#value = this.#bodyShape = null;
  }

  #tick() {
    const none = session.may("PTTL") ? "none" : "–";
    this.#ttl.textContent = this.#deadline === null ? none : timeLeft(this.#deadline);
  }
}
