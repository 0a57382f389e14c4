"""What one node knows about all shards: their members, leaders and slots.

Only the part about its own shard is certain. The rest consists of hints, which may be outdated, but never name an owner
before it has taken the slot. Changes are numbered, so that a node can pass on only what another has not seen.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.machine.shards.directory import Directory, Shard, ShardPhase
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.routing.slots import owner_table
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.identity import ShardIdentity
from raftkv.server.shards.messages import Cursor, DirectoryChange, Poll, ShardReport, ShardStatus, Update
from raftkv.server.shards.replica import MemberView, Replica
from raftkv.server.shards.tasks import Signal

RANGE_CHANGES_MAX: Final = 512
"""How many changes to the slot map are remembered. A node that has missed more gets the whole map."""
DIRECTORIES_MAX: Final = 8
"""How many revisions of the directory are remembered. A node with an older one gets the whole directory."""
TERM_TRUST_S: Final = 5.0
"""How long a status overrides those of earlier terms. A shard's term can fall when it is restored from a backup."""


class ShardView(NamedTuple):
    """A shard as one node sees it. ``leader`` is a node id, or empty if none is known."""

    number: int
    state: ShardPhase
    cluster_id: str
    leader: str
    members: tuple[MemberView, ...]


class ClusterView:
    """Combines this shard's replicated state with what other shards have reported."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.changed = Signal(replica.call_later)
        self.reports: dict[int, ShardReport] = {}
        """The last report of each shard that reports to this node, or that this node has asked."""
        self.heard_at: dict[int, float] = {}
        self._directory, self._digest = Directory(), 0
        self._directories: dict[int, Directory] = {}
        self._statuses: dict[int, ShardStatus] = {}
        self._versions: dict[int, int] = {}
        """The highest known cluster version of each shard. It is 0 for a release that reports none."""
        self._hints = SlotMap()
        self._ranges: list[SlotRange] | None = None
        self._owners: tuple[object, array[int]] = None, array("H")
        self._serial = self._forgotten_serial = 0
        self._status_serials: dict[int, int] = {}
        self._range_changes: deque[tuple[int, SlotRange]] = deque()
        self._shards: dict[int, Shard] = {}
        self._targets: dict[int, list[TunnelTarget]] = {}
        self._live: list[ShardView] | None = None

    # ------------------------------------------------------------ queries
    @property
    def directory(self) -> Directory:
        """The newest directory that this node has seen, which may be ahead of its shard's log."""
        return self._directory

    @property
    def is_foreign(self) -> bool:
        """Whether the directory lists another incarnation of this shard, whose moves do not concern this one."""
        listed = self.identity(self._replica.state.number or 0).incarnation
        return bool(listed) and listed != self._replica.status().incarnation

    def is_abandoned(self, number: int, cluster_id: str) -> bool:
        """Return whether a recovery has put another group in the place of this one."""
        return (number, cluster_id) in (self._directory.abandoned or ())

    def owner(self, slot: int) -> int:
        """Return the shard to send a slot's requests to. A source remains that shard until its move is closed."""
        state, hints = self._replica.state, self._hints
        logged, move = state.map.owners[slot], state.slot_move
        if move is not None and move.first <= slot <= move.last:
            return state.number or 0
        if state.number in (logged, hints.owners[slot]) or hints.epochs[slot] <= state.map.epochs[slot]:
            return logged
        return hints.owners[slot]

    def ranges(self) -> list[SlotRange]:
        """Return :meth:`owner` for all slots, in order. Adjacent ranges have different owners."""
        if self._ranges is None:
            state = self._replica.state
            merged = SlotMap(state.map.ranges())
            merged.merge(self._hints.ranges(), keep=state.number)
            if (move := state.slot_move) is not None and move.phase == "given":
                merged.assign(SlotRange(move.first, move.last, state.number or 0, move.epoch - 1))
            self._ranges = _coalesce(merged.ranges())
        return self._ranges

    def owners(self) -> array[int]:
        """Return :meth:`owner` by slot. The caller must not modify the table."""
        if self._owners[0] is not (ranges := self.ranges()):
            self._owners = ranges, owner_table((item.first, item.last, item.shard) for item in ranges)
        return self._owners[1]

    def hints(self) -> list[SlotRange]:
        """Return the newest known owner and epoch of every slot."""
        return self._hints.ranges()

    def shard(self, number: int) -> ShardView | None:
        """Return a shard of the directory, even a retired one."""
        listed, status = self._shards.get(number), self._statuses.get(number)
        if listed is None:
            return None
        if status is None:
            members = tuple(MemberView(m.node_id, m.peer_address, m.client_address) for m in listed.members)
            return ShardView(number, listed.state, listed.cluster_id, "", members)
        logged = {member.node_id: member.client_address for member in listed.members}
        members = tuple(
            member if member.client_address else replace(member, client_address=logged.get(member.node_id, ""))
            for member in status.members
        )
        return ShardView(number, listed.state, listed.cluster_id, status.leader, members)

    @property
    def all_have_leaders(self) -> bool:
        """Whether a leader is known for every shard."""
        statuses = (self._statuses.get(shard.number) for shard in self.directory.live_shards)
        return all(status is not None and status.leader for status in statuses)

    def cluster_version(self, number: int) -> int:
        """Return a cluster version that a shard has reached, or 0 if none is known."""
        is_own = number == self._replica.state.directory_number
        return max(self._versions.get(number, 0), self._replica.machine.cluster_version if is_own else 0)

    def has_heard_version(self, number: int) -> bool:
        """Return whether a shard's version is known. A :meth:`cluster_version` of 0 then means an old release."""
        return number in self._versions or number == self._replica.state.directory_number

    def identity(self, number: int) -> ShardIdentity:
        """Return what a node must be in order to answer for a shard."""
        directory_id, listed = self._replica.state.directory.id, self._shards.get(number)
        if listed is None:
            return ShardIdentity(directory_id, number)
        return ShardIdentity(directory_id, number, listed.incarnation or "", listed.state in ("active", "draining"))

    def shards(self) -> list[ShardView]:
        """Return the shards that are not retired, by number."""
        if self._live is None:
            self._live = [item for item in map(self.shard, self._shards) if item and item.state != "retired"]
        return [*self._live]

    def members(self, number: int) -> list[MemberView]:
        """Return a shard's members in the order in which to try them: the leader first, the unreachable last."""
        shard = self.shard(number)
        if shard is None:
            return []
        return sorted(shard.members, key=lambda m: (m.node_id != shard.leader, not m.reachable, not m.voter))

    def targets(self, number: int) -> list[TunnelTarget]:
        """Return the peer addresses of :meth:`members`. The caller must not modify the list."""
        if number not in self._targets:
            self._targets[number] = [
                TunnelTarget(self._shards[number].cluster_id, member.node_id, member.peer_address)
                for member in self.members(number)
                if member.peer_address
            ]
        return self._targets[number]

    # ------------------------------------------------------------ learning
    def on_state_change(self) -> None:
        """Take in a change of this shard's replicated state."""
        self._ranges = None
        self.learn_directory(self._replica.state.directory)
        self.changed.notify()

    def learn_directory(self, directory: Directory) -> None:
        state = self._replica.state
        if state.directory_number == 0 or directory.id != state.directory.id:
            directory = state.directory
        if directory.revision > self._directory.revision or directory.id != self._directory.id:
            self._directory, self._digest = directory, xxh3_64_intdigest(encode_msgpack(directory))
            self._directories[self._digest] = directory
            if len(self._directories) > DIRECTORIES_MAX:
                del self._directories[next(iter(self._directories))]
            self._advance()
            before, self._shards = self._shards, {shard.number: shard for shard in directory.shards}
            for shard in directory.shards:
                if before.get(shard.number, shard).cluster_id != shard.cluster_id:  # a survivor may have a lower term
                    for known in self._statuses, self._status_serials, self._versions, self.reports:
                        known.pop(shard.number, None)

    def learn_version(self, number: int, version: int) -> None:
        """Record a shard's version, or 0 for an old release. A node that replays its log reports earlier versions."""
        self._versions[number] = version and max(version, self._versions.get(number, 0))

    def learn_status(self, status: ShardStatus) -> None:
        known, now = self._statuses.get(status.number), self._replica.clock.monotonic()
        if known is not None and status.term < known.term and now < self.heard_at[status.number] + TERM_TRUST_S:
            return
        self.heard_at[status.number] = now
        if status.cluster_version:  # otherwise the sender may only know none
            self.learn_version(status.number, status.cluster_version)
        if status != known:
            self._statuses[status.number], self._status_serials[status.number] = status, self._advance()

    def learn_leader(self, number: int, term: int, leader: str) -> None:
        """Record the leader that a member of another shard has named."""
        known = self._statuses.get(number)
        if (known is None or term > known.term or not known.leader) and (shard := self.shard(number)) is not None:
            members = tuple(replace(m, reachable=True) if m.node_id == leader else m for m in shard.members)
            self.learn_status(ShardStatus(number, term, leader, members, self.cluster_version(number)))

    def learn_silence(self, number: int, unreachable: Container[str]) -> None:
        """Record that no leader of another shard answers."""
        known, shard = self._statuses.get(number), self.shard(number)
        if shard is not None:
            members = tuple(replace(m, reachable=m.node_id not in unreachable) for m in shard.members)
            term = 0 if known is None else known.term
            self.learn_status(ShardStatus(number, term, "", members, self.cluster_version(number)))

    def learn_logged_ranges(self) -> None:
        """Take in this shard's slot map, without the slots that their target may not have taken yet."""
        state = self._replica.state
        logged = SlotMap(state.map.ranges())
        if (move := state.slot_move) is not None:
            logged.assign(SlotRange(move.first, move.last, 0, 0))
        self.learn_ranges(logged.ranges())

    def learn_ranges(self, ranges: Iterable[SlotRange]) -> None:
        for item in () if self.is_foreign else ranges:
            if self._hints.merge((item,)):
                self._ranges = None
                self._range_changes.append((self._advance(), item))
                if len(self._range_changes) > RANGE_CHANGES_MAX:
                    self._forgotten_serial, _ = self._range_changes.popleft()

    def learn_report(self, report: ShardReport) -> None:
        number = report.status.number
        if self.identity(number).incarnation not in ("", report.incarnation):
            return
        if number != self._replica.state.directory_number:
            self.learn_version(number, report.status.cluster_version)
            self.learn_status(report.status)
        self.learn_ranges(report.ranges)
        known = self.reports.get(number)
        self.reports[number] = report
        if report != known:
            self.changed.notify()

    def learn_update(self, update: Update) -> None:
        if (change := update.directory) is not None:
            if not change.base:
                self.learn_directory(change.directory)
            elif (base := self._directories.get(change.base)) is not None:
                shards = {shard.number: shard for shard in (*base.shards, *change.directory.shards)}
                plan = base.plan if change.same_plan else change.directory.plan
                self.learn_directory(replace(change.directory, shards=tuple(shards.values()), plan=plan))
        for status in update.shards:
            if status.number != self._replica.state.directory_number:
                self.learn_status(status)
        self.learn_ranges(update.ranges)

    def _advance(self) -> int:
        self._serial += 1
        self._targets.clear()
        self._live = None
        self.changed.notify()
        return self._serial

    # ------------------------------------------------------------ passing changes on
    def poll(self, cursor: Cursor, *, with_ranges: bool = False) -> Poll:
        """Return the request for what this view lacks."""
        return Poll(cursor, self._directory.revision, self._digest, self.hints() if with_ranges else [])

    def has_news(self, source: str, poll: Poll) -> bool:
        """Return whether :meth:`update` has anything to say. ``source`` names this view."""
        return poll.cursor != Cursor(source, self._serial) or poll.revision < self._directory.revision

    def update(self, source: str, poll: Poll, *, connected: bool) -> Update:
        """Return the changes since the poll's cursor, or everything if that is a cursor of another view."""
        since = poll.cursor.serial if poll.cursor.source == source else -1
        recent = [item for serial, item in self._range_changes if serial > since]
        return Update(
            Cursor(source, self._serial),
            self._directory_change(poll.digest) if poll.revision < self._directory.revision else None,
            [self._statuses[number] for number, serial in self._status_serials.items() if serial > since],
            self._hints.ranges() if since < self._forgotten_serial else recent,
            connected,
        )

    def _directory_change(self, digest: int) -> DirectoryChange:
        directory, base = self._directory, self._directories.get(digest)
        if base is None:
            return DirectoryChange(0, directory)
        known, same_plan = set(base.shards), base.plan == directory.plan
        shards = tuple(shard for shard in directory.shards if shard not in known)
        return DirectoryChange(
            digest, replace(directory, shards=shards, plan=() if same_plan else directory.plan), same_plan
        )


def _coalesce(ranges: list[SlotRange]) -> list[SlotRange]:
    joined = ranges[:1]
    for item in ranges[1:]:
        if (last := joined[-1]).shard == item.shard:
            joined[-1] = SlotRange(last.first, item.last, item.shard, max(last.epoch, item.epoch))
        else:
            joined.append(item)
    return joined
