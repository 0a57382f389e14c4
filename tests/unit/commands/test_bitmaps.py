"""Bitmap cases that differential tests do not reach: very large strings and chunk boundaries."""

from __future__ import annotations

import time
from random import Random
from typing import Any

import pytest

from raftkv.commands import bitmaps
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.fast import FORM
from raftkv.store.keyspace import Keyspace

CHUNK = bitmaps.CHUNK_BYTES
SIZES = (1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK, 3 * CHUNK + 5)


@pytest.fixture
def ctx() -> Context:
    return Context(Keyspace())


def run(ctx: Context, *args: bytes | str | int) -> Any:
    argv = [word if isinstance(word, bytes) else str(word).encode() for word in args]
    return lookup(argv).function(ctx, argv)


def test_highest_bit_offset(ctx: Context) -> None:
    started = time.thread_time()
    assert run(ctx, "SETBIT", "k", 2**32 - 1, 1) == 0
    assert run(ctx, "STRLEN", "k") == 2**29
    assert run(ctx, "GETBIT", "k", 2**32 - 1) == 1
    assert run(ctx, "BITPOS", "k", 1) == 2**32 - 1
    assert run(ctx, "BITFIELD", "k", "GET", "u8", 2**32 - 1) == [128]
    assert time.thread_time() - started < 60
    with pytest.raises(CommandError, match="bit offset is not an integer or out of range"):
        run(ctx, "SETBIT", "k", 2**32, 1)


@pytest.mark.parametrize("size", SIZES)
def test_results_are_correct_across_chunk_boundaries(ctx: Context, size: int) -> None:
    rng = Random(size)
    one, other, short = rng.randbytes(size), rng.randbytes(size), rng.randbytes(size // 2)
    for key, value in (("a", one), ("b", other), ("c", short)):
        run(ctx, "SET", key, value)
    assert run(ctx, "BITCOUNT", "a") == sum(map(int.bit_count, one))
    assert run(ctx, "BITCOUNT", "a", 3, -2, "BIT") == bin(int.from_bytes(b"\1" + one))[3 + 3 : -1].count("1")
    assert run(ctx, "BITOP", "XOR", "d", "a", "b", "c") == size
    padded = short.ljust(size, b"\0")
    assert run(ctx, "GET", "d") == bytes(x ^ y ^ z for x, y, z in zip(one, other, padded, strict=True))
    assert run(ctx, "BITOP", "NOT", "d", "a") == size
    assert run(ctx, "GET", "d") == bytes(255 - x for x in one)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("bit", [0, 1])
def test_bitpos_finds_a_bit_at_any_offset(ctx: Context, size: int, bit: int) -> None:
    filling = b"\xff\x00"[bit : bit + 1]
    run(ctx, "SET", "k", filling * size)
    assert run(ctx, "BITPOS", "k", bit) == (-1 if bit else 8 * size)
    assert run(ctx, "BITPOS", "k", bit, 0, -1) == -1
    for at in {0, size // 2, size - 1}:
        run(ctx, "SETBIT", "k", 8 * at + 5, bit)
        assert run(ctx, "BITPOS", "k", bit) == 8 * at + 5
        assert run(ctx, "BITPOS", "k", bit, 8 * at + 5, 8 * at + 5, "BIT") == 8 * at + 5
        assert run(ctx, "BITPOS", "k", bit, 8 * at + 6, -1, "BIT") == -1
        run(ctx, "SETBIT", "k", 8 * at + 5, 1 - bit)


def test_no_op_writes_do_not_trigger_watches(ctx: Context) -> None:
    run(ctx, "SET", "k", b"\x80")
    changed: list[bytes] = []
    ctx.db.watched = changed.append
    run(ctx, "SETBIT", "k", 0, 1)
    run(ctx, "SETBIT", "k", 7, 0)
    run(ctx, "BITFIELD", "k", "GET", "u8", 0)
    run(ctx, "BITFIELD", "k", "OVERFLOW", "FAIL", "SET", "u1", 0, 5)
    assert changed == []
    run(ctx, "SETBIT", "k", 8, 0)
    assert changed == [b"k"]


def test_a_changed_string_keeps_its_deadline(ctx: Context) -> None:
    run(ctx, "SET", "k", "v", "PX", 100)
    run(ctx, "SETBIT", "k", 100, 1)
    run(ctx, "BITFIELD", "k", "SET", "u8", 0, 65)
    assert run(ctx, "PTTL", "k") == 100
    run(ctx, "BITOP", "NOT", "k", "k")
    assert run(ctx, "PTTL", "k") == -1


def test_in_place_writes_do_not_alter_earlier_replies(ctx: Context) -> None:
    run(ctx, "SET", "k", b"before")
    earlier_reply = run(ctx, "GET", "k")
    run(ctx, "SETRANGE", "k", 0, "afterw")
    assert (earlier_reply, run(ctx, "GET", "k")) == (b"before", b"afterw")
    hash(run(ctx, "GET", "k"))
    run(ctx, "SETBIT", "k", 7, 0)
    assert {run(ctx, "GET", "k"): 1} == {b"`fterw": 1}


@pytest.mark.skipif(FORM == "python", reason="the Python implementation copies the string")
def test_writes_to_a_large_string_do_not_copy_it(ctx: Context) -> None:
    run(ctx, "SETBIT", "k", 2**32 - 1, 1)
    started = time.thread_time()
    for offset in range(0, 2**32, 2**22):
        run(ctx, "SETBIT", "k", offset, 1)
        run(ctx, "BITFIELD", "k", "INCRBY", "u8", offset + 8, 1)
        run(ctx, "SETRANGE", "k", offset // 8 + 2, "x")
    assert time.thread_time() - started < 20, "copies would take minutes"
