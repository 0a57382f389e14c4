# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Sorted set commands for range queries and for combining sets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, overload

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Word, Words, flatten, pairs, with_count

Aggregate = Literal["SUM", "MIN", "MAX"]


class SortedSetRangeCommands(Caller[T]):
    """Sorted set range commands. The ``..._with_scores`` methods return (member, score) pairs.

    Bounds are written as for ``zcount`` and ``zlexcount``.
    """

    @overload
    def zrange(
        self,
        key: Word,
        start: int,
        stop: int,
        desc: bool = False,
        withscores: Literal[False] = False,
        *,
        rev: bool = False,
    ) -> list[T]: ...
    @overload
    def zrange(
        self, key: Word, start: int, stop: int, desc: bool = False, *, withscores: Literal[True], rev: bool = False
    ) -> list[tuple[T, float]]: ...
    def zrange(
        self, key: Word, start: int, stop: int, desc: bool = False, withscores: bool = False, *, rev: bool = False
    ) -> list[T] | list[tuple[T, float]]:
        """Return the members at ranks ``start`` to ``stop``, inclusive. ``desc`` or ``rev`` reverses the order."""
        if withscores:
            return self.zrange_with_scores(key, start, stop, rev=rev or desc)
        return self._call("ZRANGE", key, start, stop, *flags(rev=rev or desc))

    def zrange_with_scores(self, key: Word, start: int, stop: int, *, rev: bool = False) -> list[tuple[T, float]]:
        """Like :meth:`zrange`, with scores."""
        return self._call("ZRANGE", key, start, stop, *flags(rev=rev), "WITHSCORES", shape=pairs)

    @overload
    def zrevrange(self, key: Word, start: int, stop: int, withscores: Literal[False] = False) -> list[T]: ...
    @overload
    def zrevrange(self, key: Word, start: int, stop: int, withscores: Literal[True]) -> list[tuple[T, float]]: ...
    def zrevrange(self, key: Word, start: int, stop: int, withscores: bool = False) -> list[T] | list[tuple[T, float]]:
        """Return the members at ranks ``start`` to ``stop``, counted from the highest score."""
        return self.zrevrange_with_scores(key, start, stop) if withscores else self._call("ZREVRANGE", key, start, stop)

    def zrevrange_with_scores(self, key: Word, start: int, stop: int) -> list[tuple[T, float]]:
        """Like :meth:`zrevrange`, with scores."""
        return self._call("ZREVRANGE", key, start, stop, "WITHSCORES", shape=pairs)

    @overload
    def zrangebyscore(
        self,
        key: Word,
        low: Word,
        high: Word,
        start: int | None = None,
        num: int | None = None,
        withscores: Literal[False] = False,
        *,
        offset: int = 0,
        count: int = -1,
    ) -> list[T]: ...
    @overload
    def zrangebyscore(
        self,
        key: Word,
        low: Word,
        high: Word,
        start: int | None = None,
        num: int | None = None,
        *,
        withscores: Literal[True],
        offset: int = 0,
        count: int = -1,
    ) -> list[tuple[T, float]]: ...
    def zrangebyscore(
        self,
        key: Word,
        low: Word,
        high: Word,
        start: int | None = None,
        num: int | None = None,
        withscores: bool = False,
        *,
        offset: int = 0,
        count: int = -1,
    ) -> list[T] | list[tuple[T, float]]:
        """Return the members with scores from ``low`` to ``high``.

        ``start`` and ``num`` are aliases of ``offset`` and ``count``.
        """
        offset, count = offset if start is None else start, count if num is None else num
        if withscores:
            return self.zrangebyscore_with_scores(key, low, high, offset=offset, count=count)
        return self._call("ZRANGEBYSCORE", key, low, high, "LIMIT", offset, count)

    def zrangebyscore_with_scores(
        self, key: Word, low: Word, high: Word, *, offset: int = 0, count: int = -1
    ) -> list[tuple[T, float]]:
        """Like :meth:`zrangebyscore`, with scores."""
        return self._call("ZRANGEBYSCORE", key, low, high, "WITHSCORES", "LIMIT", offset, count, shape=pairs)

    @overload
    def zrevrangebyscore(
        self,
        key: Word,
        high: Word,
        low: Word,
        start: int | None = None,
        num: int | None = None,
        withscores: Literal[False] = False,
        *,
        offset: int = 0,
        count: int = -1,
    ) -> list[T]: ...
    @overload
    def zrevrangebyscore(
        self,
        key: Word,
        high: Word,
        low: Word,
        start: int | None = None,
        num: int | None = None,
        *,
        withscores: Literal[True],
        offset: int = 0,
        count: int = -1,
    ) -> list[tuple[T, float]]: ...
    def zrevrangebyscore(
        self,
        key: Word,
        high: Word,
        low: Word,
        start: int | None = None,
        num: int | None = None,
        withscores: bool = False,
        *,
        offset: int = 0,
        count: int = -1,
    ) -> list[T] | list[tuple[T, float]]:
        """Return the members with scores from ``high`` down to ``low``.

        ``start`` and ``num`` are aliases of ``offset`` and ``count``.
        """
        offset, count = offset if start is None else start, count if num is None else num
        if withscores:
            return self.zrevrangebyscore_with_scores(key, high, low, offset=offset, count=count)
        return self._call("ZREVRANGEBYSCORE", key, high, low, "LIMIT", offset, count)

    def zrevrangebyscore_with_scores(
        self, key: Word, high: Word, low: Word, *, offset: int = 0, count: int = -1
    ) -> list[tuple[T, float]]:
        """Like :meth:`zrevrangebyscore`, with scores."""
        return self._call("ZREVRANGEBYSCORE", key, high, low, "WITHSCORES", "LIMIT", offset, count, shape=pairs)

    def zrangebylex(self, key: Word, low: Word, high: Word, *, offset: int = 0, count: int = -1) -> list[T]:
        """Return the members from ``low`` to ``high`` in lexicographic order. All scores must be equal."""
        return self._call("ZRANGEBYLEX", key, low, high, "LIMIT", offset, count)

    def zrevrangebylex(self, key: Word, high: Word, low: Word, *, offset: int = 0, count: int = -1) -> list[T]:
        """Return the members from ``high`` down to ``low`` in lexicographic order. All scores must be equal."""
        return self._call("ZREVRANGEBYLEX", key, high, low, "LIMIT", offset, count)

    def zrangestore(
        self,
        destination: Word,
        source: Word,
        start: Word,
        stop: Word,
        *,
        by: Literal["SCORE", "LEX"] | None = None,
        rev: bool = False,
    ) -> int:
        """Store a range by rank, score or lexicographic order, and return its size."""
        words = [f"BY{by}"] if by else []
        return self._call("ZRANGESTORE", destination, source, start, stop, *words, *flags(rev=rev))

    def zinter(self, *keys: Words) -> list[T]:
        """Return the intersection of the sets."""
        return self._call("ZINTER", *sources(keys))

    def zinter_with_scores(
        self, *keys: Words, weights: Sequence[float] = (), aggregate: Aggregate | None = None
    ) -> list[tuple[T, float]]:
        """Return the intersection of the sets, with aggregated scores."""
        return self._call("ZINTER", *sources(keys, weights, aggregate), "WITHSCORES", shape=pairs)

    def zunion(self, *keys: Words) -> list[T]:
        """Return the union of the sets."""
        return self._call("ZUNION", *sources(keys))

    def zunion_with_scores(
        self, *keys: Words, weights: Sequence[float] = (), aggregate: Aggregate | None = None
    ) -> list[tuple[T, float]]:
        """Return the union of the sets, with aggregated scores."""
        return self._call("ZUNION", *sources(keys, weights, aggregate), "WITHSCORES", shape=pairs)

    def zdiff(self, *keys: Words) -> list[T]:
        """Return the members of the first set that are in none of the other sets."""
        return self._call("ZDIFF", *sources(keys))

    def zdiff_with_scores(self, *keys: Words) -> list[tuple[T, float]]:
        """Like :meth:`zdiff`, with scores."""
        return self._call("ZDIFF", *sources(keys), "WITHSCORES", shape=pairs)

    def zinterstore(
        self, destination: Word, *keys: Words, weights: Sequence[float] = (), aggregate: Aggregate | None = None
    ) -> int:
        """Store the result of :meth:`zinter_with_scores`, and return its size."""
        return self._call("ZINTERSTORE", destination, *sources(keys, weights, aggregate))

    def zunionstore(
        self, destination: Word, *keys: Words, weights: Sequence[float] = (), aggregate: Aggregate | None = None
    ) -> int:
        """Store the result of :meth:`zunion_with_scores`, and return its size."""
        return self._call("ZUNIONSTORE", destination, *sources(keys, weights, aggregate))

    def zdiffstore(self, destination: Word, *keys: Words) -> int:
        """Store the result of :meth:`zdiff_with_scores`, and return its size."""
        return self._call("ZDIFFSTORE", destination, *sources(keys))

    def zintercard(self, *keys: Words, limit: int | None = None) -> int:
        """Return the size of the intersection, counting no further than ``limit``."""
        return self._call("ZINTERCARD", *with_count(keys), *option("LIMIT", limit))


def sources(
    keys: Sequence[Words | Mapping[Any, float]], weights: Sequence[float] = (), aggregate: str | None = None
) -> list[Word]:
    """Build the numkeys, key, WEIGHTS and AGGREGATE arguments. ``keys`` may be one mapping from key to weight."""
    if len(keys) == 1 and isinstance(keys[0], Mapping):
        weights = list(keys[0].values())
    names = flatten(keys)
    given: list[Word] = ["WEIGHTS", *weights] if weights else []
    return [len(names), *names, *given, *option("AGGREGATE", aggregate)]
