"""Moves this shard's slots to where the plan wants them, one batch at a time. Runs on the leader.

The steps of a move are in :mod:`raftkv.machine.shards.orders`. The mover keeps nothing that matters for safety: after
any failure or change of leader, the open move in the replicated state says what to do. A frozen move is aborted, a
given one is sent to the target until it confirms, and an aborted one is discarded there unless the target has retired.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Transfer
from raftkv.machine.shards.locks import Claim
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.machine.shards.state import NOT_STAGED, Move, ShardState
from raftkv.machine.shards.transfer import UnreadPart, unread_parts
from raftkv.server.shards.clocks import find_shift, read_clocks, skew_ms
from raftkv.server.shards.eventual_moves import EventualMoves
from raftkv.server.shards.messages import INSPECT, ORDER, PREPARE, TargetOrder
from raftkv.server.shards.preflight import ask_memory
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import TIMEOUT_S, Rpc
from raftkv.server.shards.sizes import SLOT_BYTES_MAX, VALUE_COPIES, exact_sizes, slot_size, too_large, used_databases
from raftkv.server.shards.tasks import Done, Operation
from raftkv.server.shards.transactions.lock_queue import LockQueue
from raftkv.server.shards.view import ClusterView
from raftkv.store.extensions import extension_slot_bytes

BATCH_BYTES: Final = 512 * 1024
BATCH_KEYS: Final = 4096
"""A batch ends at either limit. The bytes are memory use, which is about twice the packed size of small keys."""
UNCHECKED_RAM_BYTES: Final = 8 * BATCH_BYTES
"""An ordinary batch takes less RAM than this, which every node can spare."""
STAGE_BYTES_PER_S: Final = 2 * 1024 * 1024
"""The slowest transfer that the timeout of a part allows for."""
GIVE_WITHIN_S: Final = 1.0
"""How long a move waits for replies to blocked clients to be confirmed, before it is aborted."""
TRANSACTIONS_S: Final = 0.5
"""How long a move holds back new transactions across shards, while it waits for those that use its slots."""
CONFIRMED_POLL_S: Final = 0.005
RETRY_MIN_S: Final = 0.05
RETRY_MAX_S: Final = 2.0
LARGE_RETRY_S: Final = 60.0
IDLE_S: Final = 1.0


class Batch(NamedTuple):
    """Adjacent slots that move together, and their estimated size."""

    first: int
    last: int
    target: int
    keys: int
    size: int


class _Setback(NamedTuple):
    message: str
    retry_at: float
    delay_s: float


@dataclass(slots=True)
class MoveCounters:
    """What this process has done as the leader of a source."""

    committed: int = 0
    aborted: int = 0
    slots: int = 0
    keys: int = 0
    bytes: int = 0
    frozen_s: float = 0.0


def outstanding(state: ShardState) -> Iterator[Transfer]:
    """Yield the parts of the plan that this shard must still give away."""
    if not state.directory.plan:
        return
    owned = [item for item in state.map.ranges() if item.shard == state.number]
    for transfer in state.directory.plan:
        for item in owned if transfer.target != state.number else ():
            if (first := max(item.first, transfer.first)) <= (last := min(item.last, transfer.last)):
                yield Transfer(first, last, transfer.target)


def _unconfirmed(node_id: str) -> CommandError:
    return CommandError(f"{node_id} has not confirmed its deliveries to blocked clients; restart or remove it")


class Mover:
    """Drives the moves of which this shard is the source, and takes part in those of which it is the target."""

    def __init__(
        self, replica: Replica, view: ClusterView, rpc: Rpc, queue: LockQueue, eventual: EventualMoves
    ) -> None:
        self._eventual = eventual
        self._queue = queue
        self._replica = replica
        self._view = view
        self._rpc = rpc
        self.before_move: list[Callable[[int, Done], object]] = []
        """Called with the target before each batch. An error postpones the batch."""
        self.may_start_move: Callable[[], bool] = lambda: True
        """Asked immediately before slots are frozen."""
        self.moving = False
        """Whether this node has begun a move that is neither committed nor given up. It may not be in the log yet."""
        self.counters = MoveCounters()
        self.last_error = ""
        """The last error during the current plan, even if it has passed."""
        self._failed_targets: dict[int, _Setback] = {}
        self._large_slots: dict[int, _Setback] = {}
        rpc.register_steps(PREPARE, self._serve_prepare)
        rpc.register_steps(ORDER, self._serve_order)

    @property
    def errors(self) -> list[str]:
        """What is holding up this shard's moves."""
        return [setback.message for setback in (*self._failed_targets.values(), *self._large_slots.values())]

    # ------------------------------------------------------------ the source
    async def run(self) -> None:
        """Work through the plan, for as long as this node leads."""
        replica, revision = self._replica, None
        while True:
            state = replica.state
            if revision != state.directory.revision:
                revision, self._failed_targets, self._large_slots = state.directory.revision, {}, {}
                self.last_error = self.last_error if state.rebalancing else ""
            if not state.is_valid:  # a Give that failed must not be followed by Take
                await self._view.changed.wait(IDLE_S)
            elif (move := state.outgoing) is not None:
                if not await self._close(move):
                    await replica.sleep(self._failed_targets[move.target].delay_s)
            elif (batch := self._next_batch()) is not None:
                await self._move(batch)
            else:
                await self._view.changed.wait(RETRY_MIN_S if state.directory.running else IDLE_S)

    def _next_batch(self) -> Batch | None:
        state, now = self._replica.state, self._replica.clock.monotonic()
        spreads_keys = state.sends_database
        if self._rpc.identity.loss or not ((state.directory.running or spreads_keys) and self.may_start_move()):
            return None
        for transfer in self._next_to_spread() if spreads_keys else outstanding(state):
            setback = self._failed_targets.get(transfer.target)
            if (setback is None or setback.retry_at <= now) and (batch := self._batch_of(transfer, now)) is not None:
                return None if spreads_keys and batch.first > transfer.first else batch
        return None

    def _next_to_spread(self) -> list[Transfer]:
        """Return the first range whose owner lacks its keys of the database that is being spread."""
        start = self._replica.state.spread_to
        ranges = [item for item in self._view.ranges() if item.shard and item.last >= start]
        return [Transfer(max(item.first, start), item.last, item.shard) for item in ranges[:1]]

    @property
    def _is_forced(self) -> bool:
        """A database cannot stay half spread, so its large slots move too."""
        return self._replica.state.directory.force or self._replica.state.sends_database

    def _batch_of(self, transfer: Transfer, now: float) -> Batch | None:
        """Return the first slots of ``transfer`` that may move now."""
        databases = self._eventual.databases()
        if not self._replica.state.sends_database:
            databases += used_databases(self._replica.machine.keyspace)
        first, keys, size = transfer.first, 0, 0
        for slot in range(transfer.first, transfer.last + 1):
            more = self._movable_size(slot, *slot_size(databases, slot, BATCH_KEYS), now)
            if more is None and slot == first:
                first += 1
            elif more is None or (slot > first and (keys + more[0] > BATCH_KEYS or size + more[1] > BATCH_BYTES)):
                return Batch(first, slot - 1, transfer.target, keys, size)
            else:
                keys, size = keys + more[0], size + more[1]
        return Batch(first, transfer.last, transfer.target, keys, size) if first <= transfer.last else None

    def _movable_size(self, slot: int, keys: int, size: int, now: float) -> tuple[int, int] | None:
        if (setback := self._large_slots.get(slot)) is not None and setback.retry_at > now:
            return None
        if (keyspace := self._replica.machine.keyspace).extensions:
            size += extension_slot_bytes(keyspace, slot)
        if size > SLOT_BYTES_MAX and not self._is_forced:
            self._set_back(self._large_slots, slot, too_large(slot, size))
            return None
        return keys, size

    async def _move(self, batch: Batch) -> None:
        """Take a batch as far as the commit point. :meth:`_close` does the rest, whether or not this succeeds."""
        replica = self._replica
        try:
            shift_ms = await self._prepare(batch)
            if not await self._fits_ram(batch):
                return
            began = replica.clock.monotonic()
            if (move := await self._freeze(batch)) is None:
                return
            if (staged := await self._stage(move, batch, shift_ms)) is not None and self._is_planned(batch):
                parts, size = staged
                await self._give(orders.Give(move, parts, shift_ms))
                self._count(batch, size, replica.clock.monotonic() - began)
        except RaftKVError as error:
            self._fail(batch.target, error)
        finally:
            self.moving = False

    async def _freeze(self, batch: Batch) -> int | None:
        """Freeze the slots once transactions have left them. Return the move's id, or None if it is no longer wanted."""
        replica, slots = self._replica, range(batch.first, batch.last + 1)
        deadline = replica.clock.monotonic() + TRANSACTIONS_S
        release = await self._queue.turn(Claim(frozenset(slots)), TRANSACTIONS_S)
        try:
            while replica.machine.transactions.uses(slots) and replica.clock.monotonic() < deadline:
                await replica.sleep(CONFIRMED_POLL_S)
            if not (self._is_planned(batch) and self.may_start_move()):
                return None
            self.moving = True
            move: int = await replica.commit(orders.Freeze(batch.first, batch.last, batch.target))
            return move
        finally:
            release()

    def _is_planned(self, batch: Batch) -> bool:
        directory = self._replica.state.directory
        is_listed = any(
            item.first <= batch.first and batch.last <= item.last and item.target == batch.target
            for item in directory.plan
        )
        return (directory.running and is_listed) or self._replica.state.sends_database

    async def _prepare(self, batch: Batch) -> int:
        """Find what would abort the move, while its slots still accept writes. Return the shift of its deadlines."""
        replica = self._replica
        down = {member.node_id for member in replica.status().members if not member.reachable}
        if nodes := [node for node in replica.state.unconfirmed(batch.first, batch.last) if node in down]:
            raise _unconfirmed(nodes[0])
        before_ms = replica.clock.wall_ms()
        theirs_ms = await self._rpc.request(batch.target, PREPARE, batch.size)
        shift_ms = 0
        if skew_ms(before_ms, theirs_ms, replica.clock.wall_ms()):
            before, theirs = read_clocks(replica), await self._rpc.request(batch.target, INSPECT, None)
            shift_ms = find_shift(replica, f"shard {batch.target}", before, theirs)
        for hook in self.before_move:
            await Operation(partial(hook, batch.target))
        await self._eventual.prepare(batch.first, batch.last, batch.target)
        return shift_ms

    async def _exact_sizes(self, batch: Batch) -> tuple[dict[int, int], int]:
        """Like :func:`exact_sizes`. The eventual keys of a slot count as one value."""
        slots, databases = range(batch.first, batch.last + 1), self._eventual.databases()
        sizes, largest = await exact_sizes(self._replica, slots)
        for slot in slots if databases else ():
            _, size = slot_size(databases, slot, BATCH_KEYS)
            sizes[slot], largest = sizes[slot] + size, max(largest, size)
        return sizes, largest

    async def _fits_ram(self, batch: Batch) -> bool:
        """Return whether both shards have the RAM to move a batch. If not, its largest slot is left for later."""
        replica, state = self._replica, self._replica.state
        sizes, largest = await self._exact_sizes(batch)
        here, slot = VALUE_COPIES * largest, max(sizes, key=sizes.__getitem__)
        there = here + 2 * sum(sizes.values())  # the target holds all keys twice, staged and installed
        if there <= UNCHECKED_RAM_BYTES:
            return True
        incoming = [range(item.first, item.last + 1) for item in state.directory.plan if item.target == batch.target]
        sources = {state.number, *map(self._view.owner, chain(*incoming))} - {batch.target}
        theirs = (await ask_memory(self._rpc, {}, batch.target)).room / len(sources)  # all may send at once
        for shard, needed, room in (state.number, here, replica.memory().room), (batch.target, there, theirs):
            if needed > room:
                message = (
                    f"slot {slot} needs about {needed >> 20} MiB of RAM on shard {shard} while it moves, but can have only "
                    f"{int(room) >> 20}. Shrink the slot or its largest value, move it alone, or give the nodes more RAM"
                )
                self._set_back(self._large_slots, slot, message, LARGE_RETRY_S)
                return False
        return True

    async def _stage(self, move: int, batch: Batch, shift_ms: int) -> tuple[int, int] | None:
        """Send the frozen keys, and return the number of parts and bytes, or None if a slot turns out too large.

        Other work runs while each part travels.
        """
        machine, state = self._replica.machine, self._replica.state
        eventual = await self._eventual.export(move, batch.first, batch.last)
        # A deposed leader's order is forwarded, so its result can arrive before the earlier writes are applied here.
        if state.outgoing is None or (state.outgoing.id, state.outgoing.phase) != (move, "frozen"):
            raise CommandError("the move was interrupted before its keys were sent")
        parts = size = 0
        logged = unread_parts(machine, batch.first, batch.last, shift_ms) if state.slot_move else [UnreadPart()]
        for part in chain(logged, map(UnreadPart, eventual)):
            data = part.encode(await self._replica.read_disk(part.read) if part.stubs else [])
            size += len(data)
            if size > SLOT_BYTES_MAX + BATCH_BYTES and not self._is_forced:
                await self._note_large_slot(batch, size)
                return None
            order = orders.Stage(state.number or 0, move, batch.first, batch.last, parts, data)
            await self._order(batch.target, order, TIMEOUT_S + len(data) / STAGE_BYTES_PER_S)
            parts += 1
        return parts, size

    async def _note_large_slot(self, batch: Batch, packed: int) -> None:
        """Find the slot that the samples underestimated. Trying it pauses its writes, so it is rarely tried again."""
        sizes, _ = await self._exact_sizes(batch)
        slot = max(sizes, key=sizes.__getitem__)
        self._set_back(self._large_slots, slot, too_large(slot, max(sizes[slot], packed)), LARGE_RETRY_S)

    async def _give(self, order: orders.Give) -> None:
        replica = self._replica
        deadline = replica.clock.monotonic() + GIVE_WITHIN_S
        while nodes := replica.state.unconfirmed():
            if replica.clock.monotonic() >= deadline:
                raise _unconfirmed(nodes[0])
            await self._view.changed.wait(RETRY_MIN_S)
        await replica.commit(order)

    def _count(self, batch: Batch, size: int, frozen_s: float) -> None:
        counters = self.counters
        counters.committed += 1
        counters.slots += batch.last + 1 - batch.first
        counters.keys += batch.keys
        counters.bytes += size
        counters.frozen_s += frozen_s
        for slot in [slot for slot in self._large_slots if batch.first <= slot <= batch.last]:
            del self._large_slots[slot]

    async def _close(self, move: Move) -> bool:
        """Take the open move one step towards its end, and return whether that succeeded."""
        replica, source = self._replica, self._replica.state.number or 0
        try:
            if move.phase == "frozen":
                await replica.commit(orders.Abort(move.id))
                self.counters.aborted += 1
                replica.log.info("move aborted", first=move.first, last=move.last, target=move.target)
            elif move.phase == "aborted":
                if any(shard.number == move.target for shard in replica.state.directory.live_shards):
                    await self._order(move.target, orders.Discard(source, move.id))
                await replica.commit(orders.Done(move.id))
            else:
                take = orders.Take(source, move.id, move.first, move.last, move.epoch, move.stamp_ms, move.parts)
                await self._order(move.target, take)
                await replica.commit(orders.Done(move.id))
                self._view.learn_ranges([SlotRange(move.first, move.last, move.target, move.epoch)])
                self._failed_targets.pop(move.target, None)
        except RaftKVError as error:
            self._fail(move.target, error)
            return False
        return True

    async def _order(self, target: int, order: TargetOrder, timeout_s: float = TIMEOUT_S) -> None:
        await self._rpc.request(target, ORDER, order, timeout_s)

    def _fail(self, target: int, error: RaftKVError) -> None:
        message = f"shard {self._replica.state.number} cannot move slots to shard {target}: {error.message}"
        self._set_back(self._failed_targets, target, message)

    def _set_back(self, setbacks: dict[int, _Setback], key: int, message: str, least_s: float = RETRY_MIN_S) -> None:
        earlier = setbacks.get(key)
        delay_s = max(least_s, 0 if earlier is None else min(2 * earlier.delay_s, RETRY_MAX_S))
        setbacks[key] = _Setback(message, self._replica.clock.monotonic() + delay_s, delay_s)
        self.last_error = message
        if earlier is None:
            self._replica.log.warning("move postponed", reason=message)
            self._view.changed.notify()

    # ------------------------------------------------------------ the target
    async def _serve_prepare(self, size: int) -> int:
        replica = self._replica
        now_ms = await replica.barrier()
        runner, free = replica.machine.runner, replica.free_bytes()
        if runner.refusal is not None:
            raise CommandError(runner.refusal.message, code=runner.refusal.code)
        if runner.full or (free is not None and size > max(free, 0)):
            raise CommandError(
                f"shard {replica.state.number} is full: {size} more bytes do not fit under its maxmemory. Raise that "
                "limit, delete keys, or cancel the plan",
                code="OOM",
            )
        return now_ms

    async def _serve_order(self, order: TargetOrder) -> None:
        try:
            await self._replica.commit(order)
        except RaftKVError as error:
            if isinstance(order, orders.Take) and error.message.endswith(NOT_STAGED):
                # This shard had confirmed every part, so it has lost them. The hint makes its members notice.
                own = self._replica.state.number or 0
                self._view.learn_ranges([SlotRange(order.first, order.last, own, order.epoch)])
            raise
