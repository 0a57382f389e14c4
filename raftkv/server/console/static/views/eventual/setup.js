/** Explains how to get an eventual database, on a cluster that has none. */

import { command } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { poll } from "../../lib/live.js";
import { session } from "../../lib/session.js";
import { emptyState, facts } from "../../lib/ui.js";

const CHECK_MS = 2000;

/**
 * Show the instructions until `ready()` holds, which it may after the nodes have restarted.
 * @param {HTMLElement} root @param {AbortSignal} signal @param {() => boolean} ready
 */
export async function showSetup(root, signal, ready) {
  if (ready()) return;
  const db = await emptyDatabase(signal);
  const state = emptyState({
    icon: "eventual",
    title: "No database is eventual",
    text: "An eventual database accepts writes on every node, even during a partition, and merges them afterwards. To try one, stop the cluster with Ctrl-C and start it again as below. Your data is kept, and this page continues by itself.",
  });
  const ways = facts([
    ["From the source tree", h("code", `make run ARGS="--eventual ${db}"`)],
    ["Once installed", h("code", `raftkv dev --faults --eventual ${db}`)],
    ["In production", ["Set ", h("code", `eventual = "${db}"`), " on every node, and restart one at a time."]],
  ]);
  state.append(h("div.card.card-body.ways", ways), h("p", "Only an empty database can become eventual, and it cannot change back."));
  fill(root, state);

  const done = new AbortController();
  const check = async () => {
    await session.refresh();
    if (ready()) done.abort();
  };
  // The shell reports that the node is down, which is expected here.
  await poll(check, { intervalMs: CHECK_MS, signal: AbortSignal.any([signal, done.signal]), onError() {} });
}

/** Return why this node cannot show the view, if sharding is the reason. @param {boolean} any eventual database exists */
export function shardedState(any) {
  if (session.shard === null || (session.shard === 0 && any)) return null;
  const [title, text] = any
    ? ["This view covers shard 0", "Open the console of a node of shard 0 to compare its replicas. Data and Commands reach their keys from here too."]
    : ["No database is eventual", "Create one on all shards with raftkv shards eventual."];
  return emptyState({ icon: "eventual", title, text });
}

/** Return the first database after 0 that has no keys, or 1 if the user may not find out. */
async function emptyDatabase(signal) {
  const info = session.may("INFO") ? await command(["INFO", "keyspace"], { signal }) : "";
  return session.databases.find(({ number }) => number > 0 && !info.includes(`db${number}:`))?.number ?? 1;
}
