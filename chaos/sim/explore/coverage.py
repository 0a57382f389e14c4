"""Measures which situations the faults of many simulation runs have covered.

Each fault is counted in a *cell*: (fault kind, Raft role of the node that was hit, phase). The *phase* is what the node
was doing, such as electing or receiving a snapshot. An example cell is ("kill_leader", "leader", "sending snapshot"). A
node in several phases at once counts for each.

Some cells are impossible, because a fault targets only certain roles and a role has only certain phases. The share of
possible cells that were hit shows how thorough the runs were. A cell that was never hit shows that a new mix of faults
(a simulation profile) is needed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster

Cell = tuple[str, str, str]
"""Kind of fault, role, phase."""
State = list[tuple[str, str]]
"""One (role, phase) pair for each phase that a node is in; empty if the node is down or halted."""

_COMMON: Final = ("replicating", "writing snapshot", "recovering")
_FOLLOWING: Final = (*_COMMON, "electing", "receiving snapshot", "behind")
PHASES: Final[dict[str, str]] = {
    "idle": "none of the other phases",
    "replicating": "its log holds entries that it does not know to be committed",
    "electing": "no leader is known to it",
    "transferring": "it is transferring leadership",
    "writing snapshot": "a snapshot of its state is being written",
    "sending snapshot": "it is the leader, and a follower is receiving a snapshot",
    "receiving snapshot": "it has received part of a snapshot",
    "behind": "its log lacks entries that the leader knows to be committed",
    "recovering": "it was restarted and has not yet applied all entries that were applied before",
}
PHASES_OF_ROLE: Final[dict[str, frozenset[str]]] = {
    "leader": frozenset({*_COMMON, "idle", "transferring", "sending snapshot"}),
    "follower": frozenset({*_FOLLOWING, "idle"}),
    "candidate": frozenset(_FOLLOWING),
}
_LEADER: Final = ("leader",)
_OTHERS: Final = ("follower", "candidate")
TARGET_ROLES: Final[dict[str, tuple[str, ...]]] = {
    "isolate_leader": _LEADER,
    "kill_leader": _LEADER,
    "transfer": _LEADER,
    "isolate_follower": _OTHERS,
    "deaf_follower": _OTHERS,
}
"""The roles that each kind of fault can hit. Unlisted kinds can hit any role."""


# -- observing
def observe(world: SimCluster) -> dict[str, State]:
    """Return each node's Raft role and current activities as (role, phase) pairs, such as ("follower", "electing")."""
    leader = world.leader()
    return {member.id: _state(member, leader) for member in world.members.values()}


def _state(member: SimMember, leader: SimMember | None) -> State:
    if not member.up:
        return []
    incarnation, applied_at_boot = member.world.checks.boots.get(member.key, (0, 0))
    if incarnation != member.incarnation:  # still booting; ``replica`` belongs to its previous incarnation
        return [("follower", "recovering")]
    core = member.replica.core
    if core.halted:
        return []
    role = core.engine.role()
    phases = list(_leading(member) if role == "leader" else _following(member, leader))
    if member.replica.snapshots.is_pending:
        phases.append("writing snapshot")
    if member.log.last_index > core.committed:
        phases.append("replicating")
    if core.applied < applied_at_boot:
        phases.append("recovering")
    return [(role, phase) for phase in phases or ["idle"]]


def _leading(member: SimMember) -> Iterator[str]:
    if member.replica.transfer.target:
        yield "transferring"
    if member.replica.snapshots.sender.peers:
        yield "sending snapshot"


def _following(member: SimMember, leader: SimMember | None) -> Iterator[str]:
    if not member.replica.core.engine.leader_id:
        yield "electing"
    if member.replica.snapshots.receiver.is_receiving:
        yield "receiving snapshot"
    if leader is not None and member.log.last_index < leader.replica.core.committed:
        yield "behind"


# -- reporting
def cells(kinds: Iterable[str]) -> list[Cell]:
    """Return every possible (fault kind, Raft role, phase) combination for these kinds of fault, ordered by kind, role
    and phase. A phase is what a node is doing when the fault hits, such as receiving a snapshot.
    """
    return [
        (kind, role, phase)
        for kind in sorted(set(kinds))
        for role in PHASES_OF_ROLE
        if role in TARGET_ROLES.get(kind, PHASES_OF_ROLE)
        for phase in PHASES
        if phase in PHASES_OF_ROLE[role]
    ]


def matrix(visits: Counter[Cell], kinds: Iterable[str]) -> str:
    """Render a table of how often each kind of fault hit a node in each Raft role and phase (such as electing).

    ``--`` marks a combination that never occurred, and a blank marks an impossible one.
    """
    possible = cells(kinds)
    rows = dict.fromkeys((kind, role) for kind, role, _ in possible)
    heads = [phase.split() for phase in PHASES]
    wide = " " * 30
    lines = [
        "coverage: how often a fault of a kind hit a node in a role and phase (-- never)",
        wide + "".join(f"{head[0]:>13}" for head in heads),
        wide + "".join(f"{head[1] if len(head) > 1 else '':>13}" for head in heads),
    ]
    known = set(possible)
    for kind, role in rows:
        texts = (str(visits[kind, role, phase] or "--") if (kind, role, phase) in known else "" for phase in PHASES)
        lines.append(f"{kind:<19}{role:<11}" + "".join(f"{text:>13}" for text in texts))
    visited = sum(1 for cell in possible if visits[cell])
    share = 100 * visited / len(possible) if possible else 100.0
    lines.append(f"visited: {visited} of {len(possible)} cells ({share:.0f} %)")
    return "\n".join(lines)
