"""Reads keys on any shards at one instant, without a lock or a log entry.

Each leader reads its share after a read barrier, and answers with a *mark* of its state. The next round passes that mark
back, and learns which of its commands use a slot that has changed since, is locked, or has an expired key. The others have
the replies of the instant at which that round began: all marks were older, and all barriers later. So a node that reads
often needs only one round.
"""

from __future__ import annotations

import math
import struct
from array import array
from enum import IntEnum
from random import Random
from typing import Final, NamedTuple

from msgspec import Struct

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.errors import RaftKVError
from raftkv.fast import describe_commands, merge_replies, split_by_shard
from raftkv.machine.modes import RemoteDatabase
from raftkv.machine.packed import key_positions, pack, writes_in
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.outcomes import SMALL_REPLY_BYTES
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.slots import PlacedPrefixes
from raftkv.server.shards.messages import Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Steps, gather
from raftkv.server.shards.transactions.messages import CALL_S
from raftkv.server.shards.transactions.participant import Participant
from raftkv.server.shards.transactions.reads import PACKED_BYTES_MAX, is_tiering, read_packed
from raftkv.server.shards.view import ClusterView
from raftkv.store.slots import FOREIGN, LOCKED


class Obstacle(IntEnum):
    """Why a command has no valid reply. If a transaction meets several, the highest counts."""

    NONE = 0
    CONFLICT = 1
    LARGE = 2
    """The replies of its shard are too large together."""
    NEEDS_LOCKS = 3
    """Only a transaction can deal with it, as with a redirect, a cold value or a shard that is down."""


class Mark(Struct, frozen=True, array_like=True):
    """Names the state of one process at one moment."""

    run_id: bytes = b""
    number: Natural = 0


class _Share(Struct, frozen=True, array_like=True):
    database: Natural
    proto: Natural
    commands: bytes
    count: Natural
    since: Mark
    reply_bytes_max: Natural


class _Answer(Struct, frozen=True, array_like=True):
    mark: Mark
    obstacle: Obstacle = Obstacle.NONE
    """That of all commands, which then have no replies."""
    replies: bytes = b""
    conflicts: list[Natural] = []
    """The positions of the commands whose replies are not valid."""


class Round(NamedTuple):
    """The result of reading some commands."""

    replies: bytes
    obstacles: bytes
    """One for each command, or none if all replies are valid."""
    shards: int


READ: Final = Method[_Share, _Answer]("read without locks", _Share, _Answer, leader_only=True)
_NO_REPLY: Final = b"_\r\n"


class OptimisticReader:
    """Reads for this node's clients."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica, self._view, self._rpc = replica, view, rpc
        self._marks: dict[int, Mark] = {}

    async def read(self, database: int, proto: int, raw: bytes, count: int, reply_bytes_max: int) -> Round:
        """Run one round for ``count`` commands that can be packed."""
        placed = self._replica.machine.keyspace.placement.prefixes_in(database)
        if (found := split_by_shard(raw, count, self._view.owners(), key_positions(), placed)) is None:
            return Round(_NO_REPLY * count, bytes([Obstacle.NEEDS_LOCKS]) * count, 0)
        order, parts = found
        room = min(reply_bytes_max // len(parts) or PACKED_BYTES_MAX, PACKED_BYTES_MAX)
        shares = [
            (shard, _Share(database, proto, own, size, self._marks.get(shard, Mark()), room))
            for shard, own, size in parts
        ]
        results = await gather(self._replica.call_later, (self._ask(*item) for item in shares))
        replies, obstacles = [], bytearray()
        for part, ((shard, share), result) in enumerate(zip(shares, results, strict=True)):
            answer = _Answer(Mark(), Obstacle.NEEDS_LOCKS) if isinstance(result, RaftKVError) else result
            self._marks[shard] = answer.mark
            replies.append(_NO_REPLY * share.count if answer.obstacle else answer.replies)
            if answer.obstacle or answer.conflicts:
                obstacles = obstacles or bytearray(count)
                positions = [at for at, own in enumerate(array("H", order)) if own == part]
                for at in positions if answer.obstacle else map(positions.__getitem__, answer.conflicts):
                    obstacles[at] = answer.obstacle or Obstacle.CONFLICT
        merged = merge_replies(order, replies)
        assert merged is not None, "each share has one reply for each command"
        return Round(merged, bytes(obstacles), len(parts))

    def _ask(self, shard: int, share: _Share) -> Steps[_Answer]:
        return self._rpc.request(shard, READ, share, CALL_S, math.inf)


class ReadValidator:
    """Answers those reads on a leader."""

    def __init__(self, replica: Replica, rpc: Rpc, participant: Participant) -> None:
        self._replica, self._participant = replica, participant
        self._rng = Random(replica.run_id)  # noqa: S311 -- for commands such as SRANDMEMBER
        self._number = self._oldest = 0
        """The numbers of the last mark, and of the oldest that is still valid."""
        replica.state.listeners.append(self._end_marks)
        rpc.register_steps(READ, self._on_read)

    def _end_marks(self) -> None:
        """A slot that has just arrived shows no sign of the keys that were deleted from it elsewhere."""
        self._oldest = self._number + 1

    async def _on_read(self, share: _Share) -> _Answer:
        machine = self._replica.machine
        context = machine.read_context(await self._replica.barrier(), self._rng)
        keyspace, self._number = context.keyspace, self._number + 1
        mark = Mark(self._replica.run_id, self._number)
        if (packed := self._readable(context, share)) is None:
            return _Answer(mark, Obstacle.NEEDS_LOCKS)
        changed_at = keyspace.databases[share.database].stamp_changes(mark.number)
        slots, buckets = _slots_and_buckets(context, share)
        states = bytes(map(keyspace.slot_states.__getitem__, slots)) if keyspace.slot_states else None
        if states is None or FOREIGN in states or len(buckets) != share.count:
            return _Answer(mark, Obstacle.NEEDS_LOCKS)
        if share.since.run_id != mark.run_id or share.since.number < self._oldest:
            return _Answer(mark, Obstacle.CONFLICT)
        replies = read_packed(machine, context, share.database, packed, share.reply_bytes_max)
        if replies is None or (len(replies) > SMALL_REPLY_BYTES and not self._participant.can_send(len(replies))):
            return _Answer(mark, Obstacle.LARGE)
        conflicts = {*_changed(changed_at, buckets, share.since), *_locked(states), *_expired(context, share)}
        return _Answer(mark, replies=replies[replies.index(b"\n") + 1 :], conflicts=sorted(conflicts))

    def _readable(self, context: Context, share: _Share) -> Argv | None:
        machine, keyspace = self._replica.machine, context.keyspace
        if not machine.shards.is_valid or share.database >= machine.database_count:
            return None
        if isinstance(keyspace.databases[share.database], RemoteDatabase) or is_tiering(machine):
            return None
        packed = pack(share.commands, share.count, share.proto, keyspace.placement.prefixes_in(share.database))
        return None if packed is None or writes_in(packed) or machine.quarantine.strikes else packed


def _slots_and_buckets(context: Context, share: _Share) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the slot that owns and locks the keys of each command, and that which holds them, if there is only one."""

    def numbers(placed: PlacedPrefixes) -> tuple[int, ...]:
        found = describe_commands(share.commands, share.count, key_positions(), placed)
        return () if found is None else struct.unpack(f"<{share.count}H", found[0])

    slots = numbers(placed := context.keyspace.placement.prefixes_in(share.database))
    return slots, numbers(()) if placed else slots


def _changed(changed_at: array[int], buckets: tuple[int, ...], since: Mark) -> list[int]:
    if max(map(changed_at.__getitem__, buckets)) <= since.number:
        return []
    return [at for at, bucket in enumerate(buckets) if changed_at[bucket] > since.number]


def _locked(states: bytes) -> list[int]:
    return [at for at, state in enumerate(states) if state == LOCKED] if LOCKED in states else []


def _expired(context: Context, share: _Share) -> list[int]:
    """Return the commands with a key that may have expired only after their round began."""
    keyspace = context.keyspace
    if not keyspace.observed_expiry_ms:
        return []
    database, never = keyspace.databases[share.database], keyspace.now_ms + 1
    return [
        at
        for at, argv in enumerate(parse_commands(share.commands))
        if any(
            database.expiries.get(key, never) < never or database.has_expired_fields(key)
            for key in lookup(argv).keys_of(argv)
        )
    ]
