"""The cluster configuration: an immutable member list, its changes and its binary encoding. No I/O.

*Voters* take part in elections and count towards commits. *Learners* receive the log but do neither until they are
promoted. A change adds or removes at most one voter, so every majority of the old configuration overlaps every majority
of the new one (Raft thesis 4.1).

Each member is bound to a *disk id*, a random id created with its data directory. A node that returns with a different
disk id has lost its acknowledged entries and its vote, and must not be accepted as the same member.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from typing import Final

from raftkv.errors import InvariantError, RaftKVError
from raftkv.replicator import Add, MembershipChange, Promote, Remove, SetDesired

CONFIGURATION: Final = 2
"""First byte of a log entry that holds a configuration."""
MEMBERS_MAX: Final = 64
VOTERS_MAX: Final = 15
REMOVED_MAX: Final = 256
"""How many disk ids of removed members are remembered, so that a returning node can be told that it was removed."""


@dataclass(frozen=True, slots=True)
class Member:
    """A voter or learner in the cluster configuration."""

    node_id: str
    address: str = ""
    """host:port where the other members reach it."""
    disk: str = ""
    """The id of the member's data directory; empty until the leader has connected to the member."""
    voter: bool = True
    promote: bool = False
    """Whether this learner becomes a voter as soon as it has caught up."""
    replaces: str = ""
    """A voter that is removed right before this learner is promoted."""


@dataclass(frozen=True, slots=True)
class Register:
    """A configuration change that records the data directory id and the address that members reported when they
    connected.

    ``members`` holds (node id, data directory id, address) triples. The set of voters does not change.
    """

    members: tuple[tuple[str, str, str], ...]
    incarnation: str = ""
    """The incarnation ID for a cluster that has none yet."""


@dataclass(frozen=True, slots=True)
class Readmit:
    """A membership change that readmits a node whose data was corrupted, under the new id of its data directory.

    It is equivalent to removing the member and adding it again in one change.
    """

    node_id: str
    disk: str
    """The member's new disk id."""
    former: tuple[str, ...]
    """The member's previous disk ids, which are never admitted again."""
    address: str = ""


@dataclass(frozen=True, slots=True)
class Permit:
    """A member's permit to restart. As a change, it replaces the current permit, or without a member ends it."""

    node_id: str = ""
    boot: str = ""
    """The id of the member's process when the permit was granted."""


Change = MembershipChange | Register | Readmit | Permit


@dataclass(frozen=True, slots=True)
class Configuration:
    """All members, sorted by id, as of log entry ``index`` (0 for the node's bootstrap configuration)."""

    members: tuple[Member, ...] = ()
    index: int = 0
    removed: tuple[str, ...] = ()
    """The disk ids of removed members, newest last."""
    incarnation: str = ""
    """The cluster's random ID, from cluster version 10 (:mod:`raftkv.consensus.membership.incarnation`)."""
    desired: tuple[tuple[str, str], ...] = ()
    """The sorted (node id, address) pairs of the voters that :mod:`raftkv.consensus.membership.autopilot` maintains;
    empty if it is off. Manual changes edit this list too, so that autopilot does not undo them.
    """
    permit: Permit | None = None
    """The restart permit. Like ``desired``, it needs cluster version 10."""

    @classmethod
    def of(cls, members: Iterable[Member | str]) -> Configuration:
        """Return the configuration that a new cluster starts with. A member given only as a node id becomes a voter."""
        initial = [Member(member) if isinstance(member, str) else member for member in members]
        return cls(tuple(sorted(initial, key=lambda member: member.node_id)))

    def get(self, node_id: str) -> Member | None:
        """Return the member with this id, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def has_only_had(self, node_id: str) -> bool:
        """Return whether a node is known to be the only member so far. Removals leave no trace without disk ids."""
        return self.ids == (node_id,) and not self.removed and bool(self.members[0].disk or not self.index)

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.node_id for member in self.members if member.voter)

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(member.node_id for member in self.members)

    @property
    def has_desired_members(self) -> bool:
        """Whether the voters are exactly the desired members, and no learner waits for its promotion."""
        desired = tuple(node_id for node_id, _ in self.desired)
        return bool(desired) and self.voters == desired and not any(member.promote for member in self.members)

    def with_sole_member(self, node_id: str, disk: str) -> Configuration:
        """Return a configuration whose only member is ``node_id``, for recovery from permanent quorum loss.

        The data directory ids of all other members are recorded as removed, so those nodes cannot rejoin with their old
        data. The incarnation ID is dropped, so the node commits a new one, and autopilot is off.
        """
        own = self.get(node_id)
        if own is None or own.disk not in ("", disk):
            own = Member(node_id)  # the existing member and its address belong to another data directory
        disks = dict.fromkeys((*self.removed, *(member.disk for member in self.members if member.disk)))
        disks.pop(disk, None)
        return Configuration((Member(node_id, own.address, disk),), removed=tuple(disks)[-REMOVED_MAX:])

    # ------------------------------------------------------------ changes
    def changed(self, change: Change) -> Configuration:
        """Return the configuration after ``change``. Raises a definite RaftKVError if the change is invalid."""
        match change:
            case Add():
                return self._added(change)
            case Remove():
                return self._removed(change)
            case Promote():
                return self._promoted(change)
            case Register():
                return self._registered(change)
            case Readmit():
                return self._readmitted(change)
            case SetDesired():
                return self._with_desired(change.members)
            case Permit():
                if change.node_id:
                    self.require(change.node_id)
                return replace(self, permit=change if change.node_id else None)

    def require(self, node_id: str) -> Member:
        """Return the member with this id. Raises RaftKVError if there is none."""
        member = self.get(node_id)
        if member is None:
            raise RaftKVError(f"{node_id} is not a member; the members are: {self.describe_members()}")
        return member

    def _with_desired(self, members: Iterable[tuple[str, str]]) -> Configuration:
        desired = dict(members)
        # A replacement is promoted before the member that it replaces is removed.
        _refuse_if(len(desired) >= VOTERS_MAX, f"autopilot maintains at most {VOTERS_MAX - 1} voters")
        users = {member.address: member.node_id for member in self.members if member.node_id not in desired}
        for node_id, address in desired.items():
            user = users.setdefault(address, node_id)
            _refuse_if(user != node_id, f"{address} is the address of {user}; each member needs its own")
        # A member reports its own address once it has connected. Until then, a wrong one can be corrected.
        return replace(self, desired=tuple(sorted(desired.items())))._with(
            member if member.disk else replace(member, address=desired.get(member.node_id, member.address))
            for member in self.members
        )

    def _desiring(self, member: Member | None, *, instead_of: str = "") -> Configuration:
        """Return this configuration with ``member`` as a desired one, if autopilot is on."""
        if not self.desired:
            return self
        desired = {node_id: address for node_id, address in self.desired if node_id != instead_of}
        if member is not None:
            desired.setdefault(member.node_id, member.address)
        return replace(self, desired=tuple(sorted(desired.items())))

    def _with(self, members: Iterable[Member]) -> Configuration:
        return replace(self, members=tuple(sorted(members, key=lambda member: member.node_id)))

    def _added(self, change: Add) -> Configuration:
        _refuse_if(not change.node_id, "a node needs an id")
        existing = self.get(change.node_id)
        _refuse_if(
            existing is not None,
            f"{change.node_id} is already a member ({_role(existing)}); remove it first, or use another id",
        )
        user = next((member.node_id for member in self.members if member.address == change.address != ""), "")
        _refuse_if(bool(user), f"{change.address} is the address of {user}; each member needs its own")
        _refuse_if(len(self.members) >= MEMBERS_MAX, f"at most {MEMBERS_MAX} members are allowed; remove one first")
        if change.replaces:
            old = self.get(change.replaces)
            _refuse_if(
                old is None, f"cannot replace {change.replaces}, which is not a member: {self.describe_members()}"
            )
            _refuse_if(not change.promote, "a replacement member must become a voter")
        new = Member(change.node_id, change.address, "", False, change.promote, change.replaces)
        return self._with((*self.members, new))._desiring(new if new.promote else None, instead_of=new.replaces)

    def _removed(self, change: Remove) -> Configuration:
        old = self.require(change.node_id)
        _refuse_if(
            self.voters == (change.node_id,),
            f"{change.node_id} is the last voter and cannot be removed; add another voter first",
        )
        left = self._with(
            replace(member, replaces="") if member.replaces == old.node_id else member
            for member in self.members
            if member.node_id != old.node_id
        )._desiring(None, instead_of=old.node_id)
        if self.permit is not None and self.permit.node_id == old.node_id:
            left = replace(left, permit=None)
        if not old.disk:
            return left
        return replace(left, removed=(*self.removed, old.disk)[-REMOVED_MAX:])

    def _promoted(self, change: Promote) -> Configuration:
        old = self.require(change.node_id)
        _refuse_if(old.voter, f"{change.node_id} is already a voter")
        _refuse_if(len(self.voters) >= VOTERS_MAX, f"at most {VOTERS_MAX} voters are allowed; remove one first")
        new = replace(old, voter=True, promote=False, replaces="")
        return self._with(new if member is old else member for member in self.members)._desiring(new)

    def _registered(self, change: Register) -> Configuration:
        reported = {node_id: (disk, address) for node_id, disk, address in change.members}
        return replace(self, incarnation=self.incarnation or change.incarnation)._with(
            replace(
                member,
                disk=member.disk or reported[member.node_id][0],
                address=reported[member.node_id][1] or member.address,
            )
            if member.node_id in reported
            else member
            for member in self.members
        )

    def _readmitted(self, change: Readmit) -> Configuration:
        """Return the configuration that readmits a member after disk corruption, under its new disk id.

        The member is a learner until it catches up, because it has lost its acknowledged entries and its vote.
        """
        old = self.require(change.node_id)
        _refuse_if(self.voters == (change.node_id,), f"{change.node_id} is the last voter; no other voter has its data")
        new = replace(
            old,
            disk=change.disk,
            address=change.address or old.address,
            voter=False,
            promote=old.voter or old.promote,
        )
        former = dict.fromkeys((*self.removed, *change.former, old.disk))
        removed = tuple(item for item in former if item not in ("", change.disk))
        return replace(
            self._with(new if member is old else member for member in self.members), removed=removed[-REMOVED_MAX:]
        )

    def describe_members(self) -> str:
        """Format the members for messages, as in ``n1, n2, n4 (learner)``."""
        return (
            ", ".join(member.node_id if member.voter else f"{member.node_id} (learner)" for member in self.members)
            or "none"
        )

    # ------------------------------------------------------------ bytes
    def encode(self) -> bytes:
        """Encode the configuration as a log entry payload. ``index`` is omitted, because it equals the index of that
        entry.
        """
        body: dict[str, object] = {"members": [asdict(member) for member in self.members], "removed": self.removed}
        if self.incarnation:
            body["incarnation"] = self.incarnation
        if self.desired:
            body["desired"] = dict(self.desired)
        if self.permit is not None:
            body["permit"] = asdict(self.permit)
        return bytes([CONFIGURATION]) + json.dumps(body, separators=(",", ":"), sort_keys=True).encode()

    @classmethod
    def decode(cls, payload: bytes, index: int) -> Configuration:
        """Parse a log entry payload. Raises InvariantError if it is not a valid configuration."""
        try:
            if payload[0] != CONFIGURATION:
                raise ValueError(f"kind {payload[0]}")
            body = json.loads(payload[1:])
            members = tuple(map(_decode_member, body["members"]))
            removed = tuple(body["removed"])
            if {*map(type, removed)} - {str}:
                raise TypeError("a removed disk id is not a string")
            if not isinstance(incarnation := body.get("incarnation", ""), str):
                raise TypeError("the incarnation ID is not a string")
            desired = tuple(sorted(_decode_texts(body.get("desired", {})).items()))
            permit = Permit(**_decode_texts(body["permit"])) if "permit" in body else None
            return cls(members, index, removed, incarnation, desired, permit)
        except (ValueError, TypeError, KeyError, IndexError, RecursionError) as error:
            msg = f"entry {index} is not a configuration: {error!r}"
            raise InvariantError(msg) from error


_DEFAULT_MEMBER: Final = Member("")


def _decode_member(fields: dict[str, object]) -> Member:
    """Build a Member. Raises TypeError if a field is unknown or has the wrong type."""
    member = Member(**fields)  # type: ignore[arg-type]  # checked on the next line, by the types of the defaults
    if any(type(value) is not type(getattr(_DEFAULT_MEMBER, name)) for name, value in asdict(member).items()):
        raise TypeError(f"a member has a field of the wrong type: {fields}")
    return member


def _decode_texts(fields: object) -> dict[str, str]:
    """Return ``fields``. Raises TypeError unless it is an object whose values are strings."""
    if not isinstance(fields, dict) or {*map(type, fields.values())} - {str}:
        raise TypeError(f"not an object of strings: {fields}")
    return fields


def _role(member: Member | None) -> str:
    return "a voter" if member is not None and member.voter else "a learner"


def _refuse_if(condition: bool, message: str) -> None:
    if condition:
        raise RaftKVError(message)


# -------------------------------------------------------------------- snapshot metadata

_WRAPPED: Final = b"\xc5"
"""The first byte of a snapshot's ``extra`` metadata when it includes a configuration.

In older snapshots, ``extra`` holds only the payload of the snapshot's last log entry.
"""


def wrap(configuration: Configuration, payload: bytes) -> bytes:
    """Encode the ``extra`` field of a snapshot file. It holds the cluster configuration at the time of the snapshot,
    and the payload of the last log entry that the snapshot covers.
    """
    head = configuration.encode()
    return b"".join((_WRAPPED, len(head).to_bytes(4, "big"), configuration.index.to_bytes(8, "big"), head, payload))


def unwrap(extra: bytes) -> tuple[Configuration | None, bytes]:
    """Decode the ``extra`` field of a snapshot file into (cluster configuration, payload of the last log entry that the
    snapshot covers).

    The configuration is None for an older snapshot that does not store one.
    """
    if extra[:1] != _WRAPPED:
        return None, extra
    size, index = int.from_bytes(extra[1:5], "big"), int.from_bytes(extra[5:13], "big")
    return Configuration.decode(extra[13 : 13 + size], index), extra[13 + size :]
