"""Choosing and spilling cold values, with both forms of the ledger."""

from random import Random

import pytest

from chaos.tier import MemoryEngine
from raftkv import fast
from raftkv.fast import ColdValue, HashValue, IndexedSet, ListValue, ZSet, plain_accounting
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.cold_keys import ENTRY_BYTES_MAX, ColdKeys
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.protocol.encoder import encode_commands
from raftkv.store.cold import ColdStore
from raftkv.store.cold_memory import resident_bytes
from raftkv.store.keyspace import Keyspace
from raftkv.store.spilling import Spiller
from raftkv.store.value_types.registry import value_type_of
from tests.unit.cold_values import LINES, cold_count
from tests.unit.machine.shard_machines import ShardMachine


@pytest.fixture
def spiller():
    return Spiller(ColdStore(MemoryEngine()))


def filled(count, size=1000):
    keyspace = Keyspace()
    for number in range(count):
        keyspace[0].set(b"k%d" % number, b"%0*d" % (size, number))
    return keyspace


def cold_keys(database):
    return {key for key in database.keys() if type(database.stored(key)) is ColdValue}  # noqa: SIM118 -- not a dict


def test_the_least_recently_used_values_are_spilled(spiller):
    keyspace = filled(2000)
    assert spiller.trim(keyspace, 1 << 30) == 0
    spiller.trim(keyspace, 1 << 30, now_ms=1000)
    hot = {b"k%d" % number for number in range(200)}
    for key in hot:
        keyspace[0].get(key)
    assert spiller.trim(keyspace, 1_200_000) > 1_000_000
    cold = cold_keys(keyspace[0])
    fewest = 1000 if fast.FORM == "c" else 1300  # stubs and accounting take more memory in Python
    assert fewest < len(cold) < fewest + 300
    assert not cold & hot


def test_a_scan_does_not_displace_the_values_in_frequent_use(spiller):
    keyspace = filled(2000)
    spiller.trim(keyspace, 1 << 30, now_ms=1000)
    frequent = {b"k%d" % number for number in range(200)}
    for key in [*frequent] * 3:
        keyspace[0].get(key)
    spiller.trim(keyspace, 1 << 30, now_ms=2000)
    for number in range(200, 2000):
        keyspace[0].get(b"k%d" % number)
    assert spiller.trim(keyspace, 1_200_000, now_ms=3000) > 1_000_000
    assert not cold_keys(keyspace[0]) & frequent


def test_one_batch_finds_the_few_large_values_among_tiny_ones(spiller):
    keyspace = filled(50_000, size=255)
    large = {b"large%d" % number for number in range(5)}
    for key in large:
        keyspace[3].set(key, bytes(256))
        keyspace[0].set(key, bytes(256))
    spiller.trim(keyspace, 1 << 30)
    assert keyspace[0].ledger.spillable_keys == 5
    spiller.trim(keyspace, 0)
    assert cold_keys(keyspace[0]) == cold_keys(keyspace[3]) == large
    assert (keyspace[0].ledger.spillable_keys, keyspace[0].ledger.spillable_bytes) == (0, 0)


def test_a_large_collection_gets_pages_and_moves_whole_only_once_it_shrinks(spiller):
    keyspace = Keyspace()
    fields = HashValue((b"%d" % number, b"v") for number in range(value_type_of(HashValue()).spill_length_max + 1))
    keyspace[0].set(b"hash", fields.copy())
    assert spiller.trim(keyspace, 0) > 0
    assert not cold_keys(keyspace[0])
    keyspace[0].get(b"hash").pop(fields.popitem()[0])
    keyspace[0].touch(b"hash")
    spiller.trim(keyspace, 0)
    assert not cold_keys(keyspace[0])  # it is in use
    spiller.trim(keyspace, 0, now_ms=1000)
    assert cold_keys(keyspace[0]) == {b"hash"}
    assert keyspace[0].get(b"hash") == fields


def test_a_collection_spills_however_small_it_is(spiller):
    keyspace = Keyspace()
    keyspace[0].set(b"hash", HashValue({b"f": b"v"}))
    keyspace[0].set(b"string", b"v" * 200)
    spiller.trim(keyspace, 0)
    assert cold_keys(keyspace[0]) == {b"hash"}


@pytest.mark.parametrize("length", [10, 2000])
@pytest.mark.parametrize("kind", [HashValue, ListValue, IndexedSet, ZSet])
def test_the_size_of_a_cold_collection_is_estimated_within_a_factor_of_two(spiller, kind, length):
    names = [b"element:%d" % number for number in range(length)]
    value = kind({HashValue: dict.fromkeys(names, b"a value"), ZSet: dict.fromkeys(names, 1.5)}.get(kind, names))
    keyspace = Keyspace()
    keyspace[0].set(b"k", value)
    spiller.trim(keyspace, 0)
    assert 0.5 < resident_bytes(keyspace[0].stored(b"k")) / value.memory(0) < 2


def test_a_value_that_cannot_move_is_not_chosen_again(spiller):
    keyspace = Keyspace()
    spiller.trim(keyspace, 0)
    keyspace[0].set(b"k" * 5000, bytes(1000))
    assert spiller.trim(keyspace, 0) == 0
    assert keyspace[0].ledger.spillable_keys == 0


def test_an_unchanged_string_returns_to_its_record(spiller):
    keyspace = filled(100)
    spiller.trim(keyspace, 0)
    for _ in range(3):
        assert [int(keyspace[0].get(b"k%d" % number)) for number in range(100)] == list(range(100))
        spiller.trim(keyspace, 0)
    assert (spiller.store.writes, spiller.store.count, len(cold_keys(keyspace[0]))) == (100, 100, 100)


@pytest.mark.parametrize("through_the_spiller", [True, False])
@pytest.mark.parametrize(
    "command",
    [
        [b"SET", b"k0", b"x" * 1000],
        [b"APPEND", b"k0", b"x"],
        [b"SETRANGE", b"k0", b"3", b"x"],
        [b"SETBIT", b"k0", b"0", b"1"],
        [b"BITFIELD", b"k0", b"SET", b"u8", b"0", b"255"],
        [b"RENAME", b"k1", b"k0"],
        [b"COPY", b"k1", b"k0", b"REPLACE"],
    ],
    ids=lambda command: command[0].decode(),
)
def test_a_changed_string_does_not_return_to_its_record(spiller, command, through_the_spiller):
    machine = StateMachine()
    machine.keyspace = keyspace = filled(2)
    spiller.trim(keyspace, 0)
    old = keyspace[0].get(b"k0").hex()
    machine.read(0, [command], 0, Random(0))
    new = keyspace[0].get(b"k0").hex()
    if through_the_spiller:
        spiller.trim(keyspace, 0)
    else:
        keyspace[0].spill(spiller.store, [b"k0"])
    assert b"k0" in cold_keys(keyspace[0])
    assert keyspace[0].get(b"k0").hex() == new != old


def test_unchanged_values_of_every_type_return_to_their_records(spiller):
    source = ShardMachine()
    source.run(*LINES)
    keyspace = source.machine.keyspace
    spiller.trim(keyspace, 0)
    cold = cold_keys(keyspace[0])
    for key in cold:
        keyspace[0].get(key)
    spiller.trim(keyspace, 1 << 30)
    assert (cold_count(keyspace), keyspace[0].ledger.spillable_keys) == (0, len(cold))
    spiller.trim(keyspace, 0)
    assert spiller.store.writes == cold_count(keyspace) == len(cold) == len(LINES) - 1


@pytest.mark.parametrize("is_touched", [True, False])
def test_a_changed_collection_does_not_return_to_its_record(spiller, is_touched):
    keyspace = Keyspace()
    keyspace[0].set(b"hash", HashValue({b"a": bytes(1000), b"b": b"1"}))
    spiller.trim(keyspace, 0)
    fields = keyspace[0].get(b"hash")
    if is_touched:
        fields.update({b"a": fields.pop(b"a")})  # the digest ignores the order
        keyspace[0].touch(b"hash")
    else:
        fields.update({b"b": b"2"})
    spiller.trim(keyspace, 0)
    assert cold_keys(keyspace[0]) == {b"hash"}
    assert [*keyspace[0].get(b"hash").items()] == [*fields.items()]


def test_kept_stubs_are_freed_with_their_keys(spiller):
    keyspace = filled(10)
    spiller.trim(keyspace, 0)
    for number in range(10):
        keyspace[0].get(b"k%d" % number)
    keyspace[0].delete(b"k0")
    assert (spiller.store.count, keyspace[0].ledger.stubs, keyspace[0].ledger.stubs_bytes) == (9, 9, 9000)
    keyspace[0].clear()
    spiller.trim(keyspace, 0)
    assert spiller.store.count == 0


def test_both_ledgers_index_the_same_values(monkeypatch):
    monkeypatch.setattr(plain_accounting, "weigh_key", fast.weigh_key)  # the two forms lay keys out differently
    rng, ledgers = Random(1), (fast.MemoryAccounting(1), plain_accounting.MemoryAccounting(1))
    for ledger in ledgers:
        ledger.spill_bytes_min = 304
    for step in range(20_000):
        key, size = b"k%d" % rng.randrange(1500), rng.randrange(600)
        name, *args = rng.choice(
            [
                ("stored", bytes(size)),
                ("stored", {}),
                ("resize", size),
                ("forget",),
                ("pin",),
                ("keep_stub", step, size),
            ]
        )
        seen = []
        for ledger in ledgers:
            getattr(ledger, name)(key, *args)
            ledger.changed.clear()
            totals = ledger.total, ledger.spillable_keys, ledger.spillable_bytes, ledger.stubs, ledger.stubs_bytes
            seen.append((totals, ledger.stub_of(key)))
        assert seen[0] == seen[1]
    quick, plain = (sorted(ledger.coldest(2000, 2000, set(), True)) for ledger in ledgers)
    assert quick == plain != []


def test_a_fixed_tier_waits_out_a_stall():
    class Stalling(MemoryEngine):
        def write(self, records):
            if len(waits) < 3:
                raise BlockingIOError
            super().write(records)

    waits, machine = [], StateMachine()
    machine.keyspace = filled(10)
    FixedTier(ColdStore(Stalling()), 0, lambda: waits.append(1)).after_entry(machine)
    assert (len(waits), len(cold_keys(machine.keyspace[0]))) == (3, 10)


@pytest.mark.extended
@pytest.mark.parametrize("kind", [PLAIN, TXN])
@pytest.mark.parametrize("collect_replies", [False, True])
def test_one_entry_does_not_hold_all_the_cold_values_that_it_changes(kind, collect_replies, monkeypatch):
    store, keys = ColdStore(MemoryEngine()), [b"k%d" % number for number in range(400)]
    machine = StateMachine(collect_replies=collect_replies)
    machine.tier = FixedTier(store, 1 << 20)
    for key in keys:
        machine.keyspace[0].set(key, HashValue({b"field": bytes(100_000)}))
    machine.keyspace[0].spill(store, keys)
    data = encode_commands([[b"HSET", key, b"flag", b"1"] for key in keys])
    entry = header(1000) + encode_group(Group(kind, 0, len(keys), data))

    ahead = ColdKeys(machine)
    ahead.add_entry(entry)
    assert ahead.size < ENTRY_BYTES_MAX + 200_000
    on_a_small_node = ColdKeys(machine)
    on_a_small_node.add_entry(entry, ENTRY_BYTES_MAX)
    assert on_a_small_node.size < ENTRY_BYTES_MAX / 10

    resident, read = [], store.engine.read
    monkeypatch.setattr(
        store.engine, "read", lambda ids: resident.append(len(keys) - len(cold_keys(machine.keyspace[0]))) or read(ids)
    )
    machine.apply(1, entry)
    assert len(resident) == len(keys)
    assert max(resident) < 25
    assert all(value[b"flag"] == b"1" for _, value in machine.keyspace[0].items())
