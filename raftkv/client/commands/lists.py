# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""List commands."""

from __future__ import annotations

from typing import Literal, overload

from raftkv.client.commands.caller import Caller, T, option
from raftkv.client.conversion import Word, is_ok, pair

End = Literal["LEFT", "RIGHT"]


class ListCommands(Caller[T]):
    """Commands on lists. Indices start at 0, and negative indices count from the end."""

    def lpush(self, key: Word, *values: Word) -> int:
        """Push each value onto the head, and return the new length."""
        return self._call("LPUSH", key, *values)

    def rpush(self, key: Word, *values: Word) -> int:
        """Push each value onto the tail, and return the new length."""
        return self._call("RPUSH", key, *values)

    def lpushx(self, key: Word, *values: Word) -> int:
        """Like :meth:`lpush`, but only if the list exists."""
        return self._call("LPUSHX", key, *values)

    def rpushx(self, key: Word, *values: Word) -> int:
        """Like :meth:`rpush`, but only if the list exists."""
        return self._call("RPUSHX", key, *values)

    @overload
    def lpop(self, key: Word, count: None = None) -> T | None: ...
    @overload
    def lpop(self, key: Word, count: int) -> list[T] | None: ...
    def lpop(self, key: Word, count: int | None = None) -> T | list[T] | None:
        """Remove and return the first element. With ``count``, behave like :meth:`lpop_many`."""
        return self._call("LPOP", key) if count is None else self.lpop_many(key, count)

    @overload
    def rpop(self, key: Word, count: None = None) -> T | None: ...
    @overload
    def rpop(self, key: Word, count: int) -> list[T] | None: ...
    def rpop(self, key: Word, count: int | None = None) -> T | list[T] | None:
        """Remove and return the last element. With ``count``, behave like :meth:`rpop_many`."""
        return self._call("RPOP", key) if count is None else self.rpop_many(key, count)

    def lpop_many(self, key: Word, count: int) -> list[T] | None:
        """Remove and return up to ``count`` elements from the head, or None if the list is missing."""
        return self._call("LPOP", key, count)

    def rpop_many(self, key: Word, count: int) -> list[T] | None:
        """Remove and return up to ``count`` elements from the tail, or None if the list is missing."""
        return self._call("RPOP", key, count)

    def lmpop(self, *keys: Word, end: End = "LEFT", count: int = 1) -> tuple[T, list[T]] | None:
        """Pop from the first non-empty list in ``keys``, and return its key and the popped elements."""
        return self._call("LMPOP", len(keys), *keys, end, "COUNT", count, shape=pair)

    def llen(self, key: Word) -> int:
        """Return the length of the list."""
        return self._call("LLEN", key)

    def lrange(self, key: Word, start: int, stop: int) -> list[T]:
        """Return the elements from ``start`` to ``stop``, inclusive."""
        return self._call("LRANGE", key, start, stop)

    def lindex(self, key: Word, index: int) -> T | None:
        """Return the element at ``index``."""
        return self._call("LINDEX", key, index)

    def lset(self, key: Word, index: int, value: Word) -> bool:
        """Replace the element at ``index``."""
        return self._call("LSET", key, index, value, shape=is_ok)

    def ltrim(self, key: Word, start: int, stop: int) -> bool:
        """Trim the list to the elements from ``start`` to ``stop``, inclusive."""
        return self._call("LTRIM", key, start, stop, shape=is_ok)

    def lrem(self, key: Word, count: int, value: Word) -> int:
        """Remove ``count`` occurrences from the head (negative: from the tail; 0: all). Return how many were
        removed.
        """
        return self._call("LREM", key, count, value)

    def linsert(self, key: Word, where: Literal["BEFORE", "AFTER"], pivot: Word, value: Word) -> int:
        """Insert next to ``pivot`` and return the new length; -1 if the pivot is missing, 0 if the list is missing."""
        return self._call("LINSERT", key, where, pivot, value)

    def lpos(self, key: Word, value: Word, *, rank: int | None = None, maxlen: int | None = None) -> int | None:
        """Return the index of the first occurrence of ``value``, or of the ``rank``-th occurrence."""
        return self._call("LPOS", key, value, *option("RANK", rank), *option("MAXLEN", maxlen))

    def lpos_many(
        self, key: Word, value: Word, count: int, *, rank: int | None = None, maxlen: int | None = None
    ) -> list[int]:
        """Return the indices of up to ``count`` occurrences of ``value`` (0: all)."""
        return self._call("LPOS", key, value, *option("RANK", rank), "COUNT", count, *option("MAXLEN", maxlen))

    def lmove(self, source: Word, destination: Word, take: End = "LEFT", put: End = "RIGHT") -> T | None:
        """Move one element from an end of one list to an end of another."""
        return self._call("LMOVE", source, destination, take, put)

    def rpoplpush(self, source: Word, destination: Word) -> T | None:
        """Move the tail of one list to the head of another."""
        return self._call("RPOPLPUSH", source, destination)
