"""The slots of spread databases that this member serves, and the keys that move with them.

A member follows its shard's log, but needs no leader to take a write. So it saves the slots' states in a file: a
restarted member whose log is not applied yet must not take writes for slots that it has handed over.

Slots move only once every member of the source has stopped writing to them, and the sender has all those writes. Their
values are then final, and travel without their history, as the operations of a new replica that creates them. Every
member of the target applies the same operations, so its version vectors make that idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, compress, groupby, islice
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from raftkv.commands.registry import Argv, Context
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError
from raftkv.eventual.replication import EventualReplicator
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPE_BITS, stripe_of
from raftkv.eventual.timestamps import Timestamp, covers
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transfer
from raftkv.machine.shards.directory import DatabaseNumber
from raftkv.machine.shards.guard import CrossSlotError, SlotError, SlotGuard
from raftkv.serialization import encode_json
from raftkv.store.slots import FOREIGN, FROZEN, OWNED, SLOTS, key_slot
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.callbacks import ignore

DROPPED_PER_STEP: Final = 1000
Leftovers: TypeAlias = list[tuple[int, bytes, int]]
"""Keys in foreign slots, as (database, key, digest)."""
_State: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=255)]
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=SLOTS)]
_FOR_READS: Final = bytes.maketrans(bytes([FROZEN]), bytes([OWNED]))
_FOR_WRITES: Final = bytes.maketrans(bytes([FROZEN]), bytes([FOREIGN]))
_IS_FOREIGN: Final = bytes(state == FOREIGN for state in range(256))
_NO_MAP: Final = "this node lacks the slot, and needs a leader to find its shard: nothing was done; use another node"
_NOT_JOINED: Final = "this node is still joining the cluster: nothing was done; use another node"


class SavedSlots(msgspec.Struct):
    """The content of the file ``eventual-slots``."""

    format: Literal[1]
    disk: str
    """The disk ID under which the node was a member. It changes when the Raft log is repaired."""
    index: int
    """The entry of the Raft log after which the slots had these states."""
    databases: dict[DatabaseNumber, list[tuple[_State, _Count]]]
    """The states of each spread database, as runs of (state, number of slots)."""


def decode_slots(content: bytes) -> tuple[SavedSlots, dict[int, bytearray]]:
    """Return the content of a file, and its states by slot. Raises RaftKVError."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        saved = msgspec.json.decode(content, type=SavedSlots)
        found = {
            number: bytearray().join(bytes([state]) * count for state, count in runs)
            for number, runs in saved.databases.items()
        }
        if all(len(states) == SLOTS for states in found.values()):
            return saved, found
    raise RaftKVError(
        "the file eventual-slots in the data directory is damaged or from a newer release; remove it, and send this "
        "node no writes until it has caught up with its leader"
    )


def _runs(states: bytearray) -> list[tuple[int, int]]:
    return [(state, len([*run])) for state, run in groupby(states)]


class _Guard(SlotGuard):
    def __init__(self, states: bytearray, machine: StateMachine) -> None:
        super().__init__(states, (), ignore, machine.transactions)
        self._shards = machine.shards

    def _check_slots(
        self, context: Context, slots: Sequence[int], commands: Sequence[Argv] = (), watched: Sequence[bytes] = ()
    ) -> None:
        try:
            super()._check_slots(context, slots, commands, watched)
        except SlotError:
            if self._shards.number is None:  # it has restarted, and has yet to apply its log
                raise CommandError(_NO_MAP, code=NoLeaderError.code) from None
            raise

    def _check_several_slots(self, context: Context, slots: Sequence[int]) -> None:  # noqa: ARG002 -- overrides a method
        raise CrossSlotError  # no transaction can run it instead


class HeldSlots:
    """Decides which slots this member serves in each spread database."""

    def __init__(
        self,
        runner: EventualRunner,
        replicator: EventualReplicator,
        machine: StateMachine,
        node_id: str,
        disk: str,
        members: Callable[[], Mapping[str, str]],
        saved: bytes | None,
        save: Callable[[bytes], None],
        sync: Callable[[], None],
    ) -> None:
        """``members`` returns each member's disk ID as of the applied log. ``saved`` is what was last passed to ``save``,
        and ``sync`` makes the log of the eventual databases durable.
        """
        self.store, self.members = replicator.store, members
        self._runner, self._replicator, self._machine, self._node_id = runner, replicator, machine, node_id
        self._disk, self._save, self._sync = disk, save, sync
        self._states: dict[int, bytearray] = {}
        self._guards: dict[tuple[int, bool], tuple[bytearray, SlotGuard]] = {}
        self._ranges: dict[int, list[list[int]]] = {}
        self._has_frozen = False
        self._is_known = self._is_saved = False
        self._index = 0
        """The state machine is outdated until it has applied this entry."""
        self.is_behind = True
        """Whether :meth:`refresh` should be called again."""
        self.has_old_map = False
        """Whether the applied log lacks changes of the slots that this member knew before its restart."""
        if saved is not None and (found := decode_slots(saved))[0].disk == disk:
            self._index, self._is_known, self._is_saved = found[0].index + 1, True, True
            self._adopt(found[1])
        machine.shards.listeners.append(self.refresh)

    # ------------------------------------------------------------ following the log
    def refresh(self) -> None:
        """Adopt the states of the applied log, unless they may be older than the present ones."""
        machine, state = self._machine, self._machine.shards
        # A new member replays moves that did not wait for it.
        has_joined = self._is_known or self.members().get(self._node_id) in {"", self._disk}
        self.is_behind = machine.index < self._index or not (state.is_valid and has_joined)
        numbers = state.directory.by_slot if state.is_valid and state.number is not None else ()
        states = {number: state.eventual_states(number) for number in numbers}
        self.has_old_map = self.is_behind and bool(self._states) and states != self._states
        if self.is_behind:
            return
        self._index, self._is_known = machine.index, True
        if states != self._states:
            self._adopt(states)
            self._is_saved = False
        if not self._is_saved:
            with suppress(OSError):  # no move goes on meanwhile
                runs = {number: _runs(item) for number, item in states.items()}
                self._save(encode_json(SavedSlots(1, self._disk, self._index, runs)))
                self._is_saved = True
        self.is_behind = not self._is_saved

    def confirm(self) -> None:
        """Adopt the states of the applied log, which a read barrier has shown to be current. Raises RaftKVError."""
        self._index = 0 if self._machine.shards.is_valid else self._index  # a forced recovery may have cut the log
        self.refresh()
        if self.is_behind:
            raise BusyError("it has not joined yet, or cannot write the file eventual-slots")

    def _adopt(self, states: dict[int, bytearray]) -> None:
        self._states, self._guards, self._ranges = states, {}, {}
        self._has_frozen = any(FROZEN in item for item in states.values())
        for number, item in states.items():
            self.store.open(number)
            for writes, table in (False, _FOR_READS), (True, _FOR_WRITES):
                served = item.translate(table)
                self._guards[number, writes] = served, _Guard(served, self._machine)
        self.select(-1, writes=False)

    # ------------------------------------------------------------ serving
    def refusal(self) -> RaftKVError | None:
        """Return the error for all writes, if this member cannot know yet which slots are its own."""
        if not self._is_known:
            self.refresh()
        return None if self._is_known else NoLeaderError(_NOT_JOINED)

    def select(self, database: int, *, writes: bool) -> None:
        """Make the runner refuse the slots that a request may not use."""
        keyspace = self.store.keyspace
        keyspace.slot_states, self._runner.guard = self._guards.get((database, writes), (None, None))
        keyspace.rebalancing = bool(self._states) and (self._has_frozen or self._machine.keyspace.rebalancing)

    def surveyed_ranges(self, database: int) -> list[list[int]] | None:
        """Return the slots that a read of all keys would cover, or None unless the database is spread. There are none
        while it would also see foreign keys.
        """
        if database not in self._states:
            return None
        if database not in self._ranges:
            self._ranges[database], end = [], 0
            for state, count in _runs(self._guards[database, False][0]):
                end += count
                self._ranges[database] += [[end - count, end - 1]] if state == OWNED else []
        return [] if any(True for _ in self._foreign_keys(database, 0, SLOTS - 1)) else self._ranges[database]

    # ------------------------------------------------------------ keys that have left
    def _foreign_keys(self, number: int, first: int, last: int) -> Iterator[bytes]:
        if (view := self.store.views.get(number)) is None or not view.size:
            return iter(())
        is_foreign = self._states[number][first : last + 1].translate(_IS_FOREIGN)
        return chain.from_iterable(filter(None, compress(view.tables[first : last + 1], is_foreign)))

    def leftovers(self, first: int = 0, last: int = SLOTS - 1) -> Leftovers:
        """Return some of the keys that this member has in slots of other shards."""
        found = ((number, key) for number in self._states for key in self._foreign_keys(number, first, last))
        return [(number, key, self._digest(number, key)) for number, key in islice(found, DROPPED_PER_STEP)]

    def drop(self, leftovers: Leftovers) -> None:
        """Delete keys that were found before a read barrier, if they are foreign after it.

        Their writes are then older than the move that took them away. A key that has changed meanwhile may instead belong
        to a move back, which this member has not applied yet.
        """
        for number, states in self._states.items():
            keys = [
                key
                for database, key, digest in leftovers
                if database == number and states[key_slot(key)] == FOREIGN and self._digest(number, key) == digest
            ]
            if keys:
                self.store.keyspace.now_ms = self.store.clock.now_ms
                self._runner.evict(number, keys)

    def _digest(self, number: int, key: bytes) -> int:
        return self.store.views[number].key_digest(stripe_of(key), key)

    # ------------------------------------------------------------ moves
    def durable_vectors(self, first: int, last: int) -> dict[int, list[Timestamp]]:
        """Sync the log, and return the version vectors of the stripes that have these slots."""
        self._sync()
        stripes = range(first >> STRIPE_BITS, (last >> STRIPE_BITS) + 1)
        return {stripe: [*self.store.seen[stripe].values()] for stripe in stripes}

    def has_all(self, vectors: Mapping[int, list[Timestamp]]) -> bool:
        """Return whether the keys show every write that another member's version vectors cover."""
        seen, is_merging = self.store.seen, self.store.observed is not None
        return not is_merging and all(covers(seen[at], stamp) for at, stamps in vectors.items() for stamp in stamps)

    def export(self, numbers: Collection[int], slots: range, replica: bytes) -> Iterator[list[bytes]]:
        """Yield, part by part, the operations with which ``replica`` creates the keys of frozen slots. Raises RaftKVError."""
        store, size = self.store, 0
        part: list[bytes] = []
        copy = Store(replica, store.clock.peek_ms)
        copy.format, copy.clock.time = store.format, store.clock.time
        for number in numbers:
            view, target = store.views[number], copy.open(number)
            for key in chain.from_iterable([*keys] for _, keys in view.keys_by_slot(slots)):
                value, at_ms, copy.keyspace.now_ms = view.raw(key), view.expiries.get(key, 0), copy.clock.now_ms
                if (number, key) in store.unresolved:
                    raise BusyError(f"a part of the key {key[:64]!r} has expired and is yet to be removed")
                if value is None or 0 < at_ms <= copy.keyspace.now_ms:
                    continue
                target.set(key, value if type(value) is bytes else value_type_of(value).copy(value))
                if at_ms:
                    target.set_expiry(key, at_ms)
                for _, _, raw in copy.capture_changes(number):
                    part.append(raw)
                    size += len(raw)
                target.drop(key)
                if size >= transfer.PART_BYTES or len(part) >= transfer.PART_KEYS:
                    yield part
                    part, size = [], 0
            if held := [key for key in view.quarantined if key_slot(key) in slots]:
                raise BusyError(f"the key {held[0][:64]!r} of database {number} is quarantined; delete it")
        if part:
            yield part

    def install(self, operations: list[bytes]) -> None:
        """Store the keys that a move has brought. They must be durable before a snapshot replaces its log entries."""
        if operations:
            self._replicator.adopt(operations)
            self._sync()
