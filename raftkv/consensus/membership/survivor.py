"""Recovery from quorum loss: inspects a stopped node and turns it into a single-member cluster. No direct I/O.

If a majority is permanently lost, Raft cannot determine whether the survivors hold every committed entry. Instead one
survivor starts a new cluster with its whole log, including uncommitted entries, like etcd's ``--force-new-cluster``.
The best choice is the most up-to-date log (Raft 5.4.1: highest last term, then highest last index).

The new cluster starts with a log entry in a new term whose configuration has this node as the only voter. The normal
consensus rules apply from that entry onwards.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from persistence.snapshot_file import SnapshotMeta
from raftkv.consensus.journal import WriteAheadLog
from raftkv.consensus.membership.configuration import Configuration, unwrap
from raftkv.consensus.membership.manager import configurations
from raftkv.consensus.snapshots.manager import NO_OP, continues_from, describe_log_gap
from raftkv.errors import InvariantError


@dataclass(frozen=True, slots=True)
class SurvivorState:
    """The log position and configuration found on a stopped node."""

    last_index: int
    """The last index across the log and the snapshot, as the node would see it at startup; 0 if both are empty."""
    last_term: int
    configuration: Configuration
    """The latest configuration, committed or not. It has no members if neither the log nor the snapshot has one."""
    before: Configuration
    """The previous configuration, or the latest if there is no earlier one."""


def examine(log: WriteAheadLog, snapshot: SnapshotMeta | None) -> SurvivorState:
    """Summarize a log and its snapshot. Raises InvariantError if they do not match or an entry is corrupt."""
    gap = describe_log_gap(log, snapshot.index if snapshot else 0)
    if gap:
        raise InvariantError(gap)
    base = (snapshot and unwrap(snapshot.extra)[0]) or Configuration()
    if snapshot is not None and not continues_from(log, snapshot):
        return SurvivorState(snapshot.index, snapshot.term, base, base)
    before = newest = base
    for following in configurations(log, snapshot.index if snapshot else 0):
        before, newest = newest, following
    return SurvivorState(log.last_index, log.last_term, newest, before)


def force_new_cluster(
    log: WriteAheadLog,
    snapshot: SnapshotMeta | None,
    node_id: str,
    disk: str,
    incarnation: str = "",
    entry: bytes = b"",
) -> int:
    """Make ``node_id``, with disk id ``disk``, the only member. Return the index of the durable configuration entry.

    A shard passes the ``incarnation`` that the other shards expect, and an ``entry`` to apply before it serves.

    Safe to repeat after a crash at any point. Raises the same errors as :func:`examine`.
    """
    state = examine(log, snapshot)
    term = max(log.hard_state.term, state.last_term) + 1
    if snapshot is not None and not continues_from(log, snapshot):
        # Reset the log as the engine does at startup. The engine also needs the entry before the snapshot's last.
        log.clear()
        log.append(snapshot.index - 1, snapshot.term, NO_OP)
        log.append(snapshot.index, snapshot.term, unwrap(snapshot.extra)[1])
    index = state.last_index + 1
    log.set_hard_state(term, None)
    if entry:
        log.append(index, term, entry)
        index += 1
    configuration = replace(state.configuration.with_sole_member(node_id, disk), incarnation=incarnation)
    log.append(index, term, configuration.encode())
    log.sync()
    return index
