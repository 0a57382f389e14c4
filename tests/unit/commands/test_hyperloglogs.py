"""HyperLogLog cases that random commands do not reach: large counts, both encodings, and interchange with Redis."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.fast import plain_sketches
from raftkv.fast.containers.registers import REGISTERS
from raftkv.store import hyperloglog
from raftkv.store.hyperloglog import EMPTY
from raftkv.store.keyspace import Keyspace
from tests.differential.harness import redis_server
from tests.differential.resp import Connection
from tests.programs import needs


@pytest.fixture
def ctx() -> Context:
    return Context(Keyspace())


def run(ctx: Context, *words: bytes | str | int) -> Any:
    argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return lookup(argv).function(ctx, argv)


@pytest.mark.parametrize("count", [1, 100, 3000, 30_000, 300_000])
def test_estimate_is_within_three_percent(ctx: Context, count: int) -> None:
    for start in range(0, count, 10_000):
        run(ctx, "PFADD", "k", *range(start, min(start + 10_000, count)))
    assert abs(run(ctx, "PFCOUNT", "k") - count) <= 0.03 * count
    assert run(ctx, "PFADD", "k", *range(min(count, 1000))) == 0


@settings(deadline=None)
@given(st.integers(0))
def test_merge_takes_the_maximum_of_each_register(seed: int) -> None:
    rng = Random(seed)
    one, other = (bytes(rng.choices(range(64), k=REGISTERS)) for _ in range(2))
    dense = hyperloglog.merge(hyperloglog.to_dense(EMPTY), bytearray(other))
    assert hyperloglog.merge_into(bytearray(one), dense) == bytes(map(max, one, other))


@settings(deadline=None)
@given(st.lists(st.binary(max_size=6), max_size=300), st.lists(st.binary(max_size=6), max_size=300))
def test_encodings_agree_and_merging_equals_adding_all_elements(some: list[bytes], others: list[bytes]) -> None:
    sparse, dense = EMPTY, hyperloglog.to_dense(EMPTY)
    for item in some:
        before = sparse, dense
        sparse, dense = (hyperloglog.add(value, [item]) for value in before)
        assert (sparse is before[0]) == (dense is before[1])
    assert hyperloglog.registers_of(sparse) == hyperloglog.registers_of(dense)
    assert hyperloglog.count(hyperloglog.stale(sparse)) == hyperloglog.count(hyperloglog.stale(dense))
    merged = hyperloglog.merge(sparse, hyperloglog.registers_of(hyperloglog.add(EMPTY, others)))
    assert hyperloglog.registers_of(merged) == hyperloglog.registers_of(hyperloglog.add(dense, others))


def test_pfcount_and_repeated_pfadd_change_nothing(ctx: Context) -> None:
    run(ctx, "PFADD", "k", "a", "b")
    before, changed = run(ctx, "GET", "k"), []
    ctx.db.watched = changed.append
    assert (run(ctx, "PFCOUNT", "k"), run(ctx, "PFADD", "k", "a"), changed) == (2, 0, [])
    assert run(ctx, "GET", "k") == before


@needs("redis-server")
def test_sketches_are_interchangeable_with_redis(ctx: Context, tmp_path: Path) -> None:
    """The bytes match Redis at every step, including the switch to dense, while each side continues from the other's
    string.
    """
    rng = Random(1)
    with redis_server(tmp_path) as port:
        redis = Connection(port)
        for number in range(60):
            words = [b"%d" % rng.randrange(1 << 20) for _ in range(50)]
            expected = [
                reply for _, reply in redis.request([[b"PFADD", b"k", *words], [b"GET", b"k"], [b"PFCOUNT", b"k"]])
            ]
            ours = [run(ctx, "PFADD", "k", *words), run(ctx, "GET", "k"), run(ctx, "PFCOUNT", "k")]
            assert (ours[0], ours[2]) == (expected[0], expected[2]), number
            assert ours[1][:8] + ours[1][16:] == expected[1][:8] + expected[1][16:], number  # ignore the cached count
            if number % 7 == 0:
                redis.request([[b"SET", b"k", ours[1]]])
            elif number % 7 == 3:
                run(ctx, "SET", "k", expected[1])
        assert run(ctx, "PFDEBUG", "ENCODING", "k") == "dense"
        redis.close()


@pytest.mark.parametrize("seed", range(20))
def test_a_sparse_merge_reads_on_and_gives_the_bytes_of_single_changes(seed: int, monkeypatch) -> None:
    rng, registers, visited, locate = Random(seed), bytearray(REGISTERS), [], plain_sketches.locate
    span = rng.choice((1500, REGISTERS))
    for _ in range(600):
        registers[rng.randrange(span)] = rng.choice((1, 1, 2, 3))
    updates = [rng.randrange(span) << 6 | rng.choice((1, 2)) for _ in range(300)]
    expected = before = hyperloglog.raise_sketch(EMPTY, updates)[0]
    for register, length in enumerate(registers):
        if length:
            expected, _ = hyperloglog.raise_sketch(expected, [register << 6 | length])
    assert hyperloglog.merge(before, registers) == expected

    def counting(data, start, register):
        found = locate(data, start, register)
        visited.append(found[1] - start)
        return found

    monkeypatch.setattr(plain_sketches, "locate", counting)
    monkeypatch.setattr(hyperloglog, "raise_sketch", plain_sketches.raise_sketch)
    assert hyperloglog.merge(before, registers) == expected
    assert sum(visited) < 30 * len(expected)
