# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Generic key commands: existence, expiry and renaming."""

from __future__ import annotations

from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import (
    Duration,
    Timestamp,
    Word,
    Words,
    at_millisecond,
    at_second,
    cursor,
    flatten,
    in_millis,
    in_seconds,
    is_ok,
    text,
    undecoded,
)


class KeyCommands(Caller[T]):
    """Commands that work on keys of any type."""

    def delete(self, *keys: Word) -> int:
        """Delete keys, and return how many existed."""
        return self._call("DEL", *keys)

    def mdel(self, *keys: Words) -> int:
        """Delete keys, given singly or in lists, and return how many existed."""
        return self._call("MDEL", *flatten(keys))

    def unlink(self, *keys: Word) -> int:
        """Delete keys, like :meth:`delete`."""
        return self._call("UNLINK", *keys)

    def exists(self, *keys: Word) -> int:
        """Return how many of ``keys`` exist. A key that is given twice counts twice."""
        return self._call("EXISTS", *keys)

    def touch(self, *keys: Word) -> int:
        """Return how many of ``keys`` exist."""
        return self._call("TOUCH", *keys)

    def type(self, key: Word) -> str:
        """Return the key's type, such as ``string``, ``list``, ``set``, ``zset`` or ``hash``; ``none`` if missing."""
        return self._call("TYPE", key, shape=text)

    def keys(self, pattern: Word = "*") -> list[T]:
        """Return all keys that match ``pattern``. Prefer :meth:`scan` on a large database."""
        return self._call("KEYS", pattern)

    def scan(
        self, cursor_: int = 0, *, match: Word | None = None, count: int | None = None, type_: str | None = None
    ) -> tuple[int, list[T]]:
        """Return the next cursor (0 at the end) and a batch of keys."""
        words = [*option("MATCH", match), *option("COUNT", count), *option("TYPE", type_)]
        return self._call("SCAN", cursor_, *words, shape=cursor)

    def randomkey(self) -> T | None:
        """Return a random key."""
        return self._call("RANDOMKEY")

    def rename(self, key: Word, new: Word) -> bool:
        """Rename ``key``, overwriting any existing key named ``new``."""
        return self._call("RENAME", key, new, shape=is_ok)

    def renamenx(self, key: Word, new: Word) -> bool:
        """Rename ``key`` only if ``new`` does not exist, and return whether it was renamed."""
        return self._call("RENAMENX", key, new, shape=bool)

    def copy(self, source: Word, destination: Word, *, db: int | None = None, replace: bool = False) -> bool:
        """Copy a key with its expiry. Return False if the source is missing or the destination exists."""
        return self._call("COPY", source, destination, *option("DB", db), *flags(replace=replace), shape=bool)

    def move(self, key: Word, db: int) -> bool:
        """Move a key to another database, unless the key already exists there."""
        return self._call("MOVE", key, db, shape=bool)

    def expire(
        self, key: Word, seconds: Duration, nx: bool = False, xx: bool = False, gt: bool = False, lt: bool = False
    ) -> bool:
        """Set a key's TTL in seconds. Return False if the key is missing or a condition fails."""
        return self._call("EXPIRE", key, in_seconds(seconds), *flags(nx=nx, xx=xx, gt=gt, lt=lt), shape=bool)

    def pexpire(
        self, key: Word, milliseconds: Duration, nx: bool = False, xx: bool = False, gt: bool = False, lt: bool = False
    ) -> bool:
        """Like :meth:`expire`, in milliseconds."""
        return self._call("PEXPIRE", key, in_millis(milliseconds), *flags(nx=nx, xx=xx, gt=gt, lt=lt), shape=bool)

    def expireat(
        self, key: Word, unix_s: Timestamp, nx: bool = False, xx: bool = False, gt: bool = False, lt: bool = False
    ) -> bool:
        """Set a key's expiry time, in seconds since the epoch."""
        return self._call("EXPIREAT", key, at_second(unix_s), *flags(nx=nx, xx=xx, gt=gt, lt=lt), shape=bool)

    def pexpireat(
        self, key: Word, unix_ms: Timestamp, nx: bool = False, xx: bool = False, gt: bool = False, lt: bool = False
    ) -> bool:
        """Like :meth:`expireat`, in milliseconds."""
        return self._call("PEXPIREAT", key, at_millisecond(unix_ms), *flags(nx=nx, xx=xx, gt=gt, lt=lt), shape=bool)

    def ttl(self, key: Word) -> int:
        """Return the remaining TTL in seconds; -1 if the key has no expiry, -2 if it is missing."""
        return self._call("TTL", key)

    def pttl(self, key: Word) -> int:
        """Like :meth:`ttl`, in milliseconds."""
        return self._call("PTTL", key)

    def expiretime(self, key: Word) -> int:
        """Return the expiry time in seconds since the epoch; -1 if the key has no expiry, -2 if it is missing."""
        return self._call("EXPIRETIME", key)

    def pexpiretime(self, key: Word) -> int:
        """Like :meth:`expiretime`, in milliseconds."""
        return self._call("PEXPIRETIME", key)

    def persist(self, key: Word) -> bool:
        """Remove a key's expiry. Return False if it had none."""
        return self._call("PERSIST", key, shape=bool)

    def sort(
        self,
        key: Word,
        start: int | None = None,
        num: int | None = None,
        by: Word | None = None,
        get: Words | None = None,
        desc: bool = False,
        alpha: bool = False,
        store: Word | None = None,
    ) -> Any:
        """Return the sorted elements, or their ``get`` lookups. With ``store``, store them and return their number."""
        words = [
            *option("BY", by),
            *option("LIMIT", start, num),
            *(word for item in flatten((get or (),)) for word in ("GET", item)),
            *flags(desc=desc, alpha=alpha),
        ]
        if store is None:
            return self._call("SORT_RO", key, *words)
        return self._call("SORT", key, *words, "STORE", store)

    def sort_ro(
        self,
        key: Word,
        start: int | None = None,
        num: int | None = None,
        by: Word | None = None,
        get: Words | None = None,
        desc: bool = False,
        alpha: bool = False,
    ) -> list[T | None]:
        """Like :meth:`sort`, without ``store``."""
        return self.sort(key, start, num, by, get, desc, alpha)

    def dump(self, name: Word) -> bytes | None:
        """Serialize a value in Redis's format, for :meth:`restore`."""
        return self._call("DUMP", name, shape=undecoded)

    def restore(
        self,
        name: Word,
        ttl: int,
        value: bytes,
        replace: bool = False,
        absttl: bool = False,
        idletime: int | None = None,
        frequency: int | None = None,
    ) -> bool:
        """Create a key from the output of :meth:`dump`. ``ttl`` is in milliseconds, and 0 means no expiry."""
        words = [*flags(replace=replace, absttl=absttl), *option("IDLETIME", idletime), *option("FREQ", frequency)]
        return self._call("RESTORE", name, ttl, value, *words, shape=is_ok)

    def migrate(
        self,
        host: str,
        port: int,
        keys: Words,
        destination_db: int,
        timeout: int,
        copy: bool = False,
        replace: bool = False,
        auth: Word | None = None,
    ) -> T:
        """Move keys to another server, and return ``OK`` or ``NOKEY``. The client's own timeouts still apply."""
        words = [*flags(copy=copy, replace=replace), *option("AUTH", auth), "KEYS", *flatten([keys])]
        return self._call("MIGRATE", host, port, "", destination_db, timeout, *words)

    def memory_usage(self, key: Word, samples: int | None = None) -> int | None:
        """Estimate the number of bytes that a key and its value take."""
        return self._call("MEMORY", "USAGE", key, *option("SAMPLES", samples))

    def object(self, infotype: str, key: Word) -> Any:
        """Return a key's ``encoding``, ``idletime``, ``freq`` or ``refcount``."""
        return self._call("OBJECT", infotype, key)

    def object_encoding(self, key: Word) -> T | None:
        """Return the name of the encoding that Redis would use for the value (OBJECT ENCODING)."""
        return self._call("OBJECT", "ENCODING", key)
