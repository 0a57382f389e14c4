"""Containers return exactly to a savepoint, at a cost in proportion to the change."""

from __future__ import annotations

import gc
import sys
import tracemalloc
import weakref
from contextlib import suppress
from random import Random

import pytest

from raftkv import fast
from raftkv.eventual.contents import PLAIN_TYPES, CrdtValue, ValueContext, from_plain
from raftkv.eventual.timestamps import HybridClock
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import Keyspace
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.undo import undo
from tests.repetition import in_soak, scaled
from tests.unit.fast.test_containers import MODELS, Calls, compiled, contents

KINDS = pytest.mark.parametrize("kind", MODELS)
FORMS = pytest.mark.parametrize("form", ["c", "python"])
SIZES = (0, 1, 32, 33, 64, 65, 128, 129, 256, 257, 512, 513, 1200)
"""These lie on both sides of each length at which a container changes its layout or the way it is saved."""
ADD = {
    "HashValue": lambda value, name: value.update({name: b"v"}),
    "ListValue": lambda value, name: value.append(name),
    "IndexedSet": lambda value, name: value.add(name),
    "ZSet": lambda value, name: value.add(name, 1.0),
}
REMOVE = {
    "HashValue": lambda value, name: value.pop(name),
    "ListValue": lambda value, _: value.pop(),
    "IndexedSet": lambda value, name: value.discard(name),
    "ZSet": lambda value, name: value.remove(name),
}
COMMANDS = {
    "HashValue": ("HSET k {name} {number}", "HINCRBY k {name} 1", "HDEL k {name}"),
    "ListValue": ("LPUSH k {name}", "RPUSH k {name}", "LPOP k", "RPOP k"),
    "IndexedSet": ("SADD k {name}", "SREM k {name}"),
    "ZSet": ("ZADD k {number} {name}", "ZINCRBY k 1 {name}", "ZREM k {name}", "ZPOPMIN k"),
}


def filled(form, kind, size, prefix=b"m"):
    names = [b"%b%d" % (prefix, number) for number in range(size)]
    items = {"HashValue": dict.fromkeys(names, b"1"), "ZSet": dict.fromkeys(names, 1)}.get(kind, names)
    return getattr(compiled if form == "c" else MODELS[kind], kind)(items)


def change(kind, value, model, calls):
    """Make the same random changes to a container and to a model that is never saved."""
    rng = calls.rng
    grows = rng.random() < 0.5
    for _ in range(rng.choice((0, 1, 1, 5, 5, 40, 40, 250))):
        name, *args = calls.draw(kind, model, grows=grows)
        if kind == "ListValue" and rng.random() < 0.002:
            name, args = "clear", []
        assert getattr(value, name)(*args) == getattr(model, name)(*args), name
    if rng.random() < 0.3:  # outside a savepoint, this renumbers a table
        assert contents(value.copy()) == contents(model)


def run_savepoint(kind, value, model, calls, log, depth):
    """Change a container in nested savepoints, each of which commits or rolls back. Return the model afterwards."""
    length, before = len(log), model.copy()
    value.save(log)
    change(kind, value, model, calls)
    for _ in range(2 if depth < 2 else 0):
        model = run_savepoint(kind, value, model, calls, log, depth + 1)
        change(kind, value, model, calls)
    if not depth and calls.rng.random() < 0.5:
        value.stop_logging()
    if calls.rng.random() < 0.3:
        return model
    undo(log, length)
    assert contents(value) == contents(before)
    return before


@FORMS
@KINDS
@pytest.mark.parametrize("seeds", [range(len(SIZES)), in_soak(range(len(SIZES), scaled(40)))], ids=str)
def test_nested_savepoints_restore_every_order(form, kind, seeds):
    for seed in seeds:
        calls, start = Calls(seed), (kind, SIZES[seed % len(SIZES)], b"m" * (seed % 3))
        references = list(map(sys.getrefcount, calls.long))
        value, model = filled(form, *start), filled("python", *start)
        for _ in range(2):
            model = run_savepoint(kind, value, model, calls, [], 0)
            value.stop_logging()
            change(kind, value, model, calls)
        del value, model
        assert list(map(sys.getrefcount, calls.long)) == references, f"seed {seed}"


@pytest.mark.skipif(fast.FORM != "c", reason="only C has a fast path")
@KINDS
@pytest.mark.parametrize("size", [30, 128, 256, 512, 1000])
def test_changes_on_the_fast_path_are_undone(kind, size):
    rng, db, value, log = Random(size), Keyspace()[0], filled("c", kind, size), []
    db.set(b"k", value)
    value_type, saved = value_type_of(value), []
    for changes in (10, 10, size // 2):
        saved.append((len(log), contents(value), value_type.pack(value)))
        value_type.save(value, log)
        for _ in range(changes):
            command = rng.choice(COMMANDS[kind]).format(name=f"m{rng.randrange(2 * size)}", number=rng.randrange(9))
            assert db.run(encode_commands([command.encode().split()]), 0, 1, 2, writes=True)[1] == 1
    for length, *before in reversed(saved):
        undo(log, length)
        assert [contents(value), value_type.pack(value)] == before


def allocated_by(work):
    """Return the bytes that ``work`` keeps, and the most that it had at once."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()


@FORMS
@KINDS
def test_a_small_change_to_a_large_container_copies_nothing(form, kind):
    value, log = filled(form, kind, 10_000), []

    def remove(name):
        assert value.save(log)
        REMOVE[kind](value, name)

    remove(b"m1")  # in Python, the first logged removal numbers the rows, once
    before, length = contents(value), len(log)
    assert allocated_by(lambda: remove(b"m5000"))[1] < 2000
    assert len(log) - length <= 3
    peak = allocated_by(lambda: undo(log, length))[1]
    assert peak < 4000 or form == "python"
    assert contents(value) == before


@FORMS
@KINDS
def test_the_log_is_bounded_by_the_size_of_the_container(form, kind):
    value, log = filled(form, kind, 600), []
    before = contents(value)

    def churn():
        for _ in range(3000):
            ADD[kind](value, b"new")
            REMOVE[kind](value, b"new")

    value.save(log)
    churn()
    assert allocated_by(churn)[0] < 100_000  # a dict may be reallocated
    assert len(log) < 700
    undo(log, 0)
    assert contents(value) == before


@KINDS
def test_the_container_of_an_eventual_database_is_restored_without_recording_a_change(kind):
    plain = getattr(fast, kind)(filled("python", kind, 600).scores if kind == "ZSet" else filled("python", kind, 600))
    value, log = from_plain(plain, ValueContext(Keyspace(), HybridClock(b"r" * 4, lambda: 1)), b"k"), []
    value.save(log)
    REMOVE[kind](value, b"m7")
    ADD[kind](value, b"new")
    value.touched.clear()
    undo(log, 0)
    assert (contents(value), value.touched) == (contents(plain), {})


@KINDS
def test_a_container_in_python_hides_no_method_of_the_crdt_that_extends_it(kind):
    (crdt,) = (crdt for crdt, plain in PLAIN_TYPES.items() if plain.__name__ == kind)
    shared = set(dir(getattr(MODELS[kind], kind))) & set(vars(CrdtValue))
    assert not [name for name in shared - set(vars(crdt)) if not name.startswith("__")]


def test_a_cycle_through_an_abandoned_log_is_collected():
    value = type("Subclass", (compiled.ListValue,), {})([b"x"] * 100)
    value.log = []
    value.save(value.log)
    reference = weakref.ref(value)
    del value
    gc.collect()
    assert reference() is None


@KINDS
def test_a_change_after_stop_logging_makes_the_rollback_fail(kind):
    value, log = filled("c", kind, 600), []
    value.save(log)
    value.stop_logging()
    REMOVE[kind](value, b"m7")
    with pytest.raises(RuntimeError, match="cannot roll back"):
        undo(log, 0)


@KINDS
@pytest.mark.parametrize("changes", [ADD, REMOVE], ids=["add", "remove"])
def test_after_a_failed_allocation_a_rollback_is_exact_or_raises(kind, changes, allocation_hooks):
    name, outcomes = b"m7" if changes is REMOVE else bytes(300), set()
    for allowed in range(12):
        value, log, mutate = filled("c", kind, 600), [], changes[kind]
        before = contents(value)
        value.save(log)
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                mutate(value, name)
            finally:
                allocation_hooks.remove_mem_hooks()
        try:
            undo(log, 0)
            outcomes.add(contents(value) == before)
        except RuntimeError:
            outcomes.add("raised")
    assert outcomes == {True, "raised"}
