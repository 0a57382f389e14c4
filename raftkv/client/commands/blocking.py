# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
# ruff: noqa: A002 -- redis-py's names for arguments
"""Blocking pops from lists and sorted sets. The blocking stream reads are in :mod:`streams`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.commands.lists import End
from raftkv.client.conversion import Word, Words, flatten, pair, popped_scores


class BlockingCommands(Caller[T]):
    """Pops that wait for an element. They return None after ``timeout`` seconds; 0 waits indefinitely."""

    def blpop(self, keys: Words, timeout: float | None = 0) -> tuple[T, T] | None:
        """Pop the head of the first non-empty list, and return the key and the element."""
        return self._call("BLPOP", *flatten([keys]), timeout or 0, shape=pair)

    def brpop(self, keys: Words, timeout: float | None = 0) -> tuple[T, T] | None:
        """Pop the tail of the first non-empty list, and return the key and the element."""
        return self._call("BRPOP", *flatten([keys]), timeout or 0, shape=pair)

    def blmove(
        self, first_list: Word, second_list: Word, timeout: float, src: End = "LEFT", dest: End = "RIGHT"
    ) -> T | None:
        """Move one element from the ``src`` end of one list to the ``dest`` end of another, and return it."""
        return self._call("BLMOVE", first_list, second_list, src, dest, timeout)

    def brpoplpush(self, src: Word, dst: Word, timeout: float | None = 0) -> T | None:
        """Move the tail of one list to the head of another, and return it."""
        return self._call("BRPOPLPUSH", src, dst, timeout or 0)

    def blmpop(
        self, timeout: float, numkeys: int, *args: Word, direction: End, count: int | None = 1
    ) -> tuple[T, list[T]] | None:
        """Pop up to ``count`` elements from the first non-empty list in ``args``. Return the key and the elements."""
        return self._call("BLMPOP", timeout, numkeys, *args, direction, *option("COUNT", count), shape=pair)

    def bzpopmin(self, keys: Words, timeout: float | None = 0) -> tuple[T, T, float] | None:
        """Pop the lowest member of the first non-empty sorted set, and return the key, member and score."""
        return self._call("BZPOPMIN", *flatten([keys]), timeout or 0, shape=_popped_member)

    def bzpopmax(self, keys: Words, timeout: float | None = 0) -> tuple[T, T, float] | None:
        """Pop the highest member of the first non-empty sorted set, and return the key, member and score."""
        return self._call("BZPOPMAX", *flatten([keys]), timeout or 0, shape=_popped_member)

    def bzmpop(
        self,
        timeout: float,
        numkeys: int,
        keys: Sequence[Word],
        min: bool = False,
        max: bool = False,
        count: int | None = 1,
    ) -> tuple[T, list[tuple[T, float]]] | None:
        """Pop up to ``count`` members from the first non-empty sorted set. Set either ``min`` or ``max``."""
        words = [*flatten([keys]), *flags(min=min, max=max), *option("COUNT", count)]
        return self._call("BZMPOP", timeout, numkeys, *words, shape=popped_scores)


def _popped_member(reply: list[Any] | None) -> tuple[Any, Any, float] | None:
    return None if reply is None else (reply[0], reply[1], float(reply[2]))
