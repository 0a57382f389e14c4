/** The stream of cluster states. The OpenAPI description of GET /cluster explains the fields. */

import { ApiError } from "../../lib/api.js";
import { watchState } from "../../lib/live.js";
import { session } from "../../lib/session.js";

/**
 * @typedef {{role: "leader" | "follower" | "candidate", term: number, leader: ?string, last_index: number,
 *   commit_index: number, applied_index: number, lag: number, cluster_version: number, uptime_s: number,
 *   cut: string[], alarms: string[], zone: ?string, leader_priority: number}} MemberState
 * @typedef {{state: string, hot_keys: number, hot_bytes: number, cold_keys: number, cold_bytes: number,
 *   pinned_bytes: number, warning: boolean, disk_bytes: number, hit_rate: ?number, read_mean_ms: ?number,
 *   read_p99_ms: ?number, write_stalls: number, write_errors: number}} Tier
 * @typedef {{age_s: ?number, interval_s: number, error: ?string}} Backups
 * @typedef {{version: string, memory_bytes: number, maxmemory_bytes: number, data_bytes: number,
 *   disk_free_bytes: number, disk_total_bytes: number, tier: ?Tier, backups: ?Backups}} Resources
 * @typedef {{id: string, voter: boolean, error: ?string, age_ms: ?number, state: ?MemberState, resources: ?Resources,
 *   console_url: ?string}} Member
 * @typedef {{a: string, b: string, state: "up" | "down" | "cut" | "unknown", round_trip_ms: ?number}} Link
 * @typedef {{node: string, time_ms: number, health: "healthy" | "degraded" | "unavailable", leader: ?string,
 *   term: number, commit_index: number, voters: number, quorum: number, members: Member[], links: Link[],
 *   warnings: string[], reasons: string[], backup_problems: string[], healthy_voters: number,
 *   restorable_from_ms: ?number, restorable_to_ms: ?number}} Cluster
 */

/** The node sends at least once a second. If it freezes, its connection stays open, and only the silence tells. */
const SILENCE_MS = 3000;

/**
 * Follow the cluster as `watchState` does. The same stream feeds `charts`, because a browser allows only six
 * connections to a node for all its windows.
 * @param {AbortSignal} signal
 * @param {ReturnType<import("../../charts/charts.js").mountCharts>} charts
 * @param {(cluster: Cluster, stale: boolean) => void} onCluster
 * @param {(error: Error) => void} onError
 */
export function watchCluster(signal, charts, onCluster, onError) {
  const history = session.may("METRICS.HISTORY");
  if (!history) charts.onState("failed", new ApiError({ code: "NOPERM", detail: "the charts need METRICS.HISTORY", definite: true }));
  watchState("/cluster/events", {
    signal,
    query: { history },
    silenceMs: SILENCE_MS,
    onValue(cluster, stale) {
      onCluster(cluster, stale);
      if (!history) return;
      charts.onState(stale ? "reconnecting" : "live");
      if (cluster.history && !stale) charts.onEvent(cluster.history);
    },
    onError(error) {
      onError(error);
      if (history) charts.onState("failed", error);
    },
  });
}
