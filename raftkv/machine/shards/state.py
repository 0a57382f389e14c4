"""The component that records which slots this shard owns, and applies the steps of a move.

A shard's own log is the only authority on what it owns. The source stops owning a slot at ``Give``, and the target
starts at ``Take``, which is sent only afterwards. So a slot never has two owners, and it has none only until ``Take``
arrives. A source has one open move at a time, so an order with a newer id proves that the older moves are closed.

While shard 0 spreads an eventual database, its moves carry only that database's keys, to the shards that own their slots
already. They go in slot order, so that one number, ``spread_to``, says which slots have arrived.

``Unshard`` leaves shard 0 without a number, so that every feature takes it for an unsharded cluster. It keeps the
directory and the epochs, for the retired shards and for the next shard that is added.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from typing import Annotated, Final, Literal, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from raftkv.branches.shards import adopt_branches, moved_headers, placement_veto
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError, OutOfMemoryError
from raftkv.machine.blocked_clients import BlockedClients, node_of
from raftkv.machine.modes import EventualPlaceholder, RemoteDatabase, ReservedDatabase, check_unused
from raftkv.machine.runner import Runner
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Natural, ShardNumber, Slot
from raftkv.machine.shards.guard import LockHolders, SlotGuard
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.machine.shards.transfer import (
    SlotData,
    check_part,
    drop_slots,
    eventual_operations,
    expire_slots,
    extension_records,
    install_extensions,
    install_part,
)
from raftkv.machine.watches import Watches
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.extensions import check_may_shard, extensions_of
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.placement import Placement
from raftkv.store.slots import FOREIGN, FROZEN, OWNED, SLOTS

NOT_STAGED: Final = "are not staged here"
_EPOCH_MAX: Final = (1 << 62) - 1
"""The highest epoch that a snapshot can hold."""


class Move(msgspec.Struct, frozen=True, array_like=True):
    """The open move of a source. The last three fields are set by ``Give``."""

    id: Natural
    first: Slot
    last: Slot
    target: ShardNumber
    phase: Literal["frozen", "given", "aborted"] = "frozen"
    epoch: Natural = 0
    stamp_ms: Natural = 0
    parts: Natural = 0

    @property
    def slots(self) -> range:
        """The slots that move."""
        return range(self.first, self.last + 1)


class Incoming(msgspec.Struct, array_like=True):
    """The newest move from one source, on its target."""

    move: Natural
    first: Slot = 0
    last: Slot = 0
    parts: list[bytes] = []
    """The staged keys. Empty once the move was taken or discarded."""


class Handover(NamedTuple):
    """A change of ownership: this shard has given or taken a range of slots."""

    given: bool
    first: int
    last: int
    other: int
    """The shard on the other side."""
    epoch: int


class _Packed(msgspec.Struct, array_like=True):
    number: ShardNumber | None
    directory: Directory
    ranges: list[SlotRange]
    last_move: Natural
    outgoing: Move | None
    incoming: dict[ShardNumber, Incoming]


class _PackedSpreading(_Packed, array_like=True):
    """The form that is written while ``spread_to`` is set. Either can be read as this one."""

    spread_to: Annotated[int, msgspec.Meta(ge=0, le=SLOTS)] = 0


_UNSHARDED: Final = _PackedSpreading(None, Directory(), [], 0, None, {})


class Transactions(LockHolders, Protocol):
    """The unfinished transactions of a shard."""

    @property
    def prepared(self) -> Sized: ...
    @property
    def decisions(self) -> Sized: ...


class Placing(Protocol):
    """What a change of the placement rules leaves behind."""

    unmovable_until_ms: int


class Host(SlotData, Protocol):
    """The parts of the state machine that a move affects."""

    runner: Runner
    watches: Watches
    blocked: BlockedClients
    eventual: tuple[int, ...]
    stamp_ms: int
    expired_keys: int
    on_modes: Callable[[], None]

    @property
    def transactions(self) -> Transactions: ...
    @property
    def placing(self) -> Placing: ...
    def sharding_veto(self) -> str | None: ...


@versioned
def veto_as_shard(host: Host, number: int, _version: int) -> str | None:
    """Return why a group cannot become the shard ``number``, with the remedy, or None if it can."""
    if number and host.keyspace.use.named:  # its clients would keep numbers that stand for other names in the cluster
        return "it has created databases of its own; start it with empty directories"
    return host.sharding_veto() if number else placement_veto(host.keyspace)


@versioned
def keeps_abandoned(_version: int) -> bool:
    """Return whether a shard logs :attr:`Directory.abandoned`, and so can fence off another shard's old members."""
    return True


def _fill(states: bytearray, state: int, first: int, last: int) -> None:
    states[first : last + 1] = bytes([state]) * (last + 1 - first)


class ShardState:
    """Implements :class:`raftkv.machine.components.Component`. It is empty until the group becomes a shard."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.number: int | None = None
        """This shard's number, or None if the cluster is not sharded."""
        self.directory = Directory()
        self.map = SlotMap()
        """Exact for the slots that it assigns to this shard. For the others, it holds hints."""
        self.outgoing: Move | None = None
        self.incoming: dict[int, Incoming] = {}
        self.last_move = 0
        """The id of the newest move from this shard."""
        self.spread_to = 0
        """The slots below this one are done with the directory's ``spreading``. All are once the database is reserved."""
        self._states = bytearray()
        self._remote: set[int] = set()
        self.listeners: list[Callable[[], None]] = []
        """Called after every order, after a snapshot is loaded, and when :meth:`unconfirmed` may have changed. They must
        not change replicated state.
        """
        self.handover_listeners: list[Callable[[Handover], None]] = []
        """Called at ``Give``, before the keys are dropped, and at ``Take``, after they are installed."""
        self.on_eventual_keys: Callable[[list[bytes]], None] = lambda _operations: None
        """Called at ``Take``, before the slots are served. It must store the keys durably."""

    @property
    def directory_number(self) -> int | None:
        """Like :attr:`number`, but 0 for a cluster that is unsharded again."""
        return 0 if self.number is None and self.directory.shards else self.number

    @property
    def is_last(self) -> bool:
        """Whether this is shard 0, and all other shards have retired."""
        is_idle = not self.rebalancing and self.directory.placing is msgspec.UNSET
        return self.number == 0 and len(self.directory.live_shards) == 1 and is_idle

    @property
    def is_retired(self) -> bool:
        """Whether this shard has been removed from the cluster."""
        own = self.directory.shard(self.number or 0)
        return own is not None and own.state == "retired"

    @property
    def rebalancing(self) -> bool:
        """Whether keys may be on their way between shards."""
        is_planned = self.directory.plan or self.directory.spreading is not msgspec.UNSET
        return bool(is_planned or self.outgoing or any(item.parts for item in self.incoming.values()))

    @property
    def sends_database(self) -> bool:
        """Whether this is shard 0, and its moves spread an eventual database."""
        return self.number == 0 and self.directory.spreads_keys

    @property
    def slot_move(self) -> Move | None:
        """The open move of this source, if it changes the owner of its slots."""
        return None if self.sends_database else self.outgoing

    @property
    def is_valid(self) -> bool:
        """False from a failed apply until the state is rebuilt. An order may then be half applied, and later aborted."""
        keyspace = self._host.keyspace
        return self.directory_number is None or keyspace.slot_states is not None or keyspace.was_sharded

    def is_moving(self, slot: int, database: int | None = None) -> bool:
        """Return whether the slot is part of an open move from or to this shard."""
        if self.directory.spreads_keys and database != self.directory.spreading:
            return False
        move = self.outgoing
        if move is not None and move.phase != "aborted" and move.first <= slot <= move.last:
            return True
        return any(item.parts and item.first <= slot <= item.last for item in self.incoming.values())

    def is_left_on_shard_0(self, database: int, slot: int) -> bool:
        """Return whether a slot of the database that is being spread has yet to reach its owner, as far as is known here."""
        return database == self.directory.spreading and self.directory.spreads_keys and slot >= self.spread_to

    def eventual_states(self, database: int) -> bytearray:
        """Return the state of each slot in one of the directory's ``by_slot`` databases."""
        states = bytearray([FOREIGN]) * SLOTS
        for item in self.map.ranges():
            if item.shard == self.number:
                _fill(states, OWNED, item.first, item.last)
        is_spreading, move = database == self.directory.spreading, self.outgoing
        if is_spreading:
            _fill(states, FOREIGN if self.number else OWNED, self.spread_to, SLOTS - 1)
        if move is not None and move.phase == "frozen" and (is_spreading or self.slot_move):
            _fill(states, FROZEN, move.first, move.last)
        return states

    def unconfirmed(self, first: int | None = None, last: int = 0) -> list[str]:
        """Return the nodes that have yet to confirm that elements popped from these slots, by default the frozen ones,
        reached their blocked clients. ``Give`` is refused until there are none.
        """
        slots = self._host.keyspace.frozen_slots if first is None else range(first, last + 1)
        return sorted({node_of(origin) for origin in self._host.blocked.unconfirmed(slots)})

    def deliveries_changed(self) -> None:
        """Handle a change in the state of blocked clients during a move."""
        self._changed()

    # ------------------------------------------------------------ orders
    def apply(self, context: Context, args: Argv) -> Reply:
        order = orders.decode_order(args[0] if len(args) == 1 else b"")
        if self.directory_number is None and not isinstance(order, orders.AdvanceTime | orders.Enlist):
            raise CommandError("this cluster is not a shard")
        return self._apply_order(context, order)

    @versioned
    def _apply_order(self, context: Context, order: orders.Order) -> Reply:
        result = context.index
        match order:
            case orders.AdvanceTime():
                self._advance_time(context.keyspace, order.stamp_ms)
            case orders.Enlist():
                self._enlist(context.keyspace, order)
            case orders.Unshard():
                result = result if self._unshard(context.keyspace) else 0
            case orders.SetDirectory():
                result = result if self._set_directory(context.keyspace, order.directory) else 0
            case orders.Reserve():
                self._reserve(context.keyspace, order.database)
            case orders.Learn():
                self.map.merge(order.ranges, keep=self.directory_number)
            case orders.Freeze():
                result = self._freeze(context, order)
            case orders.Stage():
                self._stage(context, order)
            case orders.Give():
                self._give(context, order)
            case orders.Take():
                self._take(context, order)
            case orders.Abort():
                self._abort(order)
            case orders.Discard():
                self._discard(order)
            case orders.Done():
                self._done(order)
        self._changed()
        return result

    def _advance_time(self, keyspace: Keyspace, stamp_ms: int) -> None:
        if self.directory_number is None and not any(database.size for database in keyspace.databases):
            keyspace.now_ms = self._host.stamp_ms = max(self._host.stamp_ms, stamp_ms)

    def _enlist(self, keyspace: Keyspace, order: orders.Enlist) -> None:
        if (number := self.directory_number) is None:
            self._become_shard(keyspace, order.number, order.directory)
        elif (number, self.directory.id) != (order.number, order.directory.id):
            raise CommandError(f"this group is already shard {number} of a sharded cluster")

    def _become_shard(self, keyspace: Keyspace, number: int, directory: Directory) -> None:
        check_may_shard(veto_as_shard(self._host, number, keyspace.cluster_version))
        if number and (self._host.eventual or any(database.size for database in keyspace.databases)):
            raise CommandError(
                "a new shard must have no keys and no eventual databases; start it with empty directories"
            )
        eventual = directory.eventual if number else self._host.eventual
        self.number, self.directory = number, replace(directory, eventual=eventual)
        keyspace.placement, keyspace.was_sharded = Placement(directory.placement or ()), False
        self._install_guard(keyspace)
        for extension in extensions_of(keyspace):
            extension.enlist(number)
        if number:  # no element would ever arrive for the clients that blocked here
            self._host.blocked.redirect(range(SLOTS))

    def _unshard(self, keyspace: Keyspace) -> bool:
        """Only a coordinator finds the reply that a decision holds, so a retry would run again if one remained."""
        transactions = self._host.transactions
        if (
            not self.is_last
            or not self._all_are(OWNED, 0, SLOTS - 1)
            or transactions.prepared
            or transactions.decisions
        ):
            return False
        self.number = keyspace.slot_states = self._host.runner.guard = None
        keyspace.was_sharded = True
        return True

    def _set_directory(self, keyspace: Keyspace, directory: Directory) -> bool:
        if directory.id != self.directory.id and self.number is not None:
            raise CommandError("the directory belongs to another sharded cluster")
        ahead = directory.revision - self.directory.revision
        if self.number is None and directory.placing is not msgspec.UNSET:  # Unshard has overtaken this proposal
            return False
        may_skip = self.number or any(number == 0 for number, _ in directory.abandoned or ())  # a recovery does that
        if ahead < 1 or (ahead > 1 and not may_skip):
            return False
        if self.number == 0 and self.outgoing is not None and directory.spreading != self.directory.spreading:
            return False  # the move would change its meaning
        if self.number is None and len(directory.live_shards) > 1:
            self._become_shard(keyspace, 0, directory)
        else:
            self.spread_to = self.spread_to if directory.spreading == self.directory.spreading else 0
            self.directory = replace(
                directory, eventual=tuple(sorted({*self.directory.eventual, *(directory.spread or ())}))
            )
            if self.number is not None:
                self._install_databases(keyspace)
        return True

    def _reserve(self, keyspace: Keyspace, number: int) -> None:
        if number != self.directory.spreading or self.directory.spreads_keys:
            raise CommandError(f"shard {self.number} knows of no plan for database {number}", code="TRYAGAIN")
        if not self.spread_to:
            self._check_unlocked(0, SLOTS - 1)  # a prepared part must be able to commit
            check_unused(keyspace, number)
            self.spread_to = SLOTS
            self._install_databases(keyspace)

    # ------------------------------------------------------------ the source of a move
    def _freeze(self, context: Context, order: orders.Freeze) -> int:
        if self.outgoing is not None:
            raise CommandError(f"move {self.outgoing.id} is still open")
        if self.number in {None, order.target} or self.directory.shard(order.target) is None:
            raise CommandError(f"shard {order.target} cannot receive slots from shard {self.number}")
        if self.sends_database:
            self._check_next_to_spread(order)
        else:
            self._check_movable(context, order)
        # Unlike a log index, this id keeps rising after a restore or a forced recovery has shortened the log.
        self.last_move = max(self.last_move + 1, context.now_ms)
        self.outgoing = Move(self.last_move, order.first, order.last, order.target)
        if self.slot_move:
            self._set_state(FROZEN, order.first, order.last)
            self._host.blocked.redirect(self.outgoing.slots)
        return self.last_move

    def _check_next_to_spread(self, order: orders.Freeze) -> None:
        skipped = self.map.owners[self.spread_to : order.first]
        if not self.spread_to <= order.first <= order.last or any(skipped):
            raise CommandError(f"the slots {order.first}-{order.last} are not the next to be spread")

    def _check_movable(self, context: Context, order: orders.Freeze) -> None:
        self._check_unlocked(order.first, order.last)
        if not self._all_are(OWNED, order.first, order.last):
            raise CommandError(f"shard {self.number} does not own the slots {order.first}-{order.last}")
        if max(self.map.epochs[order.first : order.last + 1]) >= _EPOCH_MAX:
            raise CommandError(f"the slots {order.first}-{order.last} have reached their last epoch")
        for state, event in ((self._host.idempotency, "upgrade"), (self._host.placing, "placement rules changed")):
            if (wait_ms := state.unmovable_until_ms - context.now_ms) > 0:
                raise CommandError(
                    f"slots cannot move for {-(-wait_ms // 1000)} s, until the idempotency keys that were used before "
                    f"the {event} have left idempotency_window_s",
                    code="TRYAGAIN",
                )

    def _open_move(self, move: int) -> Move:
        if self.outgoing is None or self.outgoing.id != move:
            raise CommandError(f"move {move} is not open")
        return self.outgoing

    def _give(self, context: Context, order: orders.Give) -> None:
        move = self._open_move(order.move)
        if move.phase == "aborted":
            raise CommandError(f"move {move.id} was aborted")
        if move.phase == "given":
            return
        if self.sends_database:
            self.outgoing, self.spread_to = replace(move, phase="given", parts=order.parts), move.last + 1
            return
        self._check_deliveries(move)
        self._host.expired_keys += expire_slots(context.keyspace, move.slots, self._host.runner.report_removed)
        epoch = max(self.map.epochs[move.first : move.last + 1]) + 1
        stamp_ms = max(context.now_ms + order.shift_ms, 0)
        self.outgoing = replace(move, phase="given", epoch=epoch, stamp_ms=stamp_ms, parts=order.parts)
        self.map.assign(SlotRange(move.first, move.last, move.target, epoch))
        self._set_state(FOREIGN, move.first, move.last)
        self._hand_over(Handover(True, move.first, move.last, move.target, epoch))
        self._host.watches.drop_slots(move.first, move.last)
        drop_slots(self._host, move.slots)

    def _check_deliveries(self, move: Move) -> None:
        if nodes := self.unconfirmed(move.first, move.last):
            raise CommandError(
                f"move {move.id} waits for {', '.join(nodes)} to confirm replies to blocked clients", code="TRYAGAIN"
            )

    def _thaw(self, slot: int) -> None:
        move = self.slot_move
        if move is not None and move.phase == "frozen" and slot in move.slots:
            self._abort(orders.Abort(move.id))
            self._changed()

    def _abort(self, order: orders.Abort) -> None:
        move = self._open_move(order.move)
        if move.phase == "given":
            raise CommandError(f"move {move.id} is committed and cannot be aborted")
        self.outgoing = replace(move, phase="aborted")
        if move.phase == "frozen" and self.slot_move:
            self._set_state(OWNED, move.first, move.last)

    def _done(self, order: orders.Done) -> None:
        if self.outgoing is not None and self.outgoing.id == order.move:
            if self.outgoing.phase == "frozen":
                raise CommandError(f"move {order.move} is neither committed nor aborted")
            self.outgoing = None

    # ------------------------------------------------------------ the target of a move
    def _stage(self, context: Context, order: orders.Stage) -> None:
        known = self.incoming.get(order.source)
        if known is not None and (order.move < known.move or (order.move == known.move and not known.parts)):
            raise CommandError(f"move {order.move} of shard {order.source} is closed")
        if known is None or order.move != known.move:
            known = Incoming(order.move, order.first, order.last)
        if order.part < len(known.parts):
            return
        if order.part > len(known.parts):
            raise CommandError(f"part {len(known.parts)} of move {order.move} must be staged first")
        if self.directory.spreads_keys:
            if {*self.map.owners[known.first : known.last + 1]} != {self.number} or known.first < self.spread_to:
                raise CommandError(f"shard {self.number} awaits no keys in the slots {known.first}-{known.last}")
        elif not self._all_are(FOREIGN, known.first, known.last):
            raise CommandError(f"shard {self.number} already owns some of the slots {known.first}-{known.last}")
        else:
            self._check_unlocked(known.first, known.last)  # a command for whole databases locks all slots
        runner = self._host.runner
        if runner.refusal is not None:
            raise CommandError(runner.refusal.message, code=runner.refusal.code)
        if runner.full:
            raise OutOfMemoryError
        check_part(self._host.keyspace, order.data, range(known.first, known.last + 1), context.version)
        known.parts.append(order.data)
        self.incoming[order.source] = known

    def _take(self, context: Context, order: orders.Take) -> None:
        known = self.incoming.get(order.source)
        if known is not None and (order.move < known.move or (order.move == known.move and not known.parts)):
            return
        expected = (order.move, order.first, order.last, order.parts)
        if known is None or (known.move, known.first, known.last, len(known.parts)) != expected:
            raise CommandError(f"the keys of move {order.move} of shard {order.source} {NOT_STAGED}")
        spreads_keys = self.directory.spreads_keys
        if not (spreads_keys or self._all_are(FOREIGN, order.first, order.last)):  # no source can have given them
            raise CommandError(f"shard {self.number} already owns some of the slots {order.first}-{order.last}")
        if self.directory.by_slot:
            self.on_eventual_keys(eventual_operations(known.parts))
        if spreads_keys:
            self.incoming[order.source], self.spread_to = Incoming(order.move), order.last + 1
            return
        # The source may have reported keys as expired up to this time, and they must not return.
        context.keyspace.now_ms = self._host.stamp_ms = max(self._host.stamp_ms, order.stamp_ms)
        records = extension_records(known.parts)
        adopt_branches(context, moved_headers(records))
        for part in known.parts:
            install_part(self._host, part, order.stamp_ms, context.index)
        install_extensions(self._host, records)
        self.incoming[order.source] = Incoming(order.move)
        assert self.number is not None
        self.map.assign(SlotRange(order.first, order.last, self.number, order.epoch))
        self._set_state(OWNED, order.first, order.last)
        self._hand_over(Handover(False, order.first, order.last, order.source, order.epoch))

    def _discard(self, order: orders.Discard) -> None:
        known = self.incoming.get(order.source)
        if known is None or known.move <= order.move:
            self.incoming[order.source] = Incoming(order.move)  # also refuses a Stage that is still on its way

    # ------------------------------------------------------------ slot states
    def _check_unlocked(self, first: int, last: int) -> None:
        if self._host.transactions.uses(range(first, last + 1)):
            raise CommandError(f"a transaction across shards is using the slots {first}-{last}", code="TRYAGAIN")

    def _all_are(self, state: int, first: int, last: int) -> bool:
        return first <= last and self._states.count(state, first, last + 1) == last + 1 - first

    def _set_state(self, state: int, first: int, last: int) -> None:
        _fill(self._states, state, first, last)

    def _install_guard(self, keyspace: Keyspace) -> None:
        keyspace.slot_states = self._states = bytearray([FOREIGN]) * SLOTS
        for item in self.map.ranges():
            if item.shard == self.number:
                self._set_state(OWNED, item.first, item.last)
        if (move := self.slot_move) is not None and move.phase == "frozen":
            self._set_state(FROZEN, move.first, move.last)
        self._host.runner.guard = SlotGuard(self._states, self._remote, self._thaw, self._host.transactions)
        self._install_databases(keyspace)

    def _install_databases(self, keyspace: Keyspace) -> None:
        """Give the databases that are eventual or reserved their placeholders, and end any other reservation."""
        directory, host = self.directory, self._host
        kinds: dict[int, type[Database]] = dict.fromkeys(
            directory.eventual, RemoteDatabase if self.number else EventualPlaceholder
        )
        if self.spread_to and directory.spreading is not msgspec.UNSET:
            kinds.setdefault(directory.spreading, ReservedDatabase)
        keyspace.grow(max(kinds, default=0) + 1)
        for number, database in enumerate(keyspace.databases):
            if number in kinds and type(database) is not kinds[number]:
                keyspace.databases[number] = kinds[number](keyspace)
            elif number not in kinds and type(database) is ReservedDatabase:
                keyspace.databases[number] = Database(keyspace)
                keyspace.track_use()
                keyspace.on_grown()
        self._remote.clear()
        self._remote.update(directory.eventual if self.number else ())
        if not set(directory.by_slot) <= set(host.eventual):
            host.eventual = tuple(sorted({*host.eventual, *directory.by_slot}))
            host.on_modes()

    def _changed(self) -> None:
        keyspace, move = self._host.keyspace, self.slot_move
        keyspace.frozen_slots = move.slots if move is not None and move.phase == "frozen" else range(0)
        keyspace.rebalancing = self.rebalancing
        for listener in self.listeners:
            listener()

    def _hand_over(self, handover: Handover) -> None:
        for listener in self.handover_listeners:
            listener(handover)

    # ------------------------------------------------------------ snapshots
    @property
    def checksum(self) -> int:
        return 0 if self.directory_number is None else xxh3_64_intdigest(self.packed())

    def packed(self) -> bytes:
        if self.directory_number is None:
            return b""
        fields = self.number, self.directory, self.map.ranges(), self.last_move, self.outgoing, self.incoming
        return encode_msgpack(_PackedSpreading(*fields, self.spread_to) if self.spread_to else _Packed(*fields))

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        if not packed and self.directory_number is None:
            return
        try:
            state = msgspec.msgpack.decode(packed, type=_PackedSpreading) if packed else _UNSHARDED
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the shard state of the snapshot is damaged: {error}") from error
        self.number = state.number
        self.directory, self.map, self.last_move = state.directory, SlotMap(state.ranges), state.last_move
        self.outgoing, self.incoming, self.spread_to = state.outgoing, dict(state.incoming), state.spread_to
        keyspace.was_sharded = self.number != self.directory_number
        if self.number is not None:
            self._install_guard(keyspace)
        else:
            self._states = bytearray([OWNED]) * SLOTS
            keyspace.slot_states = self._host.runner.guard = None
        self._changed()
