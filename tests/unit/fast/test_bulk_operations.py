"""Operations on many elements at once give the same results in C and in Python, and can be rolled back."""

from __future__ import annotations

import sys
from contextlib import suppress
from itertools import count, product
from random import Random

import pytest

from raftkv.fast import plain_sorting
from raftkv.fast.containers import membership
from raftkv.protocol import encoder
from raftkv.util.undo import undo
from tests.repetition import in_soak, scaled
from tests.unit.fast.test_containers import MODELS, Calls, compiled, contents

SIZES = (0, 1, 40, 129, 300, 700, 2500)
SEEDS = pytest.mark.parametrize("seeds", [range(7), in_soak(range(7, scaled(300)))], ids=str)


def twins(kind, items):
    return getattr(compiled, kind)(items), getattr(MODELS[kind], kind)(items)


def call_both(value, model, name, *args):
    assert getattr(value, name)(*args) == getattr(model, name)(*args), name


def edit(kind, value, model, calls):
    for _ in range(calls.rng.choice((0, 40))):
        call_both(value, model, *calls.draw(kind, model, grows=True))


def removal(kind, calls, size):
    rng = calls.rng
    span = rng.choice([(0, size), (size // 9, size), *(calls.span(size, size // share) for share in (1, 2, 3, 9))])
    if kind == "ZSet":
        return rng.choice(("pop_span", "remove_span")), *span
    return rng.choice([("trim", *span), ("delete_at", sorted(rng.sample(range(size), span[1] - span[0])))])


@SEEDS
@pytest.mark.parametrize("kind", ["ListValue", "ZSet"])
@pytest.mark.parametrize("is_saved", [False, True])
def test_removals(kind, is_saved, seeds):
    for seed in seeds:
        calls = Calls(seed)
        references = list(map(sys.getrefcount, calls.long))
        remove_and_undo(kind, calls, SIZES[seed % len(SIZES)], is_saved)
        assert list(map(sys.getrefcount, calls.long)) == references, f"seed {seed}"


def remove_and_undo(kind, calls, size, is_saved):
    (value, model), log, saved = twins(kind, calls.fill(kind, size)), [], []
    for _ in range(4):
        if is_saved and (not saved or calls.rng.random() < 0.5):
            saved.append((len(log), contents(model)))
            value.save(log)
            model.save(log)
        call_both(value, model, *removal(kind, calls, len(model)))
        edit(kind, value, model, calls)
        assert contents(value) == contents(value.copy()) == contents(model)
    for length, before in reversed(saved):
        undo(log, length)
        assert contents(value) == contents(model) == before


@pytest.mark.parametrize("kept", [0, 50, 1000, 30_000])
def test_a_deep_tree_stays_compact_and_searchable(kept):
    pairs = [(b"%d" % number, number * 7919 % 40_000) for number in range(40_000)]
    value, rest = compiled.ZSet(pairs), [pair for pair in pairs if pair[1] < kept]
    value.remove_span(kept, len(pairs))
    assert list(value.scores.items()) == rest
    assert 0.8 < value.memory(0) / compiled.ZSet(rest).memory(0) < 1.3
    assert all(value.rank(member) == score for member, score in rest)
    assert all(value.remove(member) for member, _ in rest)


@SEEDS
def test_searches_in_lists(seeds):
    for seed in seeds:
        rng, words, size = Random(seed), [b"", b"a", b"ab", bytes(300)], 4 * SIZES[seed % len(SIZES)]
        value, model = twins("ListValue", rng.choices(words, (1, 5, 200, 5), k=size))
        for given in product([*words, b"b"], (size, rng.randint(0, size)), (0, 1, -1, 9, -9, size, -size)):
            call_both(value, model, "find", *given)
        for span in (0, 0), (0, size), sorted(rng.choices(range(size + 1), k=2)):
            call_both(value, model, "bytes_between", *span)


@SEEDS
def test_intersections_and_differences(seeds):
    for calls in map(Calls, seeds):
        sets, log = [twins("IndexedSet", [b"%d" % number for number in range(400)])], []
        for size in (*SIZES, 2500):
            kind = calls.rng.choice(("IndexedSet", "ZSet"))
            sets.append(twins(kind, calls.fill(kind, size)))
            if calls.rng.random() < 0.5:  # this keeps the gaps in its sequence numbers
                sets[-1][0].save(log)
            edit(kind, *sets[-1], calls)
        for (value, model), number, is_common in product(sets, (0, 1, 1, 3), (False, True)):
            others = calls.rng.choices(sets, k=number)
            expected = membership.select_members(model, [other for _, other in others], is_common)
            assert compiled.select_members(value, [other for other, _ in others], is_common) == expected


@SEEDS
@pytest.mark.parametrize(("kind", "pick"), [("IndexedSet", "names_at"), ("ZSet", "items_at")])
def test_a_table_of_distinct_members(kind, pick, seeds):
    for seed in seeds:
        calls = Calls(seed)
        items = calls.fill(kind, SIZES[seed % len(SIZES)])
        items = dict(items).items() if kind == "ZSet" else dict.fromkeys(items)
        value, model = (getattr(module, kind).from_distinct(items) for module in (compiled, MODELS[kind]))
        edit(kind, value, model, calls)
        assert repr(contents(value)) == repr(contents(model))  # this tells -0.0 from 0.0
        for number in (0, 1, 3, 500) if model else ():
            call_both(value, model, pick, calls.rng.choices(range(len(model)), k=number))


@pytest.mark.parametrize("size", SIZES[1:])
def test_fields_by_position(size):
    calls = Calls(size)
    value, model = twins("HashValue", calls.fill("HashValue", size))
    for number in 1, 3, 500:
        call_both(value, model, "items_at", calls.rng.choices(range(len(model)), k=number))


@pytest.mark.parametrize("has_gaps", [False, True])
@pytest.mark.parametrize("removed", [64, 530, 531, 532, 533, 534, 1000])
def test_a_removal_is_undone_on_both_sides_of_the_length_at_which_a_journal_copies(removed, has_gaps):
    value, log = compiled.ZSet((b"%d" % number, number % 7) for number in range(1000 + has_gaps)), []
    value.pop_span(0, has_gaps)
    before = contents(value)
    value.save(log)
    value.remove_span(0, removed)
    assert list(value) == before[1][removed:]
    undo(log, 0)
    assert contents(value) == before


@SEEDS
def test_sorting(seeds):
    texts = [None, b"", b"\0", b"12345678", b"12345678\0", b"123456789", b"\xff"]
    numbers = [*b"0 -0 -1 -1.0 1e0 .5 5. 007 inf -inf 9007199254740992 9007199254740993".split(), b"9" * 40]
    for seed in seeds:
        calls, size = Calls(seed), SIZES[seed % len(SIZES)]
        rng, elements = calls.rng, calls.fill("ListValue", size)
        for strings, keys, parse in (
            (elements, None, None),
            (elements, rng.choices(texts, k=size), None),
            (elements, rng.choices([*numbers, None, -1.0], k=size), float),
            (rng.choices(numbers, k=size), None, float),
        ):
            for wanted in 0, 3, rng.randint(0, size), size + 1:
                given = strings, wanted, keys, parse, rng.random() < 0.5
                assert compiled.sort_strings(*given) == plain_sorting.sort_strings(*given)


LONG = bytes(2000)
NAMES = [LONG, *(b"m%d" % number for number in range(520))]
PAIRS = [(name, 1.5) for name in NAMES]


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        ("ListValue", lambda value: value.delete_at([*range(1, 400)])),
        ("ListValue", lambda value: value.find(b"m400", 521, 5)),
        ("ListValue", lambda value: compiled.sort_strings(value, 99, NAMES)),
        ("ListValue", lambda _: compiled.IndexedSet.from_distinct(NAMES)),
        ("ListValue", lambda _: b"".join(compiled.encode_parts(encoder._SHAPES, NAMES, 2, encoder._bulk))),
        ("ZSet", lambda value: compiled.select_members(value, [value], True)),
        ("ZSet", lambda value: value.items_at(range(50))),
        ("ZSet", lambda value: value.pop_span(0, 70)),
        ("ZSet", lambda value: value.remove_span(0, 9)),
        ("ZSet", lambda value: value.from_distinct(PAIRS)),
    ],
)
def test_a_failed_allocation_changes_and_leaks_nothing(kind, call, allocation_hooks):
    original = getattr(compiled, kind)(PAIRS if kind == "ZSet" else NAMES)
    expected, references = call(original.copy()), sys.getrefcount(LONG)
    value = original.copy()
    for allowed in count():
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                result = call(value)
            finally:
                allocation_hooks.remove_mem_hooks()
            break
        assert value == original
    assert result == expected
    del value, result
    assert sys.getrefcount(LONG) == references


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda: compiled.ListValue(NAMES).delete_at([1, 1]), IndexError),
        (lambda: compiled.ListValue(NAMES).delete_at([521]), IndexError),
        (lambda: compiled.ListValue(NAMES).delete_at([None]), TypeError),
        (lambda: compiled.ListValue().find(b"", 1, 1), IndexError),
        (lambda: compiled.ListValue().trim(0, 1), IndexError),
        (lambda: compiled.ZSet().remove_span(0, 1), IndexError),
        (lambda: compiled.ZSet().items_at([0, 0]), IndexError),
        (lambda: compiled.ZSet.from_distinct([*PAIRS, b"ab"]), TypeError),
        (lambda: compiled.ZSet.from_distinct([*PAIRS, (b"a", None)]), TypeError),
        (lambda: compiled.IndexedSet.from_distinct(NAMES * 2), ValueError),
        (lambda: compiled.select_members(compiled.ZSet(), [NAMES], True), TypeError),
        (lambda: compiled.sort_strings([None], 1), TypeError),
        (lambda: compiled.sort_strings(NAMES, 1, [b""]), ValueError),
        (lambda: compiled.sort_strings(NAMES, 1, None, float), ValueError),
        (lambda: compiled.members_near(compiled.ZSet(), 0, 1, (0,) * 4, None, True), IndexError),
        (lambda: compiled.members_near(compiled.ZSet(), 0, 0, (0,) * 4, ((0, 1e9), 1, 1, 1, True), True), ValueError),
    ],
)
def test_wrong_arguments_raise(call, error):
    with pytest.raises(error):
        call()
