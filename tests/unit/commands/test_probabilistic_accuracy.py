"""The error bounds of the probabilistic types, on seeded data. A bound on a rate allows for sampling error."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from random import Random

import pytest

from tests.repetition import scaled, soak_after
from tests.unit.commands.json_nodes import Node

every_seed = pytest.mark.parametrize("seed", soak_after(1, range(scaled(10))))


def distinct(rng, count):
    return [rng.randbytes(rng.randint(8, 20)) for _ in range(count)]


def zipf(rng, count, universe):
    items = distinct(rng, universe)
    return rng.choices(items, [1 / rank for rank in range(1, universe + 1)], k=count)


def allowed(rate, trials):
    """Return the number of events that is four standard deviations above the mean."""
    return rate * trials + 4 * math.sqrt(rate * (1 - rate) * trials)


@every_seed
@pytest.mark.parametrize("rate", [0.1, 0.01])
@pytest.mark.parametrize("options", ["4000 NONSCALING", "250 EXPANSION 2"])
def test_a_bloom_filter_keeps_its_error_rate_as_it_grows(seed, rate, options):
    rng, node = Random(seed), Node()
    node(f"BF.RESERVE k {rate} {options}")
    added = distinct(rng, 3750)
    node("BF.MADD", "k", *added)
    assert all(node("BF.MEXISTS", "k", *added))
    assert rate * 1000 < sum(node("BF.MEXISTS", "k", *distinct(rng, 6000))) < allowed(rate, 6000)


@every_seed
@pytest.mark.parametrize("bucket_size", [1, 2, 4])
def test_a_cuckoo_filter_errs_by_its_buckets_and_loses_nothing_to_deletions(seed, bucket_size):
    rng, node = Random(seed), Node()
    node(f"CF.RESERVE k 1024 BUCKETSIZE {bucket_size} EXPANSION 2")
    added = distinct(rng, 2000)
    node("CF.INSERT", "k", "ITEMS", *added)
    filters = node("CF.INFO k")["Number of filters"]
    assert sum(node("CF.MEXISTS", "k", *distinct(rng, 3000))) < allowed(filters * 2 * bucket_size / 255, 3000)
    assert all(node.apply(*(["CF.DEL", "k", item] for item in added[200:])))
    assert all(node("CF.MEXISTS", "k", *added[:200]))
    assert all(
        node.apply(*(["CF.DEL", "k", item] for item in added[10:200]))
    )  # one item in full buckets keeps a filter
    assert node("CF.INFO k")["Number of filters"] < filters


@every_seed
def test_a_count_min_sketch_is_never_too_low_and_seldom_too_high(seed):
    rng, node, error, probability = Random(seed), Node(), 0.002, 0.05
    stream = zipf(rng, 40_000, 3000)
    for key, half in (("a", stream[::2]), ("b", stream[1::2])):
        node("CMS.INITBYPROB", key, error, probability)
        node("CMS.INCRBY", key, *(word for pair in Counter(half).items() for word in pair))
    node("CMS.MERGE a 2 a b")
    counts = Counter(stream)
    excess = [found - true for found, true in zip(node("CMS.QUERY", "a", *counts), counts.values(), strict=True)]
    assert min(excess) >= 0
    assert sum(amount > error * len(stream) for amount in excess) <= probability * len(counts)


@every_seed
@pytest.mark.parametrize("amount", [1, 20])
def test_a_top_k_sketch_finds_the_most_frequent_items(seed, amount):
    rng, node = Random(seed), Node()
    stream = zipf(rng, 8000, 2000)
    node("TOPK.RESERVE k 10 200 4 0.9")
    node("TOPK.INCRBY", "k", *(word for item in stream for word in (item, amount)))
    counts, listed = Counter(stream), node("TOPK.LIST k WITHCOUNT")
    assert len({item for item, _ in counts.most_common(10)} & set(listed[::2])) >= 9
    for item, estimate in zip(listed[::2], listed[1::2], strict=True):
        assert 0.9 * amount * counts[item] <= estimate <= amount * counts[item]


def test_one_large_increment_decays_like_as_many_single_ones():
    def mean_count(words):
        node, calls = (
            Node(),
            ["DEL k", "TOPK.RESERVE k 2 1 1 0.8", "TOPK.INCRBY k old 12", words, "TOPK.COUNT k old new"],
        )
        counts = node.apply(*calls * 300)[4::5]
        return math.fsum(old - new for old, new in counts) / len(counts)

    assert mean_count("TOPK.INCRBY k new 60") == pytest.approx(mean_count("TOPK.ADD k" + " new" * 60), abs=3)


@every_seed
@pytest.mark.parametrize("shape", ["uniform", "skewed", "sorted", "merged"])
def test_a_t_digest_is_most_accurate_in_the_tails(seed, shape):
    rng, node = Random(seed), Node()
    values = [rng.lognormvariate(0, 2) if shape == "skewed" else rng.random() for _ in range(20_000)]
    ordered = sorted(values)
    parts = [values[::2], values[1::2]] if shape == "merged" else [ordered if shape == "sorted" else values]
    for key, part in enumerate(parts):
        node.apply(f"TDIGEST.CREATE {key}", ["TDIGEST.ADD", key, *part])
    node("TDIGEST.MERGE", "k", len(parts), *range(len(parts)))
    for quantile, error in {0.001: 0.0005, 0.01: 0.002, 0.5: 0.03, 0.99: 0.002, 0.999: 0.0005}.items():
        rank = bisect_left(ordered, node("TDIGEST.QUANTILE", "k", quantile)[0])
        assert rank / len(values) == pytest.approx(quantile, abs=error)
        assert node("TDIGEST.CDF", "k", ordered[int(quantile * len(values))])[0] == pytest.approx(quantile, abs=error)
