/** The Commands view: a prompt like redis-cli's, for any member and database. */

import { commands, request } from "../lib/api.js";
import { escapeBytes, showBytes } from "../lib/bytes.js";
import { fill, h } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { confirm } from "../lib/overlays.js";
import { session } from "../lib/session.js";
import { button, databaseSelect, describeError, emptyState, field, loadingState, nodeSelect, select } from "../lib/ui.js";
import { Prompt, describe } from "./commands/prompt.js";
import { renderReply } from "./commands/reply.js";
import { findCommand, splitLine } from "./commands/syntax.js";

const ENTRIES_MAX = 200;
const EXAMPLES = ["SET greeting hello", "GET greeting", "RAFT.STATUS role leader term", "INFO replication"];
const OK = { status: "OK" };

/** What outlasts a visit to another view. It is never stored, because commands may hold passwords. */
let kept = null;

/** @param {HTMLElement} root @param {import("../shell/outlet.js").ViewContext} context */
export async function mount(root, context) {
  fill(root, loadingState());
  if (kept?.user !== session.user) {
    const table = (await request("GET", "/commands", { signal: context.signal })).commands;
    kept = { user: session.user, table, history: [], log: h("div", { role: "log", "aria-label": "Replies" }) };
  }
  const { table, history, log } = kept;
  const { params } = context;
  /** The commands queued since MULTI. Each request has a new connection, so the page holds the transaction. */
  let transaction = null;
  /** Lines run in order, each after the reply to the one before. */
  let queue = Promise.resolve();

  const prompt = new Prompt(table, history, submit);
  const node = nodeSelect(params.get("node"), showTarget);
  const db = databaseSelect(params.get("db"), showTarget);
  const reads = select([["linearizable", "linearizable"], ["local", "local"]], params.get("reads"), showTarget);
  const examples = EXAMPLES.map((line) => button(line, { small: true, onclick: () => prompt.set(line) }));
  const text = "Commands run on the selected node with your permissions, and take the quoting of redis-cli.";
  const welcome = emptyState({ icon: "commands", tone: "accent", title: "Run a command", text, actions: examples });
  const output = h("div.transcript", { tabindex: 0 }, log, welcome);

  function showTarget() {
    fill(prompt.label, `${node.value}${db.value === "0" ? "" : `[${db.value}]`}${transaction ? "(TX)" : ""}>`);
    node.disabled = db.disabled = transaction !== null;
    context.setParams({
      node: node.value === session.node ? null : node.value,
      db: db.value === "0" ? null : db.value,
      reads: reads.value === "local" ? "local" : null,
    });
  }

  function submit(line) {
    const result = h("div.entry-reply", h("span.spinner", { role: "img", "aria-label": "Running" }));
    const label = h("span.prompt-label", prompt.label.textContent);
    const took = h("span.entry-time");
    log.append(h("div.entry", h("div.entry-line", label, showBytes(line), took), result));
    if (log.childElementCount > ENTRIES_MAX) log.firstElementChild.remove();
    output.scrollTop = output.scrollHeight;
    queue = queue.then(async () => {
      fill(label, prompt.label.textContent);
      try {
        context.signal.throwIfAborted();
        fill(result, await evaluate(splitLine(line), took));
      } catch (error) {
        fill(result, error.name === "AbortError" ? h("span.muted", "(not run)") : renderReply({ error: describeError(error) }));
      }
      showTarget();
      output.scrollTop = output.scrollHeight;
    });
  }

  /** Return what to show for a line. */
  async function evaluate(argv, took) {
    const words = argv.slice(0, 3).map(escapeBytes);
    const name = words[0].toUpperCase();
    if (name === "HELP") return help(table, words.slice(1));
    if (name === "SELECT" && argv.length === 2 && !transaction) {
      const found = session.database(words[1]);
      if (!found) throw new Error("ERR there is no such database");
      db.value = found.number;
      return renderReply(OK);
    }
    if (name === "MULTI") {
      if (transaction) throw new Error("ERR MULTI calls can not be nested");
      transaction = [];
      return renderReply(OK);
    }
    if (name === "EXEC" || name === "DISCARD") {
      if (!transaction) throw new Error(`ERR ${name} without MULTI`);
      const queued = transaction;
      transaction = null;
      return renderReply(name === "DISCARD" ? OK : queued.length ? await run(queued, true, took) : []);
    }
    const command = findCommand(table, words);
    if (command?.destructive && session.may(command.name) && !(await confirmCommand(command))) {
      return h("span.muted", "(not run)");
    }
    if (!transaction) return renderReply((await run([argv], false, took))[0]);
    transaction.push(argv);
    return renderReply({ status: "QUEUED" });
  }

  /** It takes no signal: the outcome of a write must reach the transcript even if the user has left the view. */
  async function run(list, atomic, took) {
    const started = performance.now();
    const consistency = reads.value === "local" ? "local" : undefined;
    const replies = await commands(list, { node: node.value, db: db.value, consistency, atomic });
    fill(took, duration(performance.now() - started));
    return replies;
  }

  function confirmCommand({ name, summary }) {
    const where = h("p.muted", `It is sent to ${node.value}, with database ${db.value} selected.`);
    return confirm({ title: `Run ${name}?`, body: h("div", h("p", summary), where), action: `Run ${name}` });
  }

  const fields = Object.entries({ Node: node, Database: db, Reads: reads });
  const clear = button("Clear the output", { icon: "trash", iconOnly: true, kind: "ghost", onclick: () => fill(log) });
  fill(context.toolbar, fields.map(([label, control]) => field(label, control, { inline: true })), clear);
  fill(root, h("div.card.terminal", output, prompt.element));
  context.shortcut("/", "Focus the prompt", () => prompt.input.focus());
  showTarget();
  output.scrollTop = output.scrollHeight;
  prompt.input.focus();
}

/** Describe the commands with a name or in a group, or list the groups. */
function help(table, words) {
  const topic = words.join(" ").toUpperCase();
  const found = table.filter(({ name, group }) => `${name} `.startsWith(`${topic} `) || group.toUpperCase() === topic);
  if (found.length) return found.map((command) => h("div.entry-help", describe(command)));
  const groups = [...new Set(table.map(({ group }) => group))].sort().join(", ");
  return h("span.muted", `HELP takes the name of a command, or one of these groups: ${groups}`);
}
