/** Tells a newcomer what the cluster is doing about the faults, and what to try next. It does not touch the DOM. */

/** @typedef {{tone: import("../../lib/ui.js").Tone, happened: string, next: string}} Story */

const names = (ids) => new Intl.ListFormat("en").format(ids);

export class Narrator {
  /** The leader when no link was last cut. @type {?string} */
  #leaderBefore = null;
  #wasCut = false;
  /** What last happened to a cluster that is whole again. */
  #past = "";

  /** @param {any} cluster a document of GET /cluster @param {boolean} loaded whether the load runs @returns {Story} */
  tell(cluster, loaded) {
    const { leader, term } = cluster;
    const cuts = cluster.links.filter((link) => link.state === "cut");
    if (cuts.length > 0) {
      this.#wasCut = true;
      return this.#duringCut(cluster, cuts);
    }
    if (!leader) {
      const happened = `There is no leader. Electing one takes ${cluster.quorum} of the ${cluster.voters} voters.`;
      return { tone: "warn", happened, next: "Wait for the election, or start the nodes that are down." };
    }
    if (this.#wasCut) this.#past = "All links are healed. Nodes that fell behind catch up from the leader's log.";
    else if (this.#leaderBefore && this.#leaderBefore !== leader) this.#past = `${this.#leaderBefore} is no longer the leader.`;
    [this.#wasCut, this.#leaderBefore] = [false, leader];
    const happened = `${this.#past || "No link is cut."} ${leader} leads in term ${term}.`;
    if (cluster.members.length === 1) return { tone: "neutral", happened, next: "Add nodes: a single node has no links." };
    const next = this.#past
      ? "Cut a single link, isolate a majority, or transfer leadership."
      : `${loaded ? "Isolate" : "Start the load, then isolate"} the leader, ${leader}, and watch the others elect a new one.`;
    return { tone: this.#past ? "ok" : "accent", happened, next };
  }

  #duringCut(cluster, cuts) {
    const { leader, term, quorum, voters, members } = cluster;
    const isCut = (a, b) => cuts.some((link) => [link.a, link.b].includes(a) && [link.a, link.b].includes(b));
    const up = members.filter((member) => member.voter && member.error === null).map((member) => member.id);
    const hasMajority = (id) => up.filter((other) => other === id || !isCut(id, other)).length >= quorum;
    if (!up.some(hasMajority)) {
      const happened =
        `No node can reach a majority, ${quorum} of the ${voters} voters. ` +
        "Linearizable databases refuse reads and writes rather than diverge.";
      return { tone: "danger", happened, next: "Heal the links, and watch the cluster elect a leader." };
    }
    if (!leader || !hasMajority(leader)) {
      const happened = "The leader has lost its majority and cannot commit. The others are electing a new one.";
      return { tone: "warn", happened, next: "Watch the term go up." };
    }
    const replaced = this.#leaderBefore && this.#leaderBefore !== leader;
    const lead = replaced
      ? `${leader} replaced ${this.#leaderBefore} as leader in term ${term}, and commits with a majority.`
      : `${leader} still reaches a majority, so it remains leader and commits.`;
    const apart = members.map((member) => member.id).filter((id) => id !== leader && isCut(id, leader));
    if (apart.length === 0) {
      const happened = `${lead} Followers do not need each other while they reach the leader.`;
      return { tone: "accent", happened, next: `Cut a link of the leader, ${leader}.` };
    }
    const happened = `${lead} Linearizable requests to ${names(apart)} fail rather than return stale data.`;
    return { tone: "warn", happened, next: `Heal the links, and watch ${names(apart)} catch up.` };
  }
}
