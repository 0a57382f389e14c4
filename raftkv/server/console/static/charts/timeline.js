/** Merges the members' histories from GET /history/events into one timeline. It does not touch the DOM. */

/** @typedef {{time_ms: number, reads: number, writes: number, errors: number, latency: number[]}} Sample */
/** @typedef {{time_ms: number, kind: string, member: string, number: number}} NodeEvent */
/**
 * @typedef {{id: string, error: ?string, started_ms: number, until_ms: number, latency_bounds_us: number[],
 *   samples: Sample[], events: NodeEvent[]}} MemberHistory
 */
/**
 * Rates per second and percentiles in milliseconds, from `start` to `end`. A percentile is null without commands.
 * @typedef {{start: number, end: number, reads: number, writes: number, errors: number, p50: ?number, p99: ?number}} Point
 */
/** @typedef {{time: number, kind: "election"|"snapshot"|"fault"|"heal"|"start", text: string}} Marker */

export const HISTORY_MS = 15 * 60 * 1000;
/** Cuts or heals of one node that are this close together are shown as one. */
const TOGETHER_MS = 50;

/**
 * Estimates a quantile by interpolating within its bucket, as Prometheus does.
 * @param {number[]} counts One more than `bounds`, for larger values, which count as the last bound.
 * @param {number[]} bounds
 * @param {number} q
 * @returns {?number}
 */
export function quantile(counts, bounds, q) {
  let rank = q * counts.reduce((sum, count) => sum + count, 0);
  if (rank === 0) return null;
  for (const [at, bound] of bounds.entries()) {
    const low = bounds[at - 1] ?? 0;
    if (rank <= counts[at]) return low + ((bound - low) * rank) / counts[at];
    rank -= counts[at];
  }
  return bounds[bounds.length - 1];
}

/** Keeps what each member has reported, so that a member's past stays in the charts after it crashes. */
export class Timeline {
  /** @type {Map<string, {samples: Map<number, Sample>, events: Map<string, NodeEvent>}>} */
  #members = new Map();
  /** @type {number[]} */
  #boundsMs = [];
  #started = Infinity;
  /** The time before which the members that replied have reported everything. */
  until = 0;
  /** @type {MemberHistory[]} The members that did not reply last time. */
  missing = [];

  /** @param {{members: MemberHistory[]}} history */
  add({ members }) {
    this.missing = members.filter((member) => member.error !== null);
    const replied = members.filter((member) => member.error === null);
    if (replied.length === 0) return;
    // A member whose clock is far behind must not hold the charts back.
    const times = replied.map((member) => member.until_ms);
    this.until = Math.max(Math.min(...times), Math.max(...times) - 2000);
    this.#boundsMs = replied[0].latency_bounds_us.map((bound) => bound / 1000);
    for (const member of replied) {
      const kept = this.#members.get(member.id) ?? { samples: new Map(), events: new Map() };
      this.#members.set(member.id, kept);
      this.#started = Math.min(this.#started, member.started_ms);
      for (const sample of member.samples) kept.samples.set(sample.time_ms, sample);
      for (const event of member.events) kept.events.set(JSON.stringify(event), event);
    }
    for (const { samples, events } of this.#members.values()) {
      for (const items of [samples, events]) {
        for (const [key, item] of items) if (item.time_ms < this.until - HISTORY_MS) items.delete(key);
      }
    }
  }

  /**
   * Returns points of `step` milliseconds. They are aligned to the clock, so that the past does not flicker.
   * @param {number} from
   * @param {number} step A whole number of seconds.
   * @returns {Point[]}
   */
  points(from, step) {
    const first = Math.max(from, Math.floor(this.#started / 1000) * 1000);
    const points = [];
    for (let start = first, end; start < this.until; start = end) {
      end = Math.min(this.until, (Math.floor(start / step) + 1) * step);
      const counts = Array(this.#boundsMs.length + 1).fill(0);
      const totals = { reads: 0, writes: 0, errors: 0 };
      for (const { samples } of this.#members.values()) {
        for (let time = start; time < end; time += 1000) {
          const sample = samples.get(time);
          if (!sample) continue;
          for (const name of ["reads", "writes", "errors"]) totals[name] += (sample[name] * 1000) / (end - start);
          sample.latency.forEach((count, at) => (counts[at] += count));
        }
      }
      const [p50, p99] = [0.5, 0.99].map((q) => quantile(counts, this.#boundsMs, q));
      points.push({ start, end, ...totals, p50, p99 });
    }
    return points;
  }

  /** @returns {Marker[]} The events, oldest first. An election appears once, when the first member saw it. */
  markers() {
    const markers = [];
    const terms = new Set();
    const lastOf = new Map();
    for (const { node, time_ms: time, kind, member, number } of this.#events()) {
      if (kind === "election") {
        if (!terms.has(number)) markers.push({ time, kind, text: `${member} became leader in term ${number}` });
        terms.add(number);
      } else if (kind === "cut" || kind === "heal") {
        const last = lastOf.get(`${node} ${kind}`);
        if (last && time - last.time <= TOGETHER_MS) {
          last.text += `, ${member}`;
          continue;
        }
        const text = kind === "cut" ? `${node} cut off from ${member}` : `${node} reconnected to ${member}`;
        markers.push({ time, kind: kind === "cut" ? "fault" : "heal", text });
        lastOf.set(`${node} ${kind}`, markers.at(-1));
      } else if (kind === "start") {
        markers.push({ time, kind, text: `${node} started` });
      } else {
        const what = kind === "snapshot" ? `wrote a snapshot at index ${number}` : "installed a snapshot from a peer";
        markers.push({ time, kind: "snapshot", text: `${node} ${what}` });
      }
    }
    return markers;
  }

  /** @returns {{start: number, end: number}[]} The periods in which any link was cut, without overlaps. */
  faultPeriods() {
    const open = new Map();
    const periods = [];
    for (const { node, time_ms: time, kind, member } of this.#events()) {
      const link = `${node} ${member}`;
      if (kind === "cut") open.set(link, { node, start: time });
      if (kind === "heal") {
        periods.push({ start: open.get(link)?.start ?? 0, end: time }); // the cut may be older than the history
        open.delete(link);
      }
      for (const [name, cut] of kind === "start" ? open : []) {
        if (cut.node === node && open.delete(name)) periods.push({ start: cut.start, end: time });
      }
    }
    for (const { start } of open.values()) periods.push({ start, end: Infinity });
    const merged = [];
    for (const period of periods.sort((a, b) => a.start - b.start)) {
      const last = merged.at(-1);
      if (last && period.start <= last.end) last.end = Math.max(last.end, period.end);
      else merged.push(period);
    }
    return merged;
  }

  #events() {
    return [...this.#members]
      .flatMap(([node, { events }]) => [...events.values()].map((event) => ({ node, ...event })))
      .sort((a, b) => a.time_ms - b.time_ms);
  }
}
