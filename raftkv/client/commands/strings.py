# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""String and counter commands."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import (
    Duration,
    Timestamp,
    Word,
    Words,
    at_millisecond,
    at_second,
    flatten,
    flatten_items,
    in_millis,
    in_seconds,
    is_ok,
)


class StringCommands(Caller[T]):
    """Commands on strings. A counter is a string that parses as a number."""

    def get(self, key: Word) -> T | None:
        """Return the value of ``key``, or None if it is missing."""
        return self._call("GET", key)

    def set(
        self,
        key: Word,
        value: Word,
        ex: Duration | None = None,
        px: Duration | None = None,
        nx: bool = False,
        xx: bool = False,
        keepttl: bool = False,
        *,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        ifeq: Word | None = None,
        ifne: Word | None = None,
        ifdeq: Word | None = None,
        ifdne: Word | None = None,
    ) -> bool:
        """Set ``key`` to ``value``, with an optional expiry. Return False if a condition prevented the write: ``nx``,
        ``xx``, or a comparison with the current value (``ifeq``, ``ifne``) or its :meth:`digest` (``ifdeq``, ``ifdne``).
        """
        words = set_options(ex, px, exat, pxat, nx, xx, keepttl) + _comparison(ifeq, ifne, ifdeq, ifdne)
        return self._call("SET", key, value, *words, shape=is_ok)

    def put(self, key: Word, value: Word) -> bool:
        """Set ``key`` to ``value``."""
        return self._call("SET", key, value, shape=is_ok)

    def set_and_get(
        self,
        key: Word,
        value: Word,
        *,
        ex: Duration | None = None,
        px: Duration | None = None,
        nx: bool = False,
        xx: bool = False,
        keepttl: bool = False,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        ifeq: Word | None = None,
        ifne: Word | None = None,
        ifdeq: Word | None = None,
        ifdne: Word | None = None,
    ) -> T | None:
        """Like :meth:`set`, but return the old value (SET ... GET)."""
        words = set_options(ex, px, exat, pxat, nx, xx, keepttl) + _comparison(ifeq, ifne, ifdeq, ifdne)
        return self._call("SET", key, value, *words, "GET")

    def delex(
        self,
        name: Word,
        ifeq: Word | None = None,
        ifne: Word | None = None,
        ifdeq: Word | None = None,
        ifdne: Word | None = None,
    ) -> int:
        """Delete a key if it passes the comparison, which works as in :meth:`set`. Return 1 if it was deleted."""
        return self._call("DELEX", name, *_comparison(ifeq, ifne, ifdeq, ifdne))

    def digest(self, name: Word) -> T | None:
        """Return the XXH3 hash of a string in hexadecimal, or None if the key is missing."""
        return self._call("DIGEST", name)

    def setnx(self, key: Word, value: Word) -> bool:
        """Set ``key`` only if it does not exist, and return whether it was set."""
        return self._call("SETNX", key, value, shape=bool)

    def setex(self, key: Word, seconds: Duration, value: Word) -> bool:
        """Set ``key`` to ``value`` with a TTL in seconds."""
        return self._call("SETEX", key, in_seconds(seconds), value, shape=is_ok)

    def psetex(self, key: Word, milliseconds: Duration, value: Word) -> bool:
        """Set ``key`` to ``value`` with a TTL in milliseconds."""
        return self._call("PSETEX", key, in_millis(milliseconds), value, shape=is_ok)

    def getset(self, key: Word, value: Word) -> T | None:
        """Set ``key`` to ``value``, and return the old value."""
        return self._call("GETSET", key, value)

    def getdel(self, key: Word) -> T | None:
        """Delete ``key``, and return its value."""
        return self._call("GETDEL", key)

    def getex(
        self,
        key: Word,
        ex: Duration | None = None,
        px: Duration | None = None,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        persist: bool = False,
    ) -> T | None:
        """Return the value of ``key``, and set its expiry or, with ``persist``, remove it."""
        return self._call("GETEX", key, *set_options(ex, px, exat, pxat), *flags(persist=persist))

    def mget(self, *keys: Words) -> list[T | None]:
        """Return the values of ``keys``, in order."""
        return self._call("MGET", *flatten(keys))

    def mset(self, items: Mapping[Any, Word]) -> bool:
        """Set several keys atomically."""
        return self._call("MSET", *flatten_items(items), shape=is_ok)

    def msetnx(self, items: Mapping[Any, Word]) -> bool:
        """Set several keys atomically, but only if none of them exists."""
        return self._call("MSETNX", *flatten_items(items), shape=bool)

    def msetex(
        self,
        mapping: Mapping[Any, Word],
        data_persist_option: Enum | str | None = None,
        ex: Duration | None = None,
        px: Duration | None = None,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        keepttl: bool = False,
    ) -> int:
        """Set several keys atomically with one expiry, and return 1. With ``data_persist_option`` ``"NX"`` or ``"XX"``,
        return 0 instead unless none or all of them exist.
        """
        condition: Any = getattr(data_persist_option, "value", data_persist_option)
        words = [*([condition] if condition else []), *set_options(ex, px, exat, pxat, keepttl=keepttl)]
        return self._call("MSETEX", len(mapping), *flatten_items(mapping), *words)

    def append(self, key: Word, value: Word) -> int:
        """Append to a string, and return its new length."""
        return self._call("APPEND", key, value)

    def strlen(self, key: Word) -> int:
        """Return the length of a string in bytes."""
        return self._call("STRLEN", key)

    def getrange(self, key: Word, start: int, end: int) -> T:
        """Return the bytes from ``start`` to ``end``, inclusive. Negative offsets count from the end."""
        return self._call("GETRANGE", key, start, end)

    def substr(self, key: Word, start: int, end: int = -1) -> T:
        """Return a substring, like :meth:`getrange`."""
        return self._call("SUBSTR", key, start, end)

    def setrange(self, key: Word, offset: int, value: Word) -> int:
        """Overwrite a string starting at ``offset``, and return its new length."""
        return self._call("SETRANGE", key, offset, value)

    def incr(self, key: Word, amount: int = 1) -> int:
        """Add ``amount`` to a counter, and return the new value."""
        return self._call("INCR", key) if amount == 1 else self.incrby(key, amount)

    def decr(self, key: Word, amount: int = 1) -> int:
        """Subtract ``amount`` from a counter, and return the new value."""
        return self._call("DECR", key) if amount == 1 else self.decrby(key, amount)

    def incrby(self, key: Word, amount: int = 1) -> int:
        """Add ``amount`` to a counter, and return the new value."""
        return self._call("INCRBY", key, amount)

    def decrby(self, key: Word, amount: int = 1) -> int:
        """Subtract ``amount`` from a counter, and return the new value."""
        return self._call("DECRBY", key, amount)

    def incrbyfloat(self, key: Word, amount: float = 1.0) -> float:
        """Add a float to a counter, and return the new value."""
        return self._call("INCRBYFLOAT", key, amount, shape=float)

    def increx(
        self,
        name: Word,
        *,
        byfloat: Word | None = None,
        byint: Word | None = None,
        lbound: Word | None = None,
        ubound: Word | None = None,
        saturate: bool = False,
        ex: Duration | None = None,
        px: Duration | None = None,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        persist: bool = False,
        enx: bool = False,
    ) -> list[float]:
        """Add to a counter, and return its value and the increment applied. A result outside the bounds changes
        nothing, or with ``saturate`` stops at the bound. ``enx`` sets the expiry only if the key has none.
        """
        words = [
            *option("BYFLOAT", byfloat),
            *option("BYINT", byint),
            *option("LBOUND", lbound),
            *option("UBOUND", ubound),
        ]
        words += [*set_options(ex, px, exat, pxat), *flags(saturate=saturate, persist=persist, enx=enx)]
        kind = int if byfloat is None else float
        return self._call("INCREX", name, *words, shape=lambda reply: list(map(kind, reply)))

    def lcs(self, first: Word, second: Word) -> T:
        """Return the longest common subsequence of two strings."""
        return self._call("LCS", first, second)

    def lcs_length(self, first: Word, second: Word) -> int:
        """Return the length of the longest common subsequence of two strings."""
        return self._call("LCS", first, second, "LEN")


def _comparison(ifeq: Word | None, ifne: Word | None, ifdeq: Word | None, ifdne: Word | None) -> list[Word]:
    if ifeq is ifne is ifdeq is ifdne is None:
        return []
    return [*option("IFEQ", ifeq), *option("IFNE", ifne), *option("IFDEQ", ifdeq), *option("IFDNE", ifdne)]


def set_options(
    ex: Duration | None,
    px: Duration | None,
    exat: Timestamp | None,
    pxat: Timestamp | None,
    nx: bool = False,
    xx: bool = False,
    keepttl: bool = False,
) -> list[Word]:
    """Return the options of SET and similar commands. SET is too frequent to call ``option`` for each."""
    words: list[Word] = []
    if ex is not None:
        words += "EX", in_seconds(ex)
    if px is not None:
        words += "PX", in_millis(px)
    if exat is not None:
        words += "EXAT", at_second(exat)
    if pxat is not None:
        words += "PXAT", at_millisecond(pxat)
    if nx:
        words.append("NX")
    if xx:
        words.append("XX")
    if keepttl:
        words.append("KEEPTTL")
    return words
