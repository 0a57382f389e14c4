# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
# ruff: noqa: A002 -- redis-py's names for arguments
"""Stream and consumer group commands, with redis-py's argument names and order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Word, flatten_items, is_ok


class StreamCommands(Caller[T]):
    """Commands on streams. An entry is ``(id, fields)``; an entry deleted while pending has no fields."""

    def xadd(
        self,
        name: Word,
        fields: Mapping[Any, Word],
        id: Word = "*",
        maxlen: int | None = None,
        approximate: bool = True,
        nomkstream: bool = False,
        minid: Word | None = None,
        limit: int | None = None,
    ) -> T | None:
        """Append an entry and trim like :meth:`xtrim`. Return its id, or None if ``nomkstream`` prevented the add."""
        trimming = _trimming(maxlen, minid, limit, approximate=approximate)
        return self._call("XADD", name, *flags(nomkstream=nomkstream), *trimming, id, *flatten_items(fields))

    def xlen(self, name: Word) -> int:
        """Return the number of entries."""
        return self._call("XLEN", name)

    def xrange(
        self, name: Word, min: Word = "-", max: Word = "+", count: int | None = None
    ) -> list[tuple[T, dict[T, T]]]:
        """Return the entries between two ids, inclusive, oldest first."""
        return self._call("XRANGE", name, min, max, *option("COUNT", count), shape=_entries)

    def xrevrange(
        self, name: Word, max: Word = "+", min: Word = "-", count: int | None = None
    ) -> list[tuple[T, dict[T, T]]]:
        """Like :meth:`xrange`, but newest first."""
        return self._call("XREVRANGE", name, max, min, *option("COUNT", count), shape=_entries)

    def xdel(self, name: Word, *ids: Word) -> int:
        """Delete entries, and return how many existed."""
        return self._call("XDEL", name, *ids)

    def xtrim(
        self,
        name: Word,
        maxlen: int | None = None,
        approximate: bool = True,
        minid: Word | None = None,
        limit: int | None = None,
    ) -> int:
        """Trim the stream to ``maxlen`` or ``minid``, and return the number of entries deleted.

        With ``approximate``, a few more entries may remain.
        """
        return self._call("XTRIM", name, *_trimming(maxlen, minid, limit, approximate=approximate))

    def xread(
        self, streams: Mapping[Any, Word], count: int | None = None, block: int | None = None
    ) -> list[tuple[T, list[tuple[T, dict[T, T]]]]]:
        """Return each stream's entries after its given id, waiting up to ``block`` milliseconds if there are none."""
        return self._call("XREAD", *_reading(streams, count, block), shape=_by_stream)

    def xgroup_create(
        self, name: Word, groupname: Word, id: Word = "$", mkstream: bool = False, entries_read: int | None = None
    ) -> bool:
        """Create a consumer group that receives the entries after ``id``."""
        options = [*flags(mkstream=mkstream), *option("ENTRIESREAD", entries_read)]
        return self._call("XGROUP", "CREATE", name, groupname, id, *options, shape=is_ok)

    def xgroup_destroy(self, name: Word, groupname: Word) -> bool:
        """Delete a consumer group, and return whether it existed."""
        return self._call("XGROUP", "DESTROY", name, groupname, shape=bool)

    def xreadgroup(
        self,
        groupname: Word,
        consumername: Word,
        streams: Mapping[Any, Word],
        count: int | None = None,
        block: int | None = None,
        noack: bool = False,
    ) -> list[tuple[T, list[tuple[T, dict[T, T]]]]]:
        """Read as a group consumer: undelivered entries for ``">"``, or this consumer's pending entries after an id."""
        words = [groupname, consumername, *flags(noack=noack), *_reading(streams, count, block)]
        return self._call("XREADGROUP", "GROUP", *words, shape=_by_stream)

    def xack(self, name: Word, groupname: Word, *ids: Word) -> int:
        """Acknowledge entries, and return how many were pending."""
        return self._call("XACK", name, groupname, *ids)


def _trimming(maxlen: int | None, minid: Word | None, limit: int | None, *, approximate: bool) -> list[Word]:
    about = ["~"] if approximate else []
    return [*option("MAXLEN", *about, maxlen), *option("MINID", *about, minid), *option("LIMIT", limit)]


def _reading(streams: Mapping[Any, Word], count: int | None, block: int | None) -> list[Word]:
    return [*option("COUNT", count), *option("BLOCK", block), "STREAMS", *streams, *streams.values()]


def _entries(reply: list[Any] | None) -> list[tuple[Any, dict[Any, Any]]]:
    return [(at, dict(zip(flat[::2], flat[1::2], strict=True)) if flat else {}) for at, flat in reply or ()]


def _by_stream(reply: dict[Any, Any] | None) -> list[tuple[Any, Any]]:
    return [(name, _entries(entries)) for name, entries in (reply or {}).items()]
