"""The key table in C behaves like the one in Python, also when it is shared and when allocations fail."""

from __future__ import annotations

import gc
import sys
import tracemalloc
from itertools import count
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.fast import plain_expiry_index, plain_key_table
from raftkv.protocol import slots
from raftkv.util.undo import undo
from tests.repetition import scaled

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")

FORMS = pytest.mark.parametrize("form", [compiled, plain_key_table], ids=["c", "python"])
SIZES = (0, 1, 2, 7, 100, 253, 254, 255, 256, 600)
"""A name or string of more than 254 bytes is an object of its own."""


def name_of(number):
    return (b"%d" % number).ljust(SIZES[number % 97] if number % 97 < len(SIZES) else 0, b".") if number else b""


def draw_call(rng, names, *, grows):
    key, size = name_of(rng.randrange(names)), rng.choice(SIZES)
    if rng.random() < 0.6:
        return ("put", key, rng.choice((rng.randbytes(size), [size]))) if grows else ("pop", key)
    return rng.choice(
        [
            ("pop", key),
            ("get", key),
            ("deadline", key),
            ("__contains__", key),
            ("set_deadline", key, rng.choice((None, 0, 1, -5, 2**63 - 1, 2**63, rng.getrandbits(41)))),
            ("patch", key, size, [(rng.randrange(size + 2), b"xy"[: rng.randrange(3)])]),
        ]
    )


def outcome(table, name, *args):
    try:
        return getattr(table, name)(*args)
    except (KeyError, ValueError, OverflowError, TypeError):
        return "refused"


def contents(table):
    assert list(zip(table, table.values(), strict=True)) == list(table.items()) == list(table.detach().items())
    return len(table), table.expiring, list(table.items()), list(table.deadlines().items())


def table_of(form, items):
    table = form.KeyTable()
    for key, value in items:
        table.put(key, value)
    return table


@pytest.mark.parametrize("seed", range(scaled(6)))
def test_random_calls_agree_with_the_model_and_leave_copies_alone(seed):
    rng = Random(seed)
    names = rng.choice((5, 50, 1500))
    table, model, copies = compiled.KeyTable(), plain_key_table.KeyTable(), []
    for step in range(12):
        for _ in range(1000):
            call = draw_call(rng, names, grows=step % 6 < 2)
            assert outcome(table, *call) == outcome(model, *call), call
        copies.append((table.copy(), model.copy()))
        if rng.random() < 0.5:
            (table, model), copies[-1] = copies[-1], (table, model)
        other, other_model = rng.choice(copies)
        for key in list(other)[::7]:
            table.put_shared(other, key)
            model.put_shared(other_model, key)
            assert table.shares(other, key)
    for one, its_model in [(table, model), *copies]:
        assert contents(one) == contents(its_model)
        assert one.release(3) == its_model.release(3)
        assert contents(one) == contents(its_model)


def test_a_table_keeps_its_order_as_its_index_widens_and_narrows():
    names = [b"%d" % number for number in range(70_000)]
    table = table_of(compiled, zip(names, names, strict=True))
    assert all(table.get(name) == name for name in names)
    assert [table.pop(name) for name in names[:-9]] == names[:-9]
    assert list(table) == names[-9:]
    assert sys.getsizeof(table) < 1000


def test_a_record_can_be_in_more_tables_than_its_counter_holds():
    value = [1]
    tables = [table_of(compiled, [(b"k", value)])]
    tables += [tables[0].copy() for _ in range(33_000)]
    del tables[:-1]
    assert tables[0].get(b"k") is value
    references = sys.getrefcount(value)
    tables.clear()
    assert sys.getrefcount(value) == references - 1


def test_a_cycle_through_a_table_is_collected_but_plain_data_is_not_tracked():
    table, marker = table_of(compiled, [(b"a", bytes(300)), (b"b", compiled.ListValue())]), object()
    assert not gc.is_tracked(table)
    references = sys.getrefcount(marker)
    table.put(b"cycle", [table, marker])
    copy = table.copy()
    del table
    gc.collect()
    assert len(copy.get(b"cycle")[0]) == 3
    del copy
    gc.collect()
    assert sys.getrefcount(marker) == references


@FORMS
def test_a_frozen_table_stays_empty_but_its_copy_does_not(form):
    frozen = form.KeyTable(frozen=True)
    with pytest.raises(TypeError, match="unused slots"):
        frozen.put(b"k", b"v")
    assert (frozen.copy().put(b"k", b"v"), len(frozen)) == (True, 0)


@FORMS
def test_iteration_allows_new_values_but_no_new_keys(form):
    table = table_of(form, [(b"a", b"1"), (b"b", b"2")])
    for key in table:
        table.put(key, b"3")
    keys = iter(table)
    table.put(b"c", b"4")
    with pytest.raises(RuntimeError, match="changed size"):
        next(keys)


@FORMS
def test_a_slot_of_strings_is_detached_without_sharing(form):
    slot = {b"key %d" % number * 100: bytes(number + 300) for number in range(3)}
    copied = table_of(form, slot.items()).detach()
    assert list(copied.items()) == list(slot.items())
    assert not {*map(id, copied), *map(id, copied.values())} & {*map(id, slot), *map(id, slot.values())}


def test_a_long_string_is_edited_in_place_unless_something_else_refers_to_it():
    table = table_of(compiled, [(b"k", bytes(100_000))])
    tracemalloc.start()
    try:
        for size in range(100_001, 120_000):
            assert table.patch(b"k", size, [(size - 1, b"x")]) == size
        assert tracemalloc.get_traced_memory()[1] < 150_000, "the string was copied"
    finally:
        tracemalloc.stop()
    expected = bytes(100_000) + b"x" * 19_999
    assert hash(table.get(b"k")) == hash(expected)
    copy = table.copy()
    table.patch(b"k", 1, [(0, b"a")])
    held = table.get(b"k")
    table.patch(b"k", 2, [(1, b"b")])
    assert (copy.get(b"k"), held[:2], table.get(b"k")[:2]) == (expected, b"a\0", b"ab")
    del held
    hash(table.get(b"k"))
    table.patch(b"k", 2, [(0, b"\0\0")])
    assert hash(table.get(b"k")) == hash(expected)


@pytest.mark.parametrize(("key_size", "value_size"), [(11, 6), (11, 64), (40, 254), (300, 1000)])
def test_weighed_memory_is_what_was_allocated_and_all_is_freed(key_size, value_size):
    gc.collect()
    tracemalloc.start()
    try:
        table = table_of(compiled, ((b"%0*d" % (key_size, number), bytes(value_size)) for number in range(500)))
        weighed = sum(compiled.weigh_key(key, value, False) for key, value in table.items()) + sys.getsizeof(table)
        before = tracemalloc.get_traced_memory()[0]
        del table
        freed = before - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert freed <= weighed <= 1.05 * freed + 16 * 500  # tracemalloc does not see the rounding
    assert compiled.weigh_key(b"user:123456", bytes(64), False) == 80
    assert compiled.weigh_key(b"user:123456", bytes(64), True) == 96


def test_a_small_table_has_an_index_of_single_bytes():
    table = compiled.KeyTable()
    for number in range(1000):
        table.put(b"%d" % number, b"")
        assert len(table) != 19 or sys.getsizeof(table) - sys.getsizeof(compiled.KeyTable()) == 19 * 12 + 32
        assert all(b"%d" % other in table for other in range(max(number - 300, 0), number + 1, 7))


@pytest.mark.parametrize("size", [11, 254, 255])
@pytest.mark.parametrize("ending", ["forget", "release", "drop"])
def test_the_ledger_copies_a_short_name_and_releases_a_long_one(size, ending):
    key, ledger = bytes(size), compiled.MemoryAccounting(1)
    ledger.spill_bytes_min, references = 1, sys.getrefcount(key)
    ledger.stored(key, bytes(500))
    ledger.stored(b"last", b"")
    assert (ledger.spillable_keys, sys.getrefcount(key) - references) == (1, size > 254)
    assert [name for _, _, name in ledger.coldest(5, 5, set(), True)] == [key]
    if ending == "forget":
        ledger.forget(key)
    elif ending == "release":
        ledger.release(10)
    del ledger
    assert sys.getrefcount(key) == references


def failing(hooks, function, *args):
    """Call ``function`` with each of its allocations failing in turn, yielding after each failure, then let it pass."""
    for fails in count():
        hooks.set_nomemory(fails, fails + 1)
        try:
            function(*args)
        except MemoryError:
            pass
        except (KeyError, ValueError, OverflowError, TypeError):
            return
        else:
            return
        finally:
            hooks.remove_mem_hooks()
        yield


def test_a_failed_allocation_changes_no_key(allocation_hooks):
    rng, table, model, failures = Random(1), compiled.KeyTable(), plain_key_table.KeyTable(), 0
    for step in range(1500):
        name, *args = draw_call(rng, 120, grows=step % 1000 < 500)
        for _ in failing(allocation_hooks, getattr(table, name), *args):
            failures += 1
            if name not in {"set_deadline", "patch"}:  # they have their effect before their result is allocated
                assert contents(table) == contents(model)
        outcome(model, name, *args)
        for read in (table.copy, table.detach, table.deadlines) if step % 100 == 0 else ():
            failures += sum(1 for _ in failing(allocation_hooks, read))
        assert contents(table) == contents(model)
    assert failures > 1000


def test_the_expiry_index_holds_keys_of_any_length_even_if_allocations_fail(allocation_hooks):
    rng, index, model, copies = Random(2), compiled.ExpiryIndex(), plain_expiry_index.ExpiryIndex(), []
    for step in range(12_000):
        number = rng.randrange(1200)
        name, item = "add" if step % 8000 < 3000 else "discard", (number % 5, name_of(number).ljust(number % 3 * 127))
        for _ in failing(allocation_hooks, getattr(index, name), *item):
            assert len(index) == len(model)
        getattr(model, name)(*item)
        if step % 500 == 0:
            copies.append((index.copy(), model.copy()))
    for one, its_model in [(index, model), *copies]:
        assert one.due(9, 9999) == its_model.due(9, 9999)


@given(st.lists(st.sampled_from([b"{", b"}", b"a", b"\xff"]), max_size=8).map(b"".join))
def test_servers_and_clients_agree_on_slots(key):
    assert compiled.key_slot(key) == plain_key_table.key_slot(key) == slots.key_slot(key)


def change_and_roll_back(table, rng, names, depth):
    before, steps = contents(table), []
    table.hold_positions()
    for grows in rng.choices((True, False), k=3):
        for key in map(name_of, rng.choices(range(names), k=rng.choice((1, 3 * names)))):
            if grows and key not in table:
                table.put(key, [key])
                steps.append((table.pop, key))
            elif not grows and key in table:
                position, at_ms = table.position(key), table.deadline(key)
                steps.append((table.put_at, position, key, table.pop(key), at_ms))
        if depth:
            change_and_roll_back(table, rng, names, depth - 1)
    undo(steps, 0)
    assert contents(table.copy()) == before
    table.release_positions()
    assert contents(table) == before
    assert all(key in table for key, _ in before[2])


@FORMS
@pytest.mark.parametrize("names", [1, 5, 300])
def test_removed_keys_return_to_their_held_positions(form, names):
    rng, table = Random(names), form.KeyTable()
    for _ in range(5):
        for _ in range(names):
            outcome(table, *draw_call(rng, names, grows=True))
        change_and_roll_back(table, rng, names, 2)


@FORMS
def test_putting_a_key_back_again_and_again_does_not_fill_the_index(form):
    table = table_of(form, [(b"a", b"1"), (b"b", b"2")])
    table.hold_positions()
    for _ in range(100):
        table.put_at(table.position(b"a"), b"a", table.pop(b"a"), None)
    assert b"missing" not in table
    with pytest.raises(ValueError, match="not removed"):
        table.put_at(table.position(b"a"), b"a", b"1", None)
    with pytest.raises(ValueError, match="not held"):
        table.copy().release_positions()


@pytest.mark.parametrize("left", [0, 3])
def test_a_table_shrinks_at_the_last_release(left):
    table = table_of(compiled, [(b"%d" % number, b"") for number in range(1000)])
    table.hold_positions()
    table.hold_positions()
    for number in range(left, 1000):
        table.pop(b"%d" % number)
    table.release_positions()
    assert sys.getsizeof(table) > 10_000
    table.release_positions()
    assert sys.getsizeof(table) < 200
