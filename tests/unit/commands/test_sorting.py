"""SORT orders ties, which Redis leaves unspecified, the same way on every replica, and sorts long lists in steps."""

from __future__ import annotations

import time
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.fast import ListValue
from raftkv.store.keyspace import Keyspace
from raftkv.util import chunking


@pytest.fixture
def ctx() -> Context:
    return Context(Keyspace())


def run(ctx: Context, *words: bytes | str | int) -> Any:
    argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return lookup(argv).function(ctx, argv)


@settings(deadline=None)
@given(
    st.lists(st.integers(-50, 50).map(lambda number: b"%d" % number), max_size=40),
    st.integers(0, 45),
    st.integers(0, 45),
)
def test_numeric_and_alpha_order(elements: list[bytes], start: int, count: int) -> None:
    ctx = Context(Keyspace())
    ctx.db.store(b"k", ListValue(elements))
    limit = ("LIMIT", start, count)
    assert run(ctx, "SORT", "k", *limit) == sorted(elements, key=int)[start : start + count]
    assert run(ctx, "SORT", "k", "ALPHA", "DESC") == sorted(elements, reverse=True)
    assert run(ctx, "SORT_RO", "k", "BY", "x", "DESC", *limit) == elements[::-1][start : start + count]


def test_constant_by_pattern_keeps_sorted_set_order(ctx: Context) -> None:
    run(ctx, "ZADD", "k", 3, "a", 1, "b", 2, "c", 0, "d")
    assert run(ctx, "SORT", "k", "BY", "x") == [b"d", b"b", b"c", b"a"]
    assert run(ctx, "SORT", "k", "BY", "x", "DESC", "LIMIT", 1, 2) == [b"c", b"b"]


def test_ties_are_ordered_by_element(ctx: Context) -> None:
    run(ctx, "SADD", "one", "b", "c", "a", "d")
    run(ctx, "SADD", "other", "d", "c", "b", "a")
    run(ctx, "MSET", "w_a", "same", "w_b", "same", "w_c", "")
    for key in ("one", "other"):
        assert run(ctx, "SORT", key, "BY", "w_*", "ALPHA") == [b"d", b"c", b"a", b"b"]
        assert run(ctx, "SORT", key, "BY", "none", "STORE", "kept") == 4
        assert run(ctx, "LRANGE", "kept", 0, -1) == [b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize("word", ["1e400", "1e-320", "nan", "x", " "])
def test_invalid_numbers_are_rejected_and_change_nothing(ctx: Context, word: str) -> None:
    run(ctx, "RPUSH", "k", 1, word)
    run(ctx, "SET", "kept", "v")
    with pytest.raises(CommandError, match="One or more scores can't be converted into double"):
        run(ctx, "SORT", "k", "STORE", "kept")
    assert run(ctx, "GET", "kept") == b"v"


@pytest.mark.extended
def test_a_long_list_is_sorted_in_steps(ctx: Context) -> None:
    count = 5 * chunking.CHUNK_SIZE
    elements = [b"%d" % (number * 7919 % count) for number in range(count)]
    ctx.db.store(b"k", ListValue(elements))
    started = time.thread_time()
    assert run(ctx, "SORT", "k", "DESC", "STORE", "sorted") == count
    assert time.thread_time() - started < 5
    assert run(ctx, "LRANGE", "sorted", 0, 2) == [b"%d" % (count - number) for number in (1, 2, 3)]
    assert run(ctx, "SORT", "k", "LIMIT", 5, 2) == [b"5", b"6"]
