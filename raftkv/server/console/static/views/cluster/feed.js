/** The stream of cluster states. The OpenAPI description of GET /cluster explains the fields. */

import { stream } from "../../lib/live.js";

/**
 * @typedef {{role: "leader" | "follower" | "candidate", term: number, leader: ?string, last_index: number,
 *   commit_index: number, applied_index: number, lag: number, cluster_version: number, uptime_s: number,
 *   cut: string[], alarms: string[]}} MemberState
 * @typedef {{version: string, memory_bytes: number, maxmemory_bytes: number, data_bytes: number,
 *   disk_free_bytes: number, disk_total_bytes: number}} Resources
 * @typedef {{id: string, voter: boolean, error: ?string, age_ms: ?number, state: ?MemberState, resources: ?Resources,
 *   console_url: ?string}} Member
 * @typedef {{a: string, b: string, state: "up" | "down" | "cut" | "unknown"}} Link
 * @typedef {{node: string, time_ms: number, health: "healthy" | "degraded" | "unavailable", leader: ?string,
 *   term: number, commit_index: number, voters: number, quorum: number, members: Member[], links: Link[]}} Cluster
 */

/** The node sends at least once a second. If it freezes, its connection stays open, and only the silence tells. */
const SILENCE_MS = 3000;

/**
 * Call `onCluster` with each state until `signal` aborts, and once more with `stale` set whenever the states stop.
 * @param {AbortSignal} signal
 * @param {(cluster: Cluster, stale: boolean) => void} onCluster
 * @param {(error: Error) => void} onError is told if the node refuses the stream, or fails before the first state
 */
export function watchCluster(signal, onCluster, onError) {
  let last, silence;
  const markStale = () => last && !signal.aborted && onCluster(last, true);
  stream("/cluster/events", {
    signal,
    onEvent(cluster) {
      clearTimeout(silence);
      silence = setTimeout(markStale, SILENCE_MS);
      onCluster((last = cluster), false);
    },
    onState(state, error) {
      if (state === "live") return;
      clearTimeout(silence);
      markStale();
      if (error && (state === "failed" || !last)) onError(error);
    },
  });
}
