"""Probabilistic types: redis-py's ``bf()``, ``cf()``, ``cms()``, ``topk()`` and ``tdigest()``, with its method and
argument names. Each method returns the result, an awaitable or the pipeline.
"""
# ruff: noqa: A002, N803 -- redis-py's names for arguments

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

from raftkv.client.commands.caller import flags, option
from raftkv.client.conversion import Word, is_ok, report, undecoded


def _pairs(items: Iterable[Word], increments: Iterable[int]) -> Iterable[Word]:
    return (word for pair in zip(items, increments, strict=True) for word in pair)


class _Module:
    _prefix: ClassVar[str]

    def __init__(self, client: Any) -> None:
        self._client = client

    def _call(self, name: str, *words: Word, shape: Any = None) -> Any:
        return self._client._call(f"{self._prefix}.{name}", *words, shape=shape)

    def info(self, key: Word) -> Any:
        """Return the dimensions and counts as a dict, under the names that the server uses."""
        return self._call("INFO", key, shape=report)


class _Filter(_Module):
    def exists(self, key: Word, item: Word) -> Any:
        """Return whether an item may be present."""
        return self._call("EXISTS", key, item)

    def mexists(self, key: Word, *items: Word) -> Any:
        """Return whether each item may be present."""
        return self._call("MEXISTS", key, *items)

    def scandump(self, key: Word, iter: int) -> Any:
        """Return the next iterator and chunk. The iterator is 0 first and last."""
        return self._call("SCANDUMP", key, iter, shape=undecoded)

    def loadchunk(self, key: Word, iter: int, data: bytes) -> Any:
        """Restore a result of `scandump`."""
        return self._call("LOADCHUNK", key, iter, data, shape=is_ok)


class Bloom(_Filter):
    """The commands of Bloom filters."""

    _prefix = "BF"

    def create(
        self, key: Word, errorRate: float, capacity: int, expansion: int | None = None, noScale: bool | None = None
    ) -> Any:
        """Create an empty filter. `reserve` is the same."""
        options = [*option("EXPANSION", expansion), *flags(nonscaling=bool(noScale))]
        return self._call("RESERVE", key, errorRate, capacity, *options, shape=is_ok)

    reserve = create

    def add(self, key: Word, item: Word) -> Any:
        """Add an item, and return whether it is certainly new."""
        return self._call("ADD", key, item)

    def madd(self, key: Word, *items: Word) -> Any:
        """Like `add`, for several items."""
        return self._call("MADD", key, *items)

    def insert(
        self,
        key: Word,
        items: Iterable[Word],
        capacity: int | None = None,
        error: float | None = None,
        noCreate: bool | None = None,
        expansion: int | None = None,
        noScale: bool | None = None,
    ) -> Any:
        """Like `madd`, with the settings for a new filter."""
        options = [*option("CAPACITY", capacity), *option("ERROR", error), *option("EXPANSION", expansion)]
        options += flags(nocreate=bool(noCreate), nonscaling=bool(noScale))
        return self._call("INSERT", key, *options, "ITEMS", *items)

    def card(self, key: Word) -> Any:
        """Return the number of items that were accepted as new."""
        return self._call("CARD", key)


class Cuckoo(_Filter):
    """The commands of cuckoo filters."""

    _prefix = "CF"

    def create(
        self,
        key: Word,
        capacity: int,
        expansion: int | None = None,
        bucket_size: int | None = None,
        max_iterations: int | None = None,
    ) -> Any:
        """Create an empty filter. `reserve` is the same."""
        options = [*option("EXPANSION", expansion), *option("BUCKETSIZE", bucket_size)]
        return self._call("RESERVE", key, capacity, *options, *option("MAXITERATIONS", max_iterations), shape=is_ok)

    reserve = create

    def add(self, key: Word, item: Word) -> Any:
        """Add a copy of an item."""
        return self._call("ADD", key, item)

    def addnx(self, key: Word, item: Word) -> Any:
        """Add an item unless it may be present, and return whether it was added."""
        return self._call("ADDNX", key, item)

    def insert(
        self, key: Word, items: Iterable[Word], capacity: int | None = None, nocreate: bool | None = None
    ) -> Any:
        """Add items, and return whether there was room for each."""
        options = [*option("CAPACITY", capacity), *flags(nocreate=bool(nocreate))]
        return self._call("INSERT", key, *options, "ITEMS", *items)

    def insertnx(
        self, key: Word, items: Iterable[Word], capacity: int | None = None, nocreate: bool | None = None
    ) -> Any:
        """Return 1 for each item that was added, 0 if it may be present, and -1 if there was no room."""
        options = [*option("CAPACITY", capacity), *flags(nocreate=bool(nocreate))]
        return self._call("INSERTNX", key, *options, "ITEMS", *items)

    def delete(self, key: Word, item: Word) -> Any:
        """Delete one copy of an item, and return whether there was one."""
        return self._call("DEL", key, item)

    def count(self, key: Word, item: Word) -> Any:
        """Return an upper bound on the copies of an item."""
        return self._call("COUNT", key, item)


class CountMin(_Module):
    """The commands of count-min sketches."""

    _prefix = "CMS"

    def initbydim(self, key: Word, width: int, depth: int) -> Any:
        """Create a sketch with the given dimensions."""
        return self._call("INITBYDIM", key, width, depth, shape=is_ok)

    def initbyprob(self, key: Word, error: float, probability: float) -> Any:
        """Create a sketch that is off by more than ``error`` times the total count only with ``probability``."""
        return self._call("INITBYPROB", key, error, probability, shape=is_ok)

    def incrby(self, key: Word, items: Iterable[Word], increments: Iterable[int]) -> Any:
        """Add to the count of each item, and return the estimates."""
        return self._call("INCRBY", key, *_pairs(items, increments))

    def query(self, key: Word, *items: Word) -> Any:
        """Return the estimated count of each item."""
        return self._call("QUERY", key, *items)

    def merge(self, destKey: Word, numKeys: int, srcKeys: Iterable[Word], weights: Iterable[Word] = ()) -> Any:
        """Overwrite an existing sketch with the weighted sum of others."""
        weighted: list[Word] = ["WEIGHTS", *given] if (given := [*weights]) else []
        return self._call("MERGE", destKey, numKeys, *srcKeys, *weighted, shape=is_ok)


class TopK(_Module):
    """The commands of top-k sketches."""

    _prefix = "TOPK"

    def reserve(self, key: Word, k: int, width: int = 8, depth: int = 7, decay: float = 0.9) -> Any:
        """Create a sketch for the ``k`` most frequent items."""
        return self._call("RESERVE", key, k, width, depth, decay, shape=is_ok)

    def add(self, key: Word, *items: Word) -> Any:
        """Count items. Return for each the item that it expelled from the list, or None."""
        return self._call("ADD", key, *items)

    def incrby(self, key: Word, items: Iterable[Word], increments: Iterable[int]) -> Any:
        """Like `add`, with a count for each item."""
        return self._call("INCRBY", key, *_pairs(items, increments))

    def query(self, key: Word, *items: Word) -> Any:
        """Return whether each item is in the list."""
        return self._call("QUERY", key, *items)

    def count(self, key: Word, *items: Word) -> Any:
        """Return the estimated count of each item."""
        return self._call("COUNT", key, *items)

    def list(self, key: Word, withcount: bool = False) -> Any:
        """Return the most frequent items first. With ``withcount``, each is followed by its count."""
        return self._call("LIST", key, *flags(withcount=withcount))


class TDigest(_Module):
    """The commands of t-digests. The estimates for an empty digest are NaN, and its ranks are -2."""

    _prefix = "TDIGEST"

    def create(self, key: Word, compression: int = 100) -> Any:
        """Create an empty digest."""
        return self._call("CREATE", key, "COMPRESSION", compression, shape=is_ok)

    def reset(self, key: Word) -> Any:
        """Remove all observations."""
        return self._call("RESET", key, shape=is_ok)

    def add(self, key: Word, values: Iterable[float]) -> Any:
        """Add observations."""
        return self._call("ADD", key, *values, shape=is_ok)

    def merge(
        self, destination_key: Word, num_keys: int, *keys: Word, compression: int | None = None, override: bool = False
    ) -> Any:
        """Add the observations of other digests. ``override`` empties the destination first."""
        options = [*option("COMPRESSION", compression), *flags(override=override)]
        return self._call("MERGE", destination_key, num_keys, *keys, *options, shape=is_ok)

    def min(self, key: Word) -> Any:
        """Return the smallest observation."""
        return self._call("MIN", key)

    def max(self, key: Word) -> Any:
        """Return the largest observation."""
        return self._call("MAX", key)

    def quantile(self, key: Word, quantile: float, *quantiles: float) -> Any:
        """Return the value at each quantile."""
        return self._call("QUANTILE", key, quantile, *quantiles)

    def cdf(self, key: Word, value: float, *values: float) -> Any:
        """Return the fraction of the observations below each value."""
        return self._call("CDF", key, value, *values)

    def trimmed_mean(self, key: Word, low_cut_quantile: float, high_cut_quantile: float) -> Any:
        """Return the mean of the observations between two quantiles."""
        return self._call("TRIMMED_MEAN", key, low_cut_quantile, high_cut_quantile)

    def rank(self, key: Word, value: float, *values: float) -> Any:
        """Return the number of observations below each value, or -1 below the smallest."""
        return self._call("RANK", key, value, *values)

    def revrank(self, key: Word, value: float, *values: float) -> Any:
        """Return the number of observations above each value, or -1 above the largest."""
        return self._call("REVRANK", key, value, *values)

    def byrank(self, key: Word, rank: int, *ranks: int) -> Any:
        """Return the observation at each rank, where 0 is the smallest."""
        return self._call("BYRANK", key, rank, *ranks)

    def byrevrank(self, key: Word, rank: int, *ranks: int) -> Any:
        """Return the observation at each rank, where 0 is the largest."""
        return self._call("BYREVRANK", key, rank, *ranks)


class HasProbabilistic:
    """Provides ``bf()`` and the like, which do no I/O and are therefore the same in all clients and pipelines."""

    def bf(self) -> Bloom:
        """Return the commands of Bloom filters: ``db.bf().add("seen", "ada")``."""
        return Bloom(self)

    def cf(self) -> Cuckoo:
        """Return the commands of cuckoo filters."""
        return Cuckoo(self)

    def cms(self) -> CountMin:
        """Return the commands of count-min sketches."""
        return CountMin(self)

    def topk(self) -> TopK:
        """Return the commands of top-k sketches."""
        return TopK(self)

    def tdigest(self) -> TDigest:
        """Return the commands of t-digests."""
        return TDigest(self)
