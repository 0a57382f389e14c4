"""The chunked operations return the same results as the equivalent single calls."""

from __future__ import annotations

import itertools
from random import Random

import pytest

from raftkv.util import chunking as module
from raftkv.util.chunking import in_chunks, sorted_in_chunks, unique


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(module, "CHUNK_SIZE", 8)


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 16, 17, 100, 1000])
def test_in_chunks_and_unique(count):
    items = [Random(count).randrange(count + 1) for _ in range(count)]
    parts = list(in_chunks(iter(items)))
    assert list(itertools.chain.from_iterable(parts)) == items
    assert all(0 < len(part) <= 8 for part in parts)
    assert list(unique(iter(items))) == list(dict.fromkeys(items))


@pytest.mark.parametrize("kind", ["random", "sorted", "reversed", "one run after another", "few scores"])
@pytest.mark.parametrize("count", [0, 1, 8, 9, 17, 64, 65, 1000, 3001])
def test_sorted_in_chunks(count, kind):
    rng = Random(count)
    numbers = list(range(count))
    if kind == "random":
        rng.shuffle(numbers)
    elif kind == "reversed":
        numbers.reverse()
    elif kind == "one run after another":
        numbers = numbers[::3] + numbers[1::3] + numbers[2::3]
    items = [(0.5 if kind == "few scores" else float(number), b"%d" % number) for number in numbers]
    assert sorted_in_chunks(iter(items)) == sorted(items)


def test_no_merged_range_is_much_larger_than_a_chunk(monkeypatch):
    sizes = []
    monkeypatch.setattr(module, "sorted", lambda items: sizes.append(len(item := sorted(items))) or item, raising=False)
    numbers = list(range(64))
    Random(1).shuffle(numbers)
    assert sorted_in_chunks((number,) for number in numbers) == [(number,) for number in range(64)]
    assert max(sizes[1:]) <= 2 * 8  # the first call sorts the samples
