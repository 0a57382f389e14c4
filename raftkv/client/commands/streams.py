# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
# ruff: noqa: A002 -- redis-py's names for arguments
"""Stream and consumer group commands, with redis-py's argument names and order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option, optional
from raftkv.client.conversion import Word, flatten, flatten_items, is_ok, named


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
        ref_policy: str | None = None,
    ) -> T | None:
        """Append an entry and trim like :meth:`xtrim`. Return its id, or None if ``nomkstream`` prevented the add."""
        trimming = _trimming(maxlen, minid, limit, ref_policy, approximate=approximate)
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

    def xdelex(self, name: Word, *ids: Word, ref_policy: str = "KEEPREF") -> list[int]:
        """Delete entries. Return 1 for each deleted entry, -1 for a missing one and 2 for one that was kept.

        With ``"KEEPREF"`` an entry stays pending, with ``"DELREF"`` it does not, and ``"ACKED"`` keeps it until every
        group has acknowledged it.
        """
        return self._call("XDELEX", name, ref_policy, "IDS", len(ids), *ids)

    def xtrim(
        self,
        name: Word,
        maxlen: int | None = None,
        approximate: bool = True,
        minid: Word | None = None,
        limit: int | None = None,
        ref_policy: str | None = None,
    ) -> int:
        """Trim the stream to ``maxlen`` or ``minid``, and return the number of entries deleted.

        With ``approximate``, a few more entries may remain. ``ref_policy`` is as in :meth:`xdelex`.
        """
        return self._call("XTRIM", name, *_trimming(maxlen, minid, limit, ref_policy, approximate=approximate))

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
        claim_min_idle_time: int | None = None,
    ) -> list[tuple[T, list[Any]]]:
        """Read as a group consumer: undelivered entries for ``">"``, or this consumer's pending entries after an id.

        With ``claim_min_idle_time``, ``">"`` first takes over entries that have been pending for that many
        milliseconds, and each entry is ``(id, fields, idle milliseconds, earlier deliveries)``.
        """
        words = [groupname, consumername, *flags(noack=noack), *option("CLAIM", claim_min_idle_time)]
        return self._call("XREADGROUP", "GROUP", *words, *_reading(streams, count, block), shape=_by_stream)

    def xack(self, name: Word, groupname: Word, *ids: Word) -> int:
        """Acknowledge entries, and return how many were pending."""
        return self._call("XACK", name, groupname, *ids)

    def xackdel(self, name: Word, groupname: Word, *ids: Word, ref_policy: str = "KEEPREF") -> list[int]:
        """Acknowledge entries and delete them like :meth:`xdelex`. The result is -1 for an entry that was not pending."""
        return self._call("XACKDEL", name, groupname, ref_policy, "IDS", len(ids), *ids)

    def xnack(
        self, name: Word, groupname: Word, mode: str, *ids: Word, retrycount: int | None = None, force: bool = False
    ) -> int:
        """Release pending entries for any consumer to claim, and return how many were released.

        ``mode`` is ``"SILENT"``, ``"FAIL"`` or ``"FATAL"``, which lower, keep or maximize the delivery count.
        """
        options = [*option("RETRYCOUNT", retrycount), *flags(force=force)]
        return self._call("XNACK", name, groupname, mode, "IDS", len(ids), *ids, *options)

    def xgroup_setid(self, name: Word, groupname: Word, id: Word, entries_read: int | None = None) -> bool:
        """Make a consumer group continue after ``id``."""
        return self._call("XGROUP", "SETID", name, groupname, id, *option("ENTRIESREAD", entries_read), shape=is_ok)

    def xgroup_createconsumer(self, name: Word, groupname: Word, consumername: Word) -> int:
        """Create a consumer. Return 1 if it is new, otherwise 0."""
        return self._call("XGROUP", "CREATECONSUMER", name, groupname, consumername)

    def xgroup_delconsumer(self, name: Word, groupname: Word, consumername: Word) -> int:
        """Delete a consumer, and return how many entries were pending for it."""
        return self._call("XGROUP", "DELCONSUMER", name, groupname, consumername)

    def xpending(self, name: Word, groupname: Word) -> dict[str, Any]:
        """Summarize a group's pending entries as ``pending``, ``min``, ``max`` and ``consumers``."""
        return self._call("XPENDING", name, groupname, shape=_pending_summary)

    def xpending_range(
        self,
        name: Word,
        groupname: Word,
        min: Word,
        max: Word,
        count: int,
        consumername: Word | None = None,
        idle: int | None = None,
    ) -> list[dict[str, Any]]:
        """List pending entries with ``message_id``, ``consumer``, ``time_since_delivered`` and ``times_delivered``."""
        words = [*option("IDLE", idle), min, max, count, *optional(consumername)]
        return self._call("XPENDING", name, groupname, *words, shape=_pending_entries)

    def xclaim(
        self,
        name: Word,
        groupname: Word,
        consumername: Word,
        min_idle_time: int,
        message_ids: Sequence[Word],
        idle: int | None = None,
        time: int | None = None,
        retrycount: int | None = None,
        force: bool = False,
        justid: bool = False,
    ) -> list[Any]:
        """Take over pending entries that have been idle for ``min_idle_time`` milliseconds. Return them or their ids."""
        words = [name, groupname, consumername, min_idle_time, *flatten([message_ids])]
        words += [*option("IDLE", idle), *option("TIME", time), *option("RETRYCOUNT", retrycount)]
        return self._call("XCLAIM", *words, *flags(force=force, justid=justid), shape=None if justid else _entries)

    def xautoclaim(
        self,
        name: Word,
        groupname: Word,
        consumername: Word,
        min_idle_time: int,
        start_id: Word = "0-0",
        count: int | None = None,
        justid: bool = False,
    ) -> list[Any]:
        """Like :meth:`xclaim`, scanning from ``start_id``. Return the next start, the entries and the deleted ids.

        With ``justid``, return only the ids of the claimed entries.
        """
        words = [name, groupname, consumername, min_idle_time, start_id, *option("COUNT", count)]
        return self._call("XAUTOCLAIM", *words, *flags(justid=justid), shape=itemgetter(1) if justid else _claimed)

    def xinfo_stream(self, name: Word, full: bool = False) -> dict[str, Any]:
        """Describe a stream. With ``full``, include its first entries and its groups."""
        return self._call("XINFO", "STREAM", name, *flags(full=full), shape=_description)

    def xinfo_groups(self, name: Word) -> list[dict[str, Any]]:
        """Describe the consumer groups of a stream."""
        return self._call("XINFO", "GROUPS", name, shape=_descriptions)

    def xinfo_consumers(self, name: Word, groupname: Word) -> list[dict[str, Any]]:
        """Describe the consumers of a group."""
        return self._call("XINFO", "CONSUMERS", name, groupname, shape=_descriptions)

    def xsetid(
        self, name: Word, id: Word, entries_added: int | None = None, max_deleted_id: Word | None = None
    ) -> bool:
        """Set the last id of a stream, above which new ids are generated."""
        words = [*option("ENTRIESADDED", entries_added), *option("MAXDELETEDID", max_deleted_id)]
        return self._call("XSETID", name, id, *words, shape=is_ok)


def _trimming(
    maxlen: int | None, minid: Word | None, limit: int | None, policy: str | None, *, approximate: bool
) -> list[Word]:
    about = ["~"] if approximate else []
    return [
        *option("MAXLEN", *about, maxlen),
        *option("MINID", *about, minid),
        *option("LIMIT", limit),
        *optional(policy),
    ]


def _reading(streams: Mapping[Any, Word], count: int | None, block: int | None) -> list[Word]:
    return [*option("COUNT", count), *option("BLOCK", block), "STREAMS", *streams, *streams.values()]


def _entries(reply: list[Any] | None) -> list[tuple[Any, ...]]:
    return [
        (at, dict(zip(flat[::2], flat[1::2], strict=True)) if flat else {}, *more) for at, flat, *more in reply or ()
    ]


def _by_stream(reply: dict[Any, Any] | None) -> list[tuple[Any, Any]]:
    return [(name, _entries(entries)) for name, entries in (reply or {}).items()]


def _claimed(reply: list[Any]) -> list[Any]:
    return [reply[0], _entries(reply[1]), *reply[2:]]


def _pending_summary(reply: list[Any]) -> dict[str, Any]:
    consumers = [{"name": name, "pending": int(count)} for name, count in reply[3] or ()]
    return {"pending": reply[0], "min": reply[1], "max": reply[2], "consumers": consumers}


def _pending_entries(reply: list[Any]) -> list[dict[str, Any]]:
    names = ("message_id", "consumer", "time_since_delivered", "times_delivered")
    return [dict(zip(names, row, strict=True)) for row in reply]


def _description(reply: dict[Any, Any]) -> dict[str, Any]:
    """Convert an XINFO map. Only its field names become ``str``, because the values hold user data."""
    found = named(reply)
    for name, value in found.items():
        if name in {"first-entry", "last-entry"} and value is not None:
            found[name] = _entries([value])[0]
        elif name == "entries":
            found[name] = dict(_entries(value))
        elif name in {"groups", "consumers"} and isinstance(value, list):
            found[name] = _descriptions(value)
    return found


def _descriptions(reply: list[Any]) -> list[dict[str, Any]]:
    return [_description(item) for item in reply]
