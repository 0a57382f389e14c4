/** Puts the state of a cluster into words. */

/** @typedef {import("./feed.js").Cluster} Cluster */
/** @typedef {import("./feed.js").Member} Member */

export const ROLES = {
  leader: { label: "Leader", tone: "accent" },
  follower: { label: "Follower", tone: "neutral" },
  learner: { label: "Non-voter", tone: "neutral" }, // also a node that was removed
  candidate: { label: "Candidate", tone: "warn" },
  minority: { label: "Leader, no quorum", tone: "warn" },
  leaderless: { label: "Follower, no leader", tone: "warn" },
  unreachable: { label: "Unreachable", tone: "danger" },
};

/** @param {Member} member @param {Cluster} cluster @returns {keyof ROLES} */
export function roleOf({ id, voter, error, state }, cluster) {
  if (error) return "unreachable";
  if (state.role === "leader") return id === cluster.leader ? "leader" : "minority";
  if (state.role === "candidate") return "candidate";
  if (!voter) return "learner";
  return state.leader && state.leader === cluster.leader ? "follower" : "leaderless";
}

/** The members that have a working link to `id`, and that member itself. @param {Cluster} cluster */
function linkedTo(id, { members, links }) {
  const ends = links.filter(({ a, b, state }) => state === "up" && (a === id || b === id)).flatMap(({ a, b }) => [a, b]);
  return members.filter((member) => (member.id === id && !member.error) || ends.includes(member.id));
}

/** The size of the largest group of voters that the leader, or else any member, is linked to. @param {Cluster} cluster */
export function connectedVoters(cluster) {
  const centres = cluster.leader ? [cluster.leader] : cluster.members.map(({ id }) => id);
  return Math.max(0, ...centres.map((id) => linkedTo(id, cluster).filter(({ voter }) => voter).length));
}

/** @param {Cluster} cluster @returns {{title: string, tone: import("../../lib/ui.js").Tone, text: string}} */
export function explain(cluster) {
  const { leader, quorum, voters } = cluster;
  const majority = `${quorum} of ${voters} voters`;
  const connected = connectedVoters(cluster);
  const reasons = cluster.reasons.map((reason) => `${reason}.`).join(" ");
  if (!leader && connected >= quorum) {
    const text = `There is no leader. The first node to win the votes of ${majority} leads the next term. Writes wait until then. Status: ${reasons}`;
    return { title: "Electing a leader", tone: "warn", text };
  }
  if (!leader) {
    const text =
      `Raft needs ${majority} to elect a leader and commit writes, and ${cluster.node} finds no such group. ` +
      "Linearizable reads and writes fail here until nodes return. Eventual databases stay writable.";
    return { title: "No quorum", tone: "danger", text };
  }
  if (cluster.health === "unavailable") return { title: "Unavailable", tone: "danger", text: `Writes fail: ${reasons}` };
  const spare = cluster.healthy_voters - quorum;
  const margin = spare > 0 ? `The cluster can lose ${spare} voter${spare > 1 ? "s" : ""}.` : "The cluster has no voter to spare.";
  if (cluster.health === "healthy") {
    const text =
      voters > 1
        ? `${leader} is the leader. It appends each write to its log, sends it to the followers, and commits it once ${majority} have it.`
        : `${leader} is the only voter, so it commits each write as soon as it is in its own log.`;
    return { title: "Healthy", tone: "ok", text: `${text} ${margin}` };
  }
  return { title: "Degraded", tone: "warn", text: `${reasons} ${leader} leads with a majority. ${margin}` };
}
