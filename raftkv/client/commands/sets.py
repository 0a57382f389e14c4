# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Set commands."""

from __future__ import annotations

from typing import Any, overload

from raftkv.client.commands.caller import Caller, T, option
from raftkv.client.conversion import Word, Words, bools, cursor, flatten, with_count


class SetCommands(Caller[T]):
    """Commands on sets, which are unordered collections of unique members."""

    def sadd(self, key: Word, *values: Word) -> int:
        """Add members, and return how many are new."""
        return self._call("SADD", key, *values)

    def srem(self, key: Word, *values: Word) -> int:
        """Remove members, and return how many existed."""
        return self._call("SREM", key, *values)

    def sismember(self, key: Word, value: Word) -> bool:
        """Return whether ``value`` is a member."""
        return self._call("SISMEMBER", key, value, shape=bool)

    def smismember(self, key: Word, *values: Words) -> list[bool]:
        """Return, for each value, whether it is a member."""
        return self._call("SMISMEMBER", key, *flatten(values), shape=bools)

    def smembers(self, key: Word) -> set[T]:
        """Return all members."""
        return self._call("SMEMBERS", key, shape=set)

    def scard(self, key: Word) -> int:
        """Return the number of members."""
        return self._call("SCARD", key)

    @overload
    def spop(self, key: Word, count: None = None) -> T | None: ...
    @overload
    def spop(self, key: Word, count: int) -> set[T]: ...
    def spop(self, key: Word, count: int | None = None) -> T | set[T] | None:
        """Remove and return a random member. With ``count``, behave like :meth:`spop_many`."""
        return self._call("SPOP", key) if count is None else self.spop_many(key, count)

    def spop_many(self, key: Word, count: int) -> set[T]:
        """Remove and return up to ``count`` members."""
        return self._call("SPOP", key, count, shape=set)

    @overload
    def srandmember(self, key: Word, number: None = None) -> T | None: ...
    @overload
    def srandmember(self, key: Word, number: int) -> list[T]: ...
    def srandmember(self, key: Word, number: int | None = None) -> T | list[T] | None:
        """Return a random member. With ``number``, behave like :meth:`srandmember_many`."""
        return self._call("SRANDMEMBER", key) if number is None else self.srandmember_many(key, number)

    def srandmember_many(self, key: Word, count: int) -> list[T]:
        """Return up to ``count`` random members. A negative count returns exactly that many and allows repeats."""
        return self._call("SRANDMEMBER", key, count)

    def smove(self, source: Word, destination: Word, value: Word) -> bool:
        """Move a member to another set. Return False if it was not in ``source``."""
        return self._call("SMOVE", source, destination, value, shape=bool)

    def sinter(self, *keys: Words) -> set[T]:
        """Return the intersection of the sets."""
        return self._call("SINTER", *flatten(keys), shape=set)

    def sunion(self, *keys: Words) -> set[T]:
        """Return the union of the sets."""
        return self._call("SUNION", *flatten(keys), shape=set)

    def sdiff(self, *keys: Words) -> set[T]:
        """Return the members of the first set that are in none of the other sets."""
        return self._call("SDIFF", *flatten(keys), shape=set)

    def sinterstore(self, destination: Word, *keys: Words) -> int:
        """Store the result of :meth:`sinter`, and return its size."""
        return self._call("SINTERSTORE", destination, *flatten(keys))

    def sunionstore(self, destination: Word, *keys: Words) -> int:
        """Store the result of :meth:`sunion`, and return its size."""
        return self._call("SUNIONSTORE", destination, *flatten(keys))

    def sdiffstore(self, destination: Word, *keys: Words) -> int:
        """Store the result of :meth:`sdiff`, and return its size."""
        return self._call("SDIFFSTORE", destination, *flatten(keys))

    def sintercard(self, *keys: Words, limit: int | None = None) -> int:
        """Return the size of the intersection, counting no further than ``limit``."""
        return self._call("SINTERCARD", *with_count(keys), *option("LIMIT", limit))

    def sscan(
        self, key: Word, cursor_: int = 0, *, match: Word | None = None, count: int | None = None
    ) -> tuple[int, list[T]]:
        """Return the next cursor (0 at the end) and a batch of members."""
        words: list[Any] = [*option("MATCH", match), *option("COUNT", count)]
        return self._call("SSCAN", key, cursor_, *words, shape=cursor)
