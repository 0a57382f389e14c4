/** What the parts of the Shards view share. The OpenAPI description of GET /shards explains the fields. */

import { h } from "../../lib/dom.js";

/**
 * @typedef {{node_id: string, client_address: string, voter: boolean, reachable: boolean, zone: string}} ShardNode
 * @typedef {{number: number, state: "joining" | "active" | "draining" | "retired", leader: string,
 *   pinned_leader: string, members: ShardNode[], ranges: [number, number][], slots: number, keys: number,
 *   bytes: number, sessions: number, in_doubt: {decider: number}[], error: string, zone_warning: string,
 *   reasons: string[]}} Shard
 * @typedef {{first: number, last: number, target: number}} Transfer
 * @typedef {Transfer & {source: number, phase: "frozen" | "given" | "aborted"}} Move
 * @typedef {{phase: "idle" | "preparing" | "moving" | "finishing", shards: Shard[], plan: Transfer[],
 *   progress: {slots_total: number, slots_moved: number}, moves: Move[], errors: string[], last_error: string,
 *   health: "healthy" | "degraded" | "unavailable", reasons: string[]}} Status
 */

export const SLOTS = 16_384;

/** @param {Shard} shard */
export const isDown = ({ state, leader, error }) => state !== "retired" && (error !== "" || leader === "");

/** @param {number} number */
export const shardColor = (number) => `var(--series-${(number % 5) + 1})`;

/** A shard's name, with its color. @param {number} number */
export const shardName = (number) => h("span.member", h("span.dot", { style: { "--tone": shardColor(number) } }), `Shard ${number}`);

/** @param {number} first @param {number} last */
export const showRange = (first, last) => (first === last ? String(first) : `${first}–${last}`);
