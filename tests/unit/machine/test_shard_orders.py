"""Orders that are lost, repeated, late, senseless or damaged never halt a shard or give a slot two owners."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.fuzz import fixtures
from raftkv.errors import CommandError, InvariantError
from raftkv.fast import ListValue
from raftkv.machine.components import control_group
from raftkv.machine.full_digest import full_digest
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.machine.shards.transfer import pack_slots
from raftkv.store.slots import SLOTS
from raftkv.store.stream import Stream
from raftkv.store.value_types.lists import LIST
from raftkv.store.value_types.streams import STREAM
from tests.repetition import soak_after
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine, group_of
from tests.unit.persistence.test_decoders_fuzz import FUZZ, mutated, mutations

EVERY_SLOT = (0, SLOTS - 1)


def assert_survives_a_restart(shard):
    before = full_digest(shard.machine), shard.shards.packed(), shard.machine.keyspace.slot_states
    shard.restart()
    assert (full_digest(shard.machine), shard.shards.packed(), shard.machine.keyspace.slot_states) == before
    assert before[0][1] == []


# ---------------------------------------------------------------- a correct mover on a bad network
class Movers:
    """Three shards whose movers act only on replies. Any order that was ever sent may arrive again at any time."""

    def __init__(self, seed):
        self.rng, self.shards = Random(seed), [ShardMachine(number) for number in range(3)]
        self.sent, self.confirmed = [], set()

    def deliver(self, number, order):
        if isinstance(self.shards[number].order(order), int) and self.rng.random() < 0.8:
            self.confirmed.add(order)

    def next_order(self, number):
        shard = self.shards[number]
        move = shard.shards.outgoing
        if move is None:
            return number, orders.Freeze(SLOT, SLOT, (number + self.rng.randint(1, 2)) % 3)
        if move.phase != "frozen":
            order = shard.take_order() if move.phase == "given" else orders.Discard(number, move.id)
            return (number, orders.Done(move.id)) if order in self.confirmed else (move.target, order)
        if self.rng.random() < 0.2:
            return number, orders.Abort(move.id)
        stage = orders.Stage(number, move.id, SLOT, SLOT, 0, *pack_slots(shard.machine, SLOT, SLOT))
        return (number, orders.Give(move.id, 1)) if stage in self.confirmed else (move.target, stage)

    def step(self):
        self.sent.append(self.next_order(self.rng.randrange(3)))
        if self.rng.random() < 0.8:
            self.deliver(*self.sent[-1])
        if self.rng.random() < 0.5:
            self.deliver(*self.rng.choice(self.sent[-self.rng.choice((8, 1000)) :]))


@pytest.mark.parametrize("seed", soak_after(2, range(30)))
def test_no_increment_is_lost_however_orders_arrive(seed):
    movers, count, writers = Movers(seed), 0, set()
    for _ in range(500):
        movers.step()
        assert sum(shard.shards.map.owner(SLOT) == number for number, shard in enumerate(movers.shards)) <= 1
        for number, shard in enumerate(movers.shards):
            if (replies := shard.run("INCR a")) != ["WRONGSHARD"]:
                count += 1
                writers.add(number)
                assert replies == [count]
    assert len(writers) > 1


# ---------------------------------------------------------------- senseless orders
slots = st.sampled_from([0, SLOT, SLOT + 1, SLOTS - 1])
numbers = st.integers(0, 3)
naturals = st.sampled_from([0, 1, 1000, 1001, (1 << 62) - 1])
ranges = st.builds(SlotRange, slots, slots, numbers, naturals)
directories = st.builds(Directory, naturals, st.just(DIRECTORY.shards), eventual=st.sampled_from([(), (0,)]))
any_order = st.one_of(
    st.builds(orders.Enlist, numbers, directories),
    st.builds(orders.SetDirectory, directories),
    st.builds(orders.Learn, st.tuples(ranges, ranges)),
    st.builds(orders.Freeze, slots, slots, numbers),
    st.builds(orders.Stage, numbers, naturals, slots, slots, st.integers(0, 1), st.sampled_from([b"", b"\x90"])),
    st.builds(orders.Take, numbers, naturals, slots, slots, naturals, naturals, st.integers(0, 1)),
    st.builds(orders.Give, naturals, naturals),
    st.builds(orders.Discard, numbers, naturals),
    *(st.builds(kind, naturals) for kind in (orders.Abort, orders.Done)),
)


@FUZZ
@given(number=st.sampled_from([None, 0, 1]), sequence=st.lists(any_order, max_size=12))
def test_any_sequence_of_orders_leaves_a_state_that_can_be_saved(number, sequence):
    shard = ShardMachine(number)
    for order in sequence:
        before = shard.shards.packed()
        if isinstance(shard.order(order), CommandError):
            assert shard.shards.packed() == before
    assert_survives_a_restart(shard)


def test_the_highest_epoch_and_time_leave_a_state_that_can_be_saved():
    shard, highest = ShardMachine(1), (1 << 62) - 1
    for slot, epoch in ((1, highest), (2, 1)):
        shard.order(orders.Stage(0, slot, slot, slot, 0, b"\x90"))
        assert isinstance(shard.order(orders.Take(0, slot, slot, slot, epoch, (1 << 48) - 1, 1)), int)
        for _ in range(2):
            if isinstance(move := shard.freeze(0, slot), int):
                shard.order(orders.Abort(move)), shard.order(orders.Done(move))
        if isinstance(move := shard.freeze(0, slot), int):
            shard.order(orders.Give(move, 1))
        assert_survives_a_restart(shard)


@FUZZ
@given(one=st.lists(ranges, max_size=3), other=st.lists(ranges, max_size=3))
def test_merging_keeps_the_highest_epoch_of_every_slot(one, other):
    merged, theirs = SlotMap(one), SlotMap(other)
    expected = [*map(max, merged.epochs, theirs.epochs)]
    merged.merge(theirs.ranges())
    assert ([*merged.epochs], merged.merge(theirs.ranges())) == (expected, False)
    assert SlotMap(merged.ranges()).owners == merged.owners


def test_the_cached_ranges_follow_every_assignment():
    rng, found = Random(1), SlotMap()
    for _ in range(150):
        first, last = (rng.choice((0, 1, 2, 3, 4, 5, SLOTS - 2, SLOTS - 1)) for _ in range(2))
        before = found.ranges()
        copy = [*before]
        found.assign(SlotRange(first, last, rng.randrange(2), rng.randrange(2)))
        scanned = SlotMap()
        scanned.owners, scanned.epochs = found.owners, found.epochs
        assert (found.ranges(), before) == (scanned.ranges(), copy)


# ---------------------------------------------------------------- damaged bytes
@pytest.fixture(scope="module")
def part():
    """A part with a value of every type, a deadline and an idempotency record."""
    source = ShardMachine()
    source.run(*(" ".join(map(repr, map(bytes.decode, argv))) for some in fixtures.SMALL[1:] for argv in some))
    source.apply(idempotent_group(b"u", b"n", b"f", [[b"INCR", b"a"]], database=0, proto=2, window_ms=9, capacity=999))
    source.run("PEXPIRE a 5000")
    source.order(orders.Enlist(0, DIRECTORY))
    assert source.read("DBSIZE") == 14
    return next(pack_slots(source.machine, *EVERY_SLOT))


@FUZZ
@given(mutation=mutations)
def test_a_damaged_part_is_refused_or_can_be_taken(part, mutation):
    target = ShardMachine(1)
    if isinstance(target.order(orders.Stage(0, 1, *EVERY_SLOT, 0, mutated(part, mutation))), int):
        assert isinstance(target.order(orders.Take(0, 1, *EVERY_SLOT, 1, 1000, 1)), int)
        assert_survives_a_restart(target)


def stream_with_huge_counts():
    stream = Stream()
    stream._counts[:] = b"\xff" * len(stream._counts)
    return STREAM.pack(stream)


@pytest.mark.parametrize(
    ("number", "packed"),
    [(LIST.number, LIST.pack(ListValue())), (STREAM.number, stream_with_huge_counts()), (99, b"")],
    ids=["empty", "huge length", "unknown type"],
)
def test_a_part_with_an_impossible_value_is_refused(number, packed):
    data = msgspec.msgpack.encode([[[0, [b"a"], [number], [packed]]]])
    assert isinstance(ShardMachine(1).order(orders.Stage(0, 1, SLOT, SLOT, 0, data)), CommandError)


@FUZZ
@given(order=any_order, mutation=mutations)
def test_a_damaged_order_gets_an_error_or_is_applied(order, mutation):
    shard = ShardMachine(0)
    data = mutated(msgspec.msgpack.encode(order), mutation)
    assert isinstance(shard.apply(control_group(orders.SHARDS, data)), int | CommandError)
    assert_survives_a_restart(shard)


@FUZZ
@given(mutation=mutations)
def test_damaged_shard_state_in_a_snapshot_is_refused_or_usable(mutation):
    shard = ShardMachine(0)
    shard.freeze()
    try:
        shard.shards.restore(mutated(shard.shards.packed(), mutation), shard.machine.keyspace)
    except InvariantError:
        return
    shard.apply(group_of("GET a"))
    assert len(shard.machine.keyspace.slot_states or bytes(SLOTS)) == SLOTS
