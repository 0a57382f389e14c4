"""The inner loops of HyperLogLogs, streams, indexes and JSON documents give the same results in C and in Python."""

from __future__ import annotations

import gc
from array import array
from random import Random
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.documents import text
from raftkv.fast.containers import crc_index, hashes, json_trees, registers, sorted_rows, tuples, zsets
from raftkv.fast.containers.registers import REGISTERS
from tests.unit.examples import examples

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")

TEXTS = st.text(st.sampled_from("ab\x7f\xe9€😀"), max_size=20)
SCALARS = st.none() | st.booleans() | st.integers(-7, 258) | st.integers() | st.floats(allow_nan=False) | TEXTS
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=30)


def sparse(rng):
    """Return the runs of a sparse sketch."""
    encoded, left = bytearray(), REGISTERS
    while left:
        longest, code = rng.choice([(4, 0x80 | rng.randrange(32) << 2), (64, 0), (500, 0x4000)])
        length = rng.randint(1, min(longest, left))
        encoded += (code | length - 1).to_bytes(1 + (longest > 64))
        left -= length
    return bytes(encoded)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("is_dense", [False, True])
def test_registers_are_raised_and_counted_alike(seed, is_dense):
    rng = Random(seed)
    good = rng.randbytes(REGISTERS * 6 // 8) if is_dense else sparse(rng)
    before = bytes(rng.choices(range(rng.choice([1, 5, 64])), k=REGISTERS))
    ours, model = bytearray(before), bytearray(before)
    assert compiled.raise_registers(ours, good, is_dense)
    assert registers.raise_registers(model, good, is_dense)
    assert ours == model
    assert compiled.count_registers(ours) == registers.count_registers(model)
    for bad in (b"", good[:-1], good + b"\0", good + b"\x40", good + b"\x83", good + b"\x7f\xff"):
        assert not compiled.raise_registers(ours, bad, is_dense)
        assert not registers.raise_registers(model, bad, is_dense)


@given(st.lists(st.binary(min_size=3, max_size=3)), st.binary(max_size=4), st.binary(max_size=3), st.binary(max_size=2))
def test_rows_are_searched_alike(listed, head, key, tail):
    packed = bytearray(b"".join([head, *sorted(listed), tail]))
    for module in (compiled, sorted_rows):
        assert module.count_rows_below(packed, len(head), 3, key) == sum(row[: len(key)] < key for row in listed)


def adopt_and_release(module, values):
    names, uses = {}, {}
    adopted = [module.adopt_json(value, names, uses) for value in values]
    assert [copy for copy, _, _ in adopted] == values
    seen = [[result[1:] for result in adopted], dict(uses), list(names)]
    released = [module.release_json(copy, names, uses) for copy, _, _ in adopted]
    assert not names
    assert not uses
    assert sum(size for size, _ in released) == sum(size for _, size, _ in adopted)
    return seen, released


@settings(deadline=None, max_examples=examples(60))
@given(st.lists(VALUES, max_size=3))
def test_json_values_have_the_same_sizes(values):
    assert adopt_and_release(compiled, values) == adopt_and_release(json_trees, values)


@pytest.mark.parametrize("count", [5, 6, 10, 11, 85, 86, 21_845, 21_846])
def test_json_objects_have_the_same_sizes_around_each_threshold(count):
    values = [dict.fromkeys(map(str, range(count)), 1)]
    assert adopt_and_release(compiled, values) == adopt_and_release(json_trees, values)


@pytest.mark.parametrize("module", [compiled, json_trees])
def test_an_adopted_value_shares_names_but_no_containers(module):
    value = [{b"name".decode(): []}, {b"name".decode(): []}]
    (first, second), _, _ = module.adopt_json(value, {}, {})
    assert next(iter(first)) is next(iter(second))
    assert first["name"] is not value[0]["name"]


def containers_in(value):
    if type(value) not in (dict, list):
        return set()
    return {id(value)}.union(*map(containers_in, value.values() if type(value) is dict else value))


@settings(deadline=None, max_examples=examples(60))
@given(VALUES)
def test_a_copied_value_is_the_same_and_shares_no_containers(value):
    for copy in (compiled.copy_json(value), json_trees.copy_json(value)):
        assert repr(copy) == repr(value)
        assert containers_in(copy).isdisjoint(containers_in(value))


@pytest.mark.parametrize("module", [compiled, json_trees])
def test_single_characters_take_no_memory_of_their_own(module):
    (first, second), _, _ = module.adopt_json(text.parse(b'["a","a"]'), {}, {})
    assert first is second


def test_a_failed_allocation_in_the_parser_raises_memory_error(allocation_hooks):
    failures = 0
    for allowed in range(40):
        written = b'[{"name%d":"text","%b":1.5},"\\u00e9a",1000]' % (allowed, b"x" * 50)
        try:
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                text._with_small_numbers(written)
            finally:
                allocation_hooks.remove_mem_hooks()
        except MemoryError:
            failures += 1
    assert failures > 5


def test_a_failed_allocation_raises_memory_error(allocation_hooks):
    value = [{"name": [1.5, "text"], f"other{at % 2}": {}} for at in range(300)]
    failures = 0
    for allowed in range(0, 3000, 7):
        names, uses, zeros = {}, {}, bytearray(REGISTERS)
        try:
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                compiled.count_registers(zeros)
                compiled.release_json(compiled.adopt_json(compiled.copy_json(value), names, uses)[0], names, uses)
            finally:
                allocation_hooks.remove_mem_hooks()
        except MemoryError:
            failures += 1
    assert failures > 50


@pytest.mark.parametrize("module", [compiled, tuples])
def test_gathered_tuples_share_their_items(module):
    items, positions = [b"one", b"two", []], array("I", [1, 0, 1, 2, 0]).tobytes()
    found = module.gather_tuples(items, positions, [0, 3, 3, 5])
    assert found == [(b"two", b"one", b"two"), (), ([], b"one")]
    assert found[0][0] is items[1]
    assert gc.is_tracked(found[2])
    with pytest.raises(IndexError):
        module.gather_tuples(items[:2], positions, [0, 1, 5])


@pytest.mark.parametrize(
    "call",
    [
        lambda: compiled.gather_tuples([1], bytes(7), [0, 2]),
        lambda: compiled.gather_tuples([1], bytes(8), [0, 2, 1]),
        lambda: compiled.gather_tuples([1], bytes(8), [-1, 1]),
        lambda: compiled.gather_tuples([1], bytes(8), [0, None]),
        lambda: compiled.raise_registers(bytearray(3), b"", True),
        lambda: compiled.count_registers(bytes(REGISTERS)),
        lambda: compiled.count_rows_below(bytearray(8), 0, 2, b"abc"),
        lambda: compiled.count_rows_below(bytearray(8), -1, 2, b"a"),
        lambda: compiled.count_rows_below(bytearray(8), 0, 0, b""),
        lambda: compiled.release_json({"unknown": 1}, {}, {}),
    ],
)
def test_bad_arguments_are_refused(call):
    with pytest.raises((TypeError, ValueError, KeyError)):
        call()


@pytest.mark.parametrize("is_hash", [False, True])
def test_the_crc_index_in_python_follows_every_change(is_hash):
    rng, value = Random(1), hashes.HashValue() if is_hash else zsets.ZSet()
    mapping = value if is_hash else value.scores
    for share in (0.9, 0.9, 0.5, 0.05, 0.9):
        for step in range(2500):
            name = b"%d" % rng.randrange(8 * crc_index.UNINDEXED_MAX)
            if rng.random() < share:
                _ = value.update({name: b""}) if is_hash else value.add(name, 1)
            else:
                _ = value.pop(name, None) if is_hash else value.remove(name)
            if step % 50 == 0:
                low, high = sorted(rng.choice([rng.randrange(2**32), crc32(name), 0, 2**32]) for _ in range(2))
                assert sorted(mapping.names_by_crc(low, high)) == sorted(n for n in mapping if low <= crc32(n) < high)
