"""The containers in C behave like those in Python, across every change of layout and when allocations fail."""

from __future__ import annotations

import gc
import math
import operator
import sys
import threading
import tracemalloc
from contextlib import suppress
from itertools import count, cycle
from random import Random

import pytest

from raftkv.fast.containers import hashes, lists, sets, zsets
from raftkv.fast.plain_key_table import COPY_BYTES_MAX
from tests.repetition import in_soak, scaled

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")

MODELS = {"HashValue": hashes, "ListValue": lists, "IndexedSet": sets, "ZSet": zsets}
SCORES = (0.0, -0.0, 1.0, -1.0, 2.5, 5e-324, -1e300, math.inf, -math.inf)
CRC_POLYNOMIAL = 0x1DB710641
"""Adding any multiple of this to a string's bits leaves its CRC-32 as it is."""


def detached(slot):
    table = compiled.KeyTable()
    for key, value in slot.items():
        table.put(key, value)
    return table.detach()


def colliding(number):
    """Return one of many names with the same CRC-32."""
    bits = 0
    for shift in range(number.bit_length()):
        bits ^= (number >> shift & 1) * CRC_POLYNOMIAL << shift
    return bits.to_bytes(8, "little")


class Calls:
    """Draws method calls that make a container grow or shrink."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.long = [bytes([seed % 256]) * size + b"%d" % digit for size in (253, 254, 700) for digit in range(4)]
        self.long_share = self.rng.choice((0, 0.02, 0.3))
        self.score = self.rng.choice((lambda: 7.0, lambda: self.rng.choice(SCORES), self.rng.random))

    def string(self):
        rng = self.rng
        if rng.random() < self.long_share:
            return rng.choice(self.long)
        number = rng.randrange(5000)
        return rng.choice((b"%d" % number, colliding(number), b"%0200d" % number, b"\xff" * (number % 3)))

    def span(self, size, most):
        start = self.rng.randint(0, size)
        return start, min(start + self.rng.randint(0, most), size)

    def fill(self, kind, count):
        if kind == "HashValue":
            return {self.string(): self.string() for _ in range(count)}
        if kind == "ZSet":
            return [(self.string(), self.score()) for _ in range(count)]
        return [self.string() for _ in range(count)]

    def draw(self, kind, model, *, grows):
        """Return a method's name and its arguments."""
        rng, size, new = self.rng, len(model), self.string()
        at = rng.choice((0, size - 1, rng.randrange(size))) if size else 0
        old = new if not size or kind == "ListValue" else self.name_at(kind, model, at)
        if kind == "HashValue":
            adds = [("update", self.fill(kind, 6))]
            removes = [("pop", old), ("pop", new, None), ("popitem",)]
            others = [("update", {old: new}), ("get", old), ("get", new), ("names_at", [at, 0, at])]
        elif kind == "ListValue":
            adds = [("append", new), ("appendleft", new), ("insert", at, new), ("insert", size, new)]
            adds += [(name, self.fill(kind, 9)) for name in ("extend", "extendleft")]
            removes = [("pop",), ("popleft",), ("__delitem__", at)]
            others = [("__setitem__", at, new), ("__getitem__", at - size), ("slice", *self.span(size, 70))]
        elif kind == "IndexedSet":
            adds = [("add", new), ("update", self.fill(kind, 9))]
            removes = [("discard", old), ("discard", new), ("pop_at", at)]
            others = [("add", old), ("at", at), ("__contains__", new), ("slice", *self.span(size, 70))]
        else:
            score = self.score()
            adds = [("add", new, score)]
            removes = [("remove", old), ("remove", new), ("popitem",), ("pop_span", *self.span(size, 9))]
            others = [("add", old, score), ("score", old), ("rank", old), ("rank", new), ("at", at)]
            others += [("count_up_to", score), ("count_before", score, new), ("slice", *self.span(size, 70))]
        share = rng.random()
        return rng.choice(adds if not size or share < (0.6 if grows else 0.02) else removes if share < 0.75 else others)

    @staticmethod
    def name_at(kind, model, at):
        if kind == "HashValue":
            return model.names_at([at])[0]
        return model.at(at)[0] if kind == "ZSet" else model.at(at)


def contents(value):
    """Return everything that can be seen of a container, in every order that it has."""
    mapping = getattr(value, "scores", value)
    if not hasattr(mapping, "names_by_crc"):
        return len(value), list(value), list(reversed(value))
    windows = [sorted(mapping.names_by_crc(low, low + 2**30)) for low in range(0, 2**32, 2**30)]
    if not hasattr(mapping, "items"):
        return len(value), list(value), windows
    by_order = [list(mapping), list(mapping.keys()), list(mapping.values()), list(mapping.items())]
    return len(value), list(value), list(value.items()), by_order, windows


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("seeds", [range(1), in_soak(range(1, 3 + scaled(60)))], ids=str)
def test_c_and_python_agree_while_growing_and_shrinking(kind, seeds):
    for seed in seeds:
        calls = Calls(seed)
        references = list(map(sys.getrefcount, calls.long))
        grow_and_shrink(kind, calls)
        assert list(map(sys.getrefcount, calls.long)) == references, f"seed {seed}"


def grow_and_shrink(kind, calls):
    value, model = getattr(compiled, kind)(), getattr(MODELS[kind], kind)()
    for target in (20, 0, 300, 100, 600, 40, 1500, 0, 70):
        grows = target > len(model)
        while len(model) < target if grows else len(model) > target:
            name, *args = calls.draw(kind, model, grows=grows)
            assert getattr(value, name)(*args) == getattr(model, name)(*args), name
        assert contents(value) == contents(model)
        copied = calls.rng.choice((value.copy(), detached({b"k": value})[b"k"]))
        assert copied == value
        assert contents(copied) == contents(model)
        if calls.rng.random() < 0.3:
            value = copied


@pytest.mark.extended
@pytest.mark.parametrize("kind", MODELS)
def test_a_container_of_several_batches_and_tree_levels(kind):
    calls, names = Calls(1), [b"%d" % number for number in range(40_000)]
    calls.rng.shuffle(names)
    items = {"HashValue": dict.fromkeys(names, b"v"), "ZSet": [(name, len(name)) for name in names]}.get(kind, names)
    value, model = getattr(compiled, kind)(items), getattr(MODELS[kind], kind)(items)
    assert contents(value.copy()) == contents(model)
    for name in {"HashValue": [], "ZSet": ["slice", "pop_span"]}.get(kind, ["slice"]):
        assert getattr(value, name)(7, 30_000) == getattr(model, name)(7, 30_000)
    assert contents(value) == contents(model)


@pytest.mark.parametrize("kind", MODELS)
def test_a_failed_allocation_changes_nothing(kind, allocation_hooks):
    calls, failures = Calls(2), 0
    calls.long_share = 0.1
    value, model = getattr(compiled, kind)(), getattr(MODELS[kind], kind)()
    while len(model) < 400:
        name, *args = calls.draw(kind, model, grows=True)
        if name in {"update", "extend", "extendleft"}:  # these keep the elements before the failure
            args = [dict([args[0].popitem()]) if kind == "HashValue" else args[0][:1]]
        method, args = getattr(value, name), tuple(args)
        for allowed in range(1000):
            try:
                allocation_hooks.set_nomemory(allowed, allowed + 1)
                try:
                    result = method(*args)
                finally:
                    allocation_hooks.remove_mem_hooks()
                break
            except MemoryError:
                failures += 1
                if len(value) != len(model):  # only the result could not be allocated
                    pytest.fail(f"{name} failed after it had changed the container")
        assert result == getattr(model, name)(*args)
    assert contents(value) == contents(model)
    assert failures > 400


@pytest.mark.parametrize("kind", MODELS)
def test_a_failed_copy_leaves_the_original_whole(kind, allocation_hooks):
    calls = Calls(3)
    calls.long_share = 0.1
    items = calls.fill(kind, 500)
    value, model = getattr(compiled, kind)(items), getattr(MODELS[kind], kind)(items)
    references, copy = list(map(sys.getrefcount, calls.long)), value.copy
    for allowed in count():
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                copy()
            finally:
                allocation_hooks.remove_mem_hooks()
            break
    assert allowed > 5
    assert list(map(sys.getrefcount, calls.long)) == references
    while len(model) > 100:
        name, *args = calls.draw(kind, model, grows=False)
        assert getattr(value, name)(*args) == getattr(model, name)(*args), name
    assert contents(value) == contents(model)


def _freed_and_reported(kind, items):
    gc.collect()
    tracemalloc.start()
    try:
        value = detached({b"k": getattr(compiled, kind)(items)})[b"k"]
        reported = value.memory(0)
        before = tracemalloc.get_traced_memory()[0]
        del value
        return before - tracemalloc.get_traced_memory()[0], reported
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("size", [10, 200, 3000])
def test_memory_is_what_was_allocated_and_all_is_freed(kind, size):
    items = Calls(size).fill(kind, size)
    # The median of three, because tracemalloc also counts what other threads allocate between two readings.
    freed, reported = sorted(_freed_and_reported(kind, items) for _ in range(3))[1]
    assert 0.9 * freed <= reported <= 1.1 * freed + 128


def test_small_containers_take_little_more_than_their_elements():
    fields = compiled.HashValue((b"field%d" % number, b"value12345") for number in range(10))
    members = [b"%d" % number for number in range(100_000, 100_010)]
    assert fields.memory(0) == 224
    assert compiled.IndexedSet(members).memory(0) == 80
    assert compiled.IndexedSet(b"m" + member for member in members).memory(0) == 112
    assert compiled.ZSet((member, int(member)) for member in members).memory(0) <= 160
    assert compiled.ListValue(members).memory(0) == 112
    assert not gc.is_tracked(fields)


@pytest.mark.parametrize(("kind", "most"), [("HashValue", 60), ("IndexedSet", 52), ("ZSet", 76)])
def test_the_bytes_per_element_of_a_large_table(kind, most):
    names = [b"member:%d" % number for number in range(10_000, 30_000)]
    items = {
        "HashValue": dict.fromkeys(names, b"value12345"),
        "ZSet": [(name, int(name[7:]) * 7919 % 999) for name in names],
    }
    assert getattr(compiled, kind)(items.get(kind, names)).memory(0) <= most * len(names)


def test_the_order_survives_when_sequence_numbers_are_used_up():
    """The rows are renumbered after 256 insertions per row."""
    fields = {b"%d" % number: bytes(200) for number in range(100)}
    value = compiled.HashValue(fields)
    for number in range(60_000):
        name = b"%d" % (number % 1009 % 80)
        del fields[name]
        fields[name] = value.pop(name)
        value.update({name: fields[name]})
    assert list(value) == list(value.copy()) == list(fields)


def integer(rng, bits):
    """Return an integer that fits into ``bits``, often the lowest or highest of some width."""
    limit = 1 << rng.choice([width for width in (16, 32, 64) if width <= bits]) - 1
    return b"%d" % rng.choice((-limit, limit - 1, 0, *(rng.randrange(-limit, limit) for _ in range(9))))


@pytest.mark.parametrize("size", [0, 1, 20, 255, 256, 257, 511, 512, 513])
def test_a_set_of_integers_widens_and_takes_other_strings(size):
    rng = Random(size)
    strangers = [b"", b"-", b"-0", b"01", b"+1", b"1 ", b"%d" % 2**63, b"%d" % (-(2**63) - 1), b"1" * 300]
    for bits, stranger in zip(cycle((16, 32, 64)), [b"32768", b"-2147483649", b"7", *strangers], strict=False):
        value, model = compiled.IndexedSet(), sets.IndexedSet()
        while len(model) < size:
            member = integer(rng, bits)
            assert value.add(member) == model.add(member)
        assert (stranger in value) == (stranger in model)
        assert contents(value.copy()) == contents(detached({b"k": value})[b"k"]) == contents(model)
        assert value.add(stranger) == model.add(stranger)
        assert contents(value) == contents(model)
        while model:
            at = rng.randrange(len(model))
            assert value.pop_at(at) == model.pop_at(at)
        assert (value.update([b"x", b"1"]), list(value)) == (2, [b"x", b"1"])


@pytest.mark.parametrize(("first", "width"), [(-300, 2), (2**20, 4), (2**62, 8)])
def test_a_set_of_512_integers_takes_their_width_each(first, width):
    assert compiled.IndexedSet(b"%d" % (first + number) for number in range(512)).memory(0) <= 512 * width + 96


@pytest.mark.extended
@pytest.mark.parametrize("size", [5, 300, 512])
@pytest.mark.parametrize("added", [b"%d" % 2**40, b"x", b"x" * 300], ids=len)
def test_a_failed_allocation_leaves_a_set_of_integers_whole(size, added, allocation_hooks):
    members = [b"%d" % (-1 - number) for number in range(size)]  # their bytes look like references
    for allowed in count():
        value = compiled.IndexedSet(members)
        add = value.add
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                add(added)
            finally:
                allocation_hooks.remove_mem_hooks()
            break
        assert list(value.copy()) == members
    assert list(value) == [*members, added]


@pytest.mark.parametrize(("kind", "most"), [("HashValue", 512), ("IndexedSet", 256), ("ZSet", 128)])
def test_a_table_is_packed_up_to_a_size_and_again_once_it_has_shrunk(kind, most):
    def table(size):
        names = [b"m%d" % number for number in range(size)]
        return getattr(compiled, kind)(
            {"HashValue": dict.fromkeys(names, b""), "ZSet": dict.fromkeys(names, 0)}.get(kind, names)
        )

    value = table(most + 1)
    assert table(most).memory(0) < 8 * most < value.memory(0)
    remove = getattr(value, {"HashValue": "pop", "IndexedSet": "discard", "ZSet": "remove"}[kind])
    for number in range(most, 63, -1):
        assert value.memory(0) > 2000
        remove(b"m%d" % number)
    assert contents(value) == contents(table(64))
    assert value.memory(0) == table(64).memory(0)


def test_a_table_that_cannot_be_packed_again_for_lack_of_memory_still_loses_its_row(allocation_hooks):
    long = bytes(300)
    names = [long, *(b"m%d" % number for number in range(300))]
    references = sys.getrefcount(long)
    for allowed in range(70):
        value = compiled.IndexedSet(names)
        for name in reversed(names[65:]):
            value.discard(name)
        discard, last = value.discard, names[64]
        allocation_hooks.set_nomemory(allowed, allowed + 1)
        try:
            discard(last)
        finally:
            allocation_hooks.remove_mem_hooks()
        assert list(value) == names[:64]
    del value, discard
    assert sys.getrefcount(long) == references


@pytest.mark.parametrize("size", [63, 64, 65])
@pytest.mark.parametrize("at", [0, 30, 63])
def test_a_list_gets_and_loses_its_second_chunk(size, at):
    model = [b"%d" % number * (number + 100) for number in range(size)]
    value = compiled.ListValue(model).copy()
    for index in at, len(model) + 1:
        value.insert(index, b"new")
        model.insert(index, b"new")
    while model:
        assert list(value.copy()) == model
        assert value.popleft() == model.pop(0)
    assert value.memory(0) == compiled.ListValue().memory(0)


def test_a_long_element_is_shared_instead_of_copied():
    long = bytes(1000)
    fields, items = compiled.HashValue({long: long}), compiled.ListValue([long])
    assert fields[long] is fields.names_at([0])[0] is items[0] is items.copy().pop() is long


@pytest.mark.parametrize("size", [3, 1000])
def test_a_copy_for_a_forked_child_holds_no_reference_to_a_long_element(size):
    long, other = bytes(1000), object()
    names = [long, *(b"%d" % number for number in range(size))]
    slot = {
        b"hash": compiled.HashValue(dict.fromkeys(names, long)),
        b"list": compiled.ListValue(names),
        b"set": compiled.IndexedSet(names),
        b"other": other,
        b"huge": bytes(COPY_BYTES_MAX + 1),
    }
    references = sys.getrefcount(long)
    copied = detached(slot)
    assert sys.getrefcount(long) == references
    assert copied == slot
    assert copied[b"huge"] is slot[b"huge"]


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda: compiled.HashValue({b"a": 1}), TypeError),
        (lambda: compiled.HashValue([b"ab"]), TypeError),
        (lambda: compiled.HashValue()[b"a"], KeyError),
        (lambda: compiled.HashValue().pop(b"a"), KeyError),
        (lambda: compiled.HashValue().popitem(), KeyError),
        (lambda: compiled.HashValue({b"a": b"b"}).names_at([1]), IndexError),
        (lambda: compiled.ListValue(["text"]), TypeError),
        (lambda: compiled.ListValue().pop(), IndexError),
        (lambda: compiled.ListValue([b"a"])[-2], IndexError),
        (lambda: compiled.ListValue([b"a"]).insert(2, b"b"), IndexError),
        (lambda: compiled.ListValue([b"a"]).slice(0, 2), IndexError),
        (lambda: compiled.IndexedSet([b"a"]).slice(-1, 1), IndexError),
        (lambda: compiled.IndexedSet([b"a"]).pop_at(2**70), OverflowError),
        (lambda: compiled.ZSet({b"a": b"1"}), TypeError),
        (lambda: compiled.ZSet().add(b"a"), TypeError),
        (lambda: compiled.ZSet().pop_span(0, 1), IndexError),
        (compiled.Scores, TypeError),
    ],
)
def test_wrong_arguments_raise(call, error):
    with pytest.raises(error):
        call()


def test_an_iterator_notices_that_its_container_has_shrunk():
    items = compiled.ListValue([b"x"] * 1000)
    rest = iter(items)
    next(rest)
    items.clear()
    with pytest.raises(RuntimeError, match="changed size"):
        list(rest)


@pytest.mark.parametrize("work", [list, compiled.IndexedSet, compiled.IndexedSet.copy])
def test_other_threads_run_during_work_on_a_large_container(work):
    """The heartbeat thread needs the GIL. ``map`` calls both functions from C, so no bytecode runs between them."""
    members, turns, done = compiled.IndexedSet(b"%d" % number for number in range(50_000)), [], threading.Event()

    def take_turns():
        while not done.wait(0.0001):
            turns.append(None)

    thread, interval = threading.Thread(target=take_turns), sys.getswitchinterval()
    sys.setswitchinterval(0.0001)
    thread.start()
    try:
        for _ in range(200):
            before, _, after = map(operator.call, (len, work, len), (turns, members, turns))
            if after > before:
                break
    finally:
        done.set()
        thread.join()
        sys.setswitchinterval(interval)
    assert after > before


@pytest.mark.parametrize("length", [3, 15, 16, 31, 32, 64])
def test_a_hash_that_redis_keeps_in_a_listpack_takes_less_than_twice_its_strings(length):
    value = compiled.HashValue((b"%0*d" % (length, number), bytes(length)) for number in range(512))
    assert value.memory(0) < 1.7 * 512 * 2 * length


@pytest.mark.parametrize("size", [700, 6000])
def test_scattered_removals_leave_the_trees_dense(size):
    items = [(b"%d" % number, number) for number in range(size)]
    value, fresh = compiled.ZSet(items), compiled.ZSet(items[::2])
    for name, _ in items[1::2]:
        value.remove(name)
    assert contents(value) == contents(fresh)
    assert value.memory(0) < 1.25 * fresh.memory(0)
