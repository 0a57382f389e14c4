/** One open key: its reads, its editor, and its live updates. */

import { toBytes } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { dialog, toast } from "../../lib/overlays.js";
import { button, describeError, errorState, loadingState, notice } from "../../lib/ui.js";
import { confirmRemoval, createEditor } from "./editor.js";
import { CELL_BYTES, WHOLE_BYTES, bytesOf, checked, isClipped, preview } from "./requests.js";
import { viewerOf } from "./viewer.js";

/** @typedef {import("./requests.js").Command} Command */

/** After a live update, the next one waits this many times as long as it took. That bounds the load on the node.
 *  The faster of the last two updates counts, because a single one may have waited for a failover. */
const PAUSE_FACTOR = 20;
const PAUSE_MS_MAX = 30_000;

/** An open key: what a type's view reads through, and what shows its editors. */
export class Value {
  #db;
  #signal;
  #view;
  #eventual = false;
  #status = h("div", loadingState());
  #editor = h("div", { hidden: true });
  #loaded = false;
  #loading = Promise.resolve();
  #scheduled = false;
  #pausedUntil = 0;
  #tookMs = 0;

  /** @param {import("./index.js").ValueType} type */
  constructor(type, { db, key, readOnly, signal }) {
    this.key = toBytes(key);
    this.readOnly = Boolean(readOnly);
    [this.#db, this.#signal] = [db, signal];
    this.#view = type.view(this);
    this.#view.element.hidden = true;
    this.element = h("div.stack.value", { tabindex: -1 }, this.#status, this.#editor, this.#view.element);
  }

  /** Run read-only commands, and throw the first error. @param {Command[]} commands */
  async read(commands, clip = CELL_BYTES) {
    if (commands.length === 0) return [];
    const { replies, eventual } = await preview(this.#db, commands, { clip, signal: this.#signal });
    this.#eventual = eventual;
    return checked(replies);
  }

  /** @param {Command} command */
  async one(command, clip = CELL_BYTES) {
    return (await this.read([command], clip))[0];
  }

  /** Read a string for viewing. It is clipped only if it is too large to open. @param {Command} command */
  async open(command) {
    const reply = await this.one(command, WHOLE_BYTES);
    if (reply === null) throw new Error("It no longer exists.");
    return reply;
  }

  /** Read a string for editing. @param {Command} command */
  async whole(command) {
    const reply = await this.open(command);
    if (isClipped(reply)) throw tooLarge(reply);
    return reply;
  }

  /** Return the bytes of a row's `name`. If it is clipped, find it in the reply to the row's `source` command. */
  async name({ name, source }) {
    if (!isClipped(name)) return bytesOf(name);
    if (name.length > WHOLE_BYTES) throw tooLarge(name);
    const start = bytesOf(name);
    const strings = [await this.one(source, name.length)].flat(Infinity).filter((reply) => !isClipped(reply));
    const found = strings.map(bytesOf).filter((bytes) => bytes.length === name.length && start.every((byte, at) => byte === bytes[at]));
    if (found.length !== 1) throw new Error("This long name has moved, or begins like another. Reload, or use a Redis client.");
    return found[0];
  }

  /** Run what a button does, and report its failure. @param {() => Promise<void>} action */
  async attempt(action) {
    try {
      await action();
    } catch (error) {
      if (!this.#signal.aborted) toast(describeError(error), "danger");
    }
  }

  /** @param {import("./requests.js").Preview | Element} reply */
  inspect(reply) {
    dialog({ title: "Element", body: h("div.value-dialog", reply instanceof Element ? reply : viewerOf(reply)) });
  }

  /** Show an editor in place of the view. @param {import("./editor.js").Edit} edit */
  edit(edit) {
    if (this.editing) return;
    const opener = document.activeElement;
    const onClose = () => {
      fill(this.#editor);
      [this.#editor.hidden, this.#view.element.hidden] = [true, false];
      (opener.isConnected ? opener : this.element).focus();
      this.reload();
    };
    fill(this.#editor, createEditor(edit, { db: this.#db, eventual: this.#eventual, onClose }));
    [this.#editor.hidden, this.#view.element.hidden] = [false, true];
    this.#editor.querySelectorAll("textarea")[edit.focus ?? 0].focus();
  }

  get editing() {
    return !this.#editor.hidden;
  }

  /** @param {import("./editor.js").Removal} removal */
  async remove(removal) {
    await confirmRemoval(this.#db, removal);
    await this.reload();
  }

  /** Refresh the view, after any refresh in progress. */
  reload() {
    return (this.#loading = this.#loading.then(() => this.#refresh()));
  }

  /** Refresh the view soon, because the value may have changed. */
  changed() {
    if (this.#scheduled) return;
    this.#scheduled = true;
    const update = async () => {
      await this.#loading;
      const pause = this.#pausedUntil - performance.now();
      if (pause > 0) return setTimeout(update, pause);
      this.#scheduled = false;
      const began = performance.now();
      this.#loading = this.reload().then(() => {
        const now = performance.now();
        this.#pausedUntil = now + Math.min(PAUSE_MS_MAX, PAUSE_FACTOR * Math.min(now - began, this.#tookMs));
        this.#tookMs = now - began;
      });
    };
    update();
  }

  async #refresh() {
    if (this.#signal.aborted || this.editing) return;
    let problem = null;
    try {
      await this.#view.refresh();
      this.#loaded = true;
    } catch (error) {
      const retry = () => this.reload();
      if (this.#loaded) problem = notice("warn", describeError(error), " ", button("Try again", { small: true, onclick: retry }));
      else problem = errorState(error, retry);
    }
    fill(this.#status, problem);
    this.#status.hidden = problem === null;
    this.#view.element.hidden = !this.#loaded || this.editing;
    this.#view.element.classList.toggle("stale", problem !== null);
  }
}

const tooLarge = ({ length }) => new Error(`This element has ${size(length)}. The console opens up to ${size(WHOLE_BYTES)}; use a Redis client.`);
