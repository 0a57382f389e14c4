# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Hash commands."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any, cast

from raftkv.client.commands.caller import Caller, T, flags, option, optional
from raftkv.client.commands.strings import set_options
from raftkv.client.conversion import (
    Duration,
    Timestamp,
    Word,
    Words,
    at_millisecond,
    at_second,
    cursor,
    cursor_of_fields,
    flatten,
    flatten_items,
    in_millis,
    in_seconds,
    is_ok,
    pairs,
)
from raftkv.errors import CommandError


class HashCommands(Caller[T]):
    """Commands on hashes, which map fields to values."""

    def hset(
        self,
        key: Word,
        items: Mapping[Any, Word] | Words | None = None,
        value: Word | None = None,
        *,
        mapping: Mapping[Any, Word] | None = None,
    ) -> int:
        """Set fields and return how many are new: ``hset(key, {field: value})`` or ``hset(key, field, value)``."""
        return self._call("HSET", key, *_fields(items, value), *flatten_items(mapping or {}))

    def hmset(self, key: Word, items: Mapping[Any, Word]) -> bool:
        """Set several fields."""
        return self._call("HMSET", key, *flatten_items(items), shape=is_ok)

    def hsetnx(self, key: Word, field: Word, value: Word) -> bool:
        """Set a field only if it does not exist, and return whether it was set."""
        return self._call("HSETNX", key, field, value, shape=bool)

    def hget(self, key: Word, field: Word) -> T | None:
        """Return the value of a field."""
        return self._call("HGET", key, field)

    def hmget(self, key: Word, *fields: Words) -> list[T | None]:
        """Return the values of several fields, in order."""
        return self._call("HMGET", key, *flatten(fields))

    def hgetall(self, key: Word) -> dict[T, T]:
        """Return all fields and their values."""
        return self._call("HGETALL", key)

    def hdel(self, key: Word, *fields: Word) -> int:
        """Delete fields, and return how many existed."""
        return self._call("HDEL", key, *fields)

    def hexists(self, key: Word, field: Word) -> bool:
        """Return whether a field exists."""
        return self._call("HEXISTS", key, field, shape=bool)

    def hlen(self, key: Word) -> int:
        """Return the number of fields."""
        return self._call("HLEN", key)

    def hstrlen(self, key: Word, field: Word) -> int:
        """Return the length of a field's value in bytes."""
        return self._call("HSTRLEN", key, field)

    def hkeys(self, key: Word) -> list[T]:
        """Return all field names."""
        return self._call("HKEYS", key)

    def hvals(self, key: Word) -> list[T]:
        """Return all values."""
        return self._call("HVALS", key)

    def hincrby(self, key: Word, field: Word, amount: int = 1) -> int:
        """Add an integer to a field, and return the new value."""
        return self._call("HINCRBY", key, field, amount)

    def hincrbyfloat(self, key: Word, field: Word, amount: float = 1.0) -> float:
        """Add a float to a field, and return the new value."""
        return self._call("HINCRBYFLOAT", key, field, amount, shape=float)

    def hrandfield(self, key: Word) -> T | None:
        """Return a random field."""
        return self._call("HRANDFIELD", key)

    def hrandfield_many(self, key: Word, count: int) -> list[T]:
        """Return up to ``count`` random fields. A negative count returns exactly that many and allows repeats."""
        return self._call("HRANDFIELD", key, count)

    def hrandfield_with_values(self, key: Word, count: int) -> list[tuple[T, T]]:
        """Like :meth:`hrandfield_many`, but return (field, value) pairs."""
        return self._call("HRANDFIELD", key, count, "WITHVALUES", shape=pairs)

    def hscan(
        self, key: Word, cursor_: int = 0, *, match: Word | None = None, count: int | None = None
    ) -> tuple[int, dict[T, T]]:
        """Return the next cursor (0 at the end) and a batch of fields with their values."""
        words = [*option("MATCH", match), *option("COUNT", count)]
        return self._call("HSCAN", key, cursor_, *words, shape=cursor_of_fields)

    def hscan_names(
        self, key: Word, cursor_: int = 0, *, match: Word | None = None, count: int | None = None
    ) -> tuple[int, list[T]]:
        """Like :meth:`hscan`, but return only field names."""
        words = [*option("MATCH", match), *option("COUNT", count)]
        return self._call("HSCAN", key, cursor_, *words, "NOVALUES", shape=cursor)

    def hexpire(
        self,
        key: Word,
        seconds: Duration,
        *fields: Word,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
    ) -> list[int]:
        """Set the TTL of fields. Return for each 1 (set), 0 (condition failed), 2 (deleted at once) or -2 (missing)."""
        return self._call("HEXPIRE", key, in_seconds(seconds), *flags(nx=nx, xx=xx, gt=gt, lt=lt), *_named(fields))

    def hpexpire(
        self,
        key: Word,
        milliseconds: Duration,
        *fields: Word,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
    ) -> list[int]:
        """Like :meth:`hexpire`, in milliseconds."""
        return self._call("HPEXPIRE", key, in_millis(milliseconds), *flags(nx=nx, xx=xx, gt=gt, lt=lt), *_named(fields))

    def hexpireat(
        self,
        key: Word,
        unix_s: Timestamp,
        *fields: Word,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
    ) -> list[int]:
        """Like :meth:`hexpire`, with an expiry time in seconds since the epoch."""
        return self._call("HEXPIREAT", key, at_second(unix_s), *flags(nx=nx, xx=xx, gt=gt, lt=lt), *_named(fields))

    def hpexpireat(
        self,
        key: Word,
        unix_ms: Timestamp,
        *fields: Word,
        nx: bool = False,
        xx: bool = False,
        gt: bool = False,
        lt: bool = False,
    ) -> list[int]:
        """Like :meth:`hexpireat`, in milliseconds."""
        return self._call(
            "HPEXPIREAT", key, at_millisecond(unix_ms), *flags(nx=nx, xx=xx, gt=gt, lt=lt), *_named(fields)
        )

    def httl(self, key: Word, *fields: Word) -> list[int]:
        """Return the remaining TTL of each field in seconds; -1 if it has no expiry, -2 if it is missing."""
        return self._call("HTTL", key, *_named(fields))

    def hpttl(self, key: Word, *fields: Word) -> list[int]:
        """Like :meth:`httl`, in milliseconds."""
        return self._call("HPTTL", key, *_named(fields))

    def hexpiretime(self, key: Word, *fields: Word) -> list[int]:
        """Like :meth:`httl`, but return expiry times in seconds since the epoch."""
        return self._call("HEXPIRETIME", key, *_named(fields))

    def hpexpiretime(self, key: Word, *fields: Word) -> list[int]:
        """Like :meth:`hexpiretime`, in milliseconds."""
        return self._call("HPEXPIRETIME", key, *_named(fields))

    def hpersist(self, key: Word, *fields: Word) -> list[int]:
        """Remove the TTL of fields. Return for each 1, or -1 if it had no expiry, or -2 if it is missing."""
        return self._call("HPERSIST", key, *_named(fields))

    def hgetdel(self, key: Word, *fields: Word) -> list[T | None]:
        """Return the values of fields, and delete the fields."""
        return self._call("HGETDEL", key, *_named(fields))

    def hgetex(
        self,
        key: Word,
        *fields: Word,
        ex: Duration | None = None,
        px: Duration | None = None,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        persist: bool = False,
    ) -> list[T | None]:
        """Return the values of fields, and set their expiry or, with ``persist``, remove it."""
        return self._call("HGETEX", key, *set_options(ex, px, exat, pxat), *flags(persist=persist), *_named(fields))

    def hsetex(
        self,
        key: Word,
        items: Mapping[Any, Word] | Words | None = None,
        value: Word | None = None,
        *,
        mapping: Mapping[Any, Word] | None = None,
        ex: Duration | None = None,
        px: Duration | None = None,
        exat: Timestamp | None = None,
        pxat: Timestamp | None = None,
        keepttl: bool = False,
        data_persist_option: Enum | str | None = None,
    ) -> bool:
        """Set fields as :meth:`hset` does, with an expiry. With ``data_persist_option`` ``"FNX"`` or ``"FXX"``, set
        nothing and return False unless none or all of them exist.
        """
        condition: Word | None = (
            data_persist_option.value if isinstance(data_persist_option, Enum) else data_persist_option
        )
        words = [*_fields(items, value), *flatten_items(mapping or {})]
        options = [*optional(condition), *flags(keepttl=keepttl), *set_options(ex, px, exat, pxat)]
        return self._call("HSETEX", key, *options, "FIELDS", len(words) // 2, *words, shape=bool)


def _named(fields: tuple[Word, ...]) -> list[Word]:
    return ["FIELDS", len(fields), *fields]


def _fields(items: Mapping[Any, Word] | Words | None, value: Word | None) -> list[Word]:
    if value is not None:
        return [cast("Word", items), value]  # an invalid type is rejected when the command is encoded
    if items is None or isinstance(items, Mapping):
        return flatten_items(items or {})
    if isinstance(items, list | tuple):  # alternating fields and values, as in redis-py
        return flatten(items)
    msg = f"the field {items!r} has no value"
    raise CommandError(msg)
