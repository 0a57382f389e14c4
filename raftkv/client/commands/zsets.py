# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Sorted set commands for updates and single-member queries. Range queries are in :mod:`zranges`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Word, Words, cursor_of_scores, flatten, number, pairs, popped_scores


class SortedSetCommands(Caller[T]):
    """Commands on sorted sets, whose members are ordered by score and then bytewise."""

    def zadd(
        self,
        key: Word,
        scores: Mapping[Any, float],
        *,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
        ch: bool = False,
    ) -> int:
        """Add members or update their scores. Return how many are new or, with ``ch``, new or changed."""
        words = [word for member, score in scores.items() for word in (score, member)]
        return self._call("ZADD", key, *flags(nx=nx, xx=xx, gt=gt, lt=lt, ch=ch), *words)

    def zadd_incr(
        self,
        key: Word,
        member: Word,
        amount: float,
        *,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
    ) -> float | None:
        """Add to a score (ZADD ... INCR). Return the new score, or None if a condition prevented the update."""
        return self._call("ZADD", key, *flags(nx=nx, xx=xx, gt=gt, lt=lt), "INCR", amount, member, shape=number)

    def zincrby(self, key: Word, amount: float, member: Word) -> float:
        """Add to a member's score, and return the new score."""
        return self._call("ZINCRBY", key, amount, member, shape=float)

    def zrem(self, key: Word, *members: Word) -> int:
        """Remove members, and return how many existed."""
        return self._call("ZREM", key, *members)

    def zcard(self, key: Word) -> int:
        """Return the number of members."""
        return self._call("ZCARD", key)

    def zscore(self, key: Word, member: Word) -> float | None:
        """Return the score of a member."""
        return self._call("ZSCORE", key, member, shape=number)

    def zmscore(self, key: Word, *members: Words) -> list[float | None]:
        """Return the scores of several members, in order."""
        return self._call("ZMSCORE", key, *flatten(members))

    def zrank(self, key: Word, member: Word) -> int | None:
        """Return a member's rank, where 0 is the lowest score."""
        return self._call("ZRANK", key, member)

    def zrevrank(self, key: Word, member: Word) -> int | None:
        """Return a member's rank, where 0 is the highest score."""
        return self._call("ZREVRANK", key, member)

    def zcount(self, key: Word, low: Word, high: Word) -> int:
        """Count the members with scores from ``low`` to ``high``. ``"(1"`` is exclusive; ``"-inf"`` is unbounded."""
        return self._call("ZCOUNT", key, low, high)

    def zlexcount(self, key: Word, low: Word, high: Word) -> int:
        """Count the members between lexicographic bounds (``"[a"``, ``"(a"``, ``"-"``, ``"+"``), given equal scores."""
        return self._call("ZLEXCOUNT", key, low, high)

    def zpopmin(self, key: Word, count: int = 1) -> list[tuple[T, float]]:
        """Remove and return the members with the lowest scores."""
        return self._call("ZPOPMIN", key, count, shape=pairs)

    def zpopmax(self, key: Word, count: int = 1) -> list[tuple[T, float]]:
        """Remove and return the members with the highest scores."""
        return self._call("ZPOPMAX", key, count, shape=pairs)

    def zmpop(self, *keys: Word, highest: bool = False, count: int = 1) -> tuple[T, list[tuple[T, float]]] | None:
        """Pop from the first non-empty set in ``keys``, and return its key and the popped members."""
        end = "MAX" if highest else "MIN"
        return self._call("ZMPOP", len(keys), *keys, end, "COUNT", count, shape=popped_scores)

    def zrandmember(self, key: Word) -> T | None:
        """Return a random member."""
        return self._call("ZRANDMEMBER", key)

    def zrandmember_many(self, key: Word, count: int) -> list[T]:
        """Return up to ``count`` random members. A negative count returns exactly that many and allows repeats."""
        return self._call("ZRANDMEMBER", key, count)

    def zremrangebyrank(self, key: Word, start: int, stop: int) -> int:
        """Remove the members at ranks ``start`` to ``stop``, and return how many were removed."""
        return self._call("ZREMRANGEBYRANK", key, start, stop)

    def zremrangebyscore(self, key: Word, low: Word, high: Word) -> int:
        """Remove the members with scores from ``low`` to ``high``, and return how many were removed."""
        return self._call("ZREMRANGEBYSCORE", key, low, high)

    def zremrangebylex(self, key: Word, low: Word, high: Word) -> int:
        """Remove the members in a lexicographic range, and return how many were removed."""
        return self._call("ZREMRANGEBYLEX", key, low, high)

    def zscan(
        self, key: Word, cursor_: int = 0, *, match: Word | None = None, count: int | None = None
    ) -> tuple[int, list[tuple[T, float]]]:
        """Return the next cursor (0 at the end) and a batch of members with their scores."""
        words = [*option("MATCH", match), *option("COUNT", count)]
        return self._call("ZSCAN", key, cursor_, *words, shape=cursor_of_scores)
