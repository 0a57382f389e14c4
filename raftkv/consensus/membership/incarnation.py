"""Tells apart clusters that have the same cluster id but were founded separately. No I/O.

If a majority of the founders restarts with empty data directories, it founds a second *incarnation* of the cluster.
Terms and log indexes of two incarnations are unrelated, so Raft would let either overwrite the other. Nodes therefore
exchange an :class:`Ancestry` in the handshake, and refuse a peer of another incarnation.

From cluster version 10, the leader commits a random incarnation ID as part of the configuration. Two committed IDs
settle the question. But a node may have data and no ID yet, or an ID that a later leader will truncate. Then the disk
ids decide: the first configuration entry of any leader registers the disks of a majority, and a member's disk stays
registered, so two members of one incarnation know a common disk. Separately founded clusters know none, because a
refused peer is never registered.

All of this derives from the log and the snapshot, so a restart changes no verdict.

The second incarnation must also stop serving, without being able to stop the first. A refusal therefore names the disk
by which the peer knows the refused node, and a disk id tells when and how its directory began (:func:`dated_disk_id`).
A founder that is known by an *older* disk has lost its data. Both dates come from that node's own clock.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

FOREIGN_INCARNATION: Final = "foreign incarnation"
"""The reason for refusing a peer of another incarnation."""
SUPERSEDED: Final = "superseded incarnation"
"""The refusal with which a founder that has halted for the first incarnation halts the other members of the second."""
_DATED: Final = re.compile(r".*-(?P<kind>[fj])(?P<ms>[0-9a-f]{1,16})")
REMOVED_SENT: Final = 8
DISK_DIGITS: Final = 16
"""Disk ids are shortened to this length, so that those of the largest cluster fit into a handshake."""


@dataclass(frozen=True, slots=True)
class Ancestry:
    """What a node's log says about its incarnation. It is empty for a new node, and for a peer of an older release."""

    incarnation: str = ""
    """The ID in the node's latest configuration."""
    is_committed: bool = False
    """Whether that ID is known to be committed."""
    disks: tuple[str, ...] = ()
    """The disk ids of the node and of the members that it knows."""
    is_founded: bool = False
    """Whether any configuration entry is known to be committed."""
    voters: tuple[str, ...] = ()
    """The disk ids of the latest voters, as far as they are committed. Releases up to 0.2.0 end before this field."""
    promoted: tuple[str, ...] = ()
    """Those among them whose promotion may not be committed."""
    removed: tuple[str, ...] = ()
    """The disk ids of the last :data:`REMOVED_SENT` committed removals."""
    last_term: int = 0
    """The term of the node's last entry."""
    committed_index: int = 0
    """The index of the latest configuration that is known to be committed."""

    def conflicts_with(self, other: Ancestry) -> bool:
        """Return whether the two nodes belong to different incarnations."""
        if self.incarnation and self.incarnation == other.incarnation:
            return False
        if self.is_committed and other.is_committed:
            return True
        return bool(self.disks and other.disks) and set(self.disks).isdisjoint(other.disks)

    @classmethod
    def decode(cls, fields: object) -> Ancestry:
        """Read the fields from a JSON object in a handshake or a damage report."""
        if not isinstance(fields, dict) or not isinstance(disks := fields.get("disks"), list):
            return NO_ANCESTRY
        return cls(
            str(fields.get("incarnation", "")),
            fields.get("is_committed") is True,
            _strings(disks),
            fields.get("is_founded") is True,
            _strings(fields.get("voters")),
            _strings(fields.get("promoted")),
            _strings(fields.get("removed")),
            term if isinstance(term := fields.get("last_term"), int) else 0,
            index if isinstance(index := fields.get("committed_index"), int) else 0,
        )


NO_ANCESTRY: Final = Ancestry()


def _strings(items: object) -> tuple[str, ...]:
    return tuple(map(str, items)) if isinstance(items, list) else ()


def shorten(disks: Iterable[str]) -> tuple[str, ...]:
    """Return disk ids in the form of :attr:`Ancestry.disks`."""
    return tuple(sorted(disk[:DISK_DIGITS] for disk in disks if disk))


def dated_disk_id(random: str, now_ms: int, *, joins: bool) -> str:
    """Return the id of a data directory that a server creates empty, in order to join a cluster or to found one."""
    return f"{random}-{'j' if joins else 'f'}{now_ms:x}"


def all_began_empty(disks: Iterable[str]) -> bool:
    """Return whether a server created each of these disks, so that none brought the data of a restore or a recovery."""
    return all(_DATED.fullmatch(disk) for disk in disks if disk)


def is_later_founder(disk: str, other: str) -> bool:
    """Return whether ``disk`` began empty as that of a founder, and later than the same node's disk ``other``.

    An id without a date counts as old. It comes from a restore, a repair or an earlier release.
    """
    own, known = _DATED.fullmatch(disk), _DATED.fullmatch(other)
    return own is not None and own["kind"] == "f" and (known is None or int(known["ms"], 16) < int(own["ms"], 16))


def describe_superseded(peer: str) -> str:
    """Explain to an operator why a member of a second incarnation has halted."""
    return (
        "this node belongs to a second incarnation of the cluster, founded with empty data directories while the first "
        f"still had data (reported by {peer}). Move this node's data directory aside and start it with --join. If a "
        "majority lost its data, first run raftkv recover on a node that has it (see the quorum loss runbook)"
    )


def describe_conflict(nodes: Iterable[str]) -> str:
    """Explain to an operator why this node and ``nodes`` refuse each other."""
    return (
        f"another incarnation of this cluster runs on {', '.join(nodes)}: nodes with empty data directories founded "
        "the cluster again, and neither side follows the other. Stop the side without your data and delete nothing on "
        "the other; if that has no majority, run raftkv recover there (see the quorum loss runbook)"
    )
