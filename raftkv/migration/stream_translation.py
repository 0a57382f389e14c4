"""Translates the stream commands of newer Redis versions into raftkv commands.

Since Redis 8.2, commands that remove entries take a consumer group policy. KEEPREF leaves the entries pending, as
before. DELREF acknowledges them. ACKED keeps entries that some group has not yet read and acknowledged.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import islice, takewhile
from typing import Final

from raftkv.commands.args import INT64_MAX
from raftkv.commands.registry import Argv
from raftkv.commands.streams.args import parse_id, parse_trim
from raftkv.migration.left_out import key_name
from raftkv.store.keyspace import Database
from raftkv.store.rdb.reader import Skipped
from raftkv.store.stream import ID_MAX, Id, Stream, id_text
from raftkv.store.value_types.streams.commands import NO_CONSUMER, PRODUCERS, claim, with_key

_OPTION_LENGTHS: Final = {
    b"NOMKSTREAM": 1,
    b"KEEPREF": 1,
    b"DELREF": 1,
    b"ACKED": 1,
    b"MAXLEN": 2,
    b"MINID": 2,
    b"LIMIT": 2,
    b"IDMPAUTO": 2,
    b"IDMP": 3,
}


def xadd_or_xtrim(argv: Argv, database: Database) -> Iterator[Argv | Skipped]:
    """Translate an XADD or XTRIM from a newer Redis into commands that raftkv supports.

    When Redis replicates an approximate trim (``~``), it sends an exact trim but leaves the LIMIT option in. Redis
    replicas ignore that LIMIT, so it is dropped here.
    """
    key, at, options = argv[1], 2, dict[bytes, Argv]()
    while at < len(argv) and (word := argv[at].upper()) in _OPTION_LENGTHS:
        end = at + _OPTION_LENGTHS[word] + (word in {b"MAXLEN", b"MINID"} and argv[at + 1] in {b"=", b"~"})
        options[word], at = argv[at:end], end
    if b"IDMP" in options or b"IDMPAUTO" in options:
        yield Skipped(PRODUCERS, key_name(key))
    head = argv[:2] + options.get(b"NOMKSTREAM", [])
    threshold = options.get(b"MAXLEN", []) + options.get(b"MINID", [])
    if b"~" in threshold:
        threshold += options.get(b"LIMIT", [])
    if not threshold or options.keys().isdisjoint((b"DELREF", b"ACKED")):
        yield head + threshold + argv[at:]
        return
    if argv[at:]:
        yield head + argv[at:]
    if stream := database.typed(key, Stream):
        yield from _trim_commands([b"XTRIM", key, *threshold], stream, acked_only=b"ACKED" in options)


def _trim_commands(xtrim: Argv, stream: Stream, *, acked_only: bool) -> Iterator[Argv]:
    key, trim = xtrim[1], parse_trim(xtrim, adds=False)
    ids: Iterator[Id] = _ids(stream)
    if trim.strategy == b"MINID":
        ids = takewhile(trim.min_id.__gt__, ids)
    if acked_only:
        read_by_all = min((group.last_id for group in stream.groups.values()), default=ID_MAX)
        ids = (item for item in takewhile(read_by_all.__ge__, ids) if _is_acked_by_all(stream, item))
    removed = list(islice(ids, max(len(stream) - trim.max_length, 0)))
    oldest = sum(one == other for one, other in zip(removed, _ids(stream), strict=False))
    if removed and not acked_only:
        yield from [[b"XACK", key, name, *map(id_text, removed)] for name in stream.groups]
    yield [b"XTRIM", key, b"MAXLEN", b"%d" % (len(stream) - oldest)]
    if removed[oldest:]:
        yield [b"XDEL", key, *map(id_text, removed[oldest:])]


def _ids(stream: Stream) -> Iterator[Id]:
    return (block.id_at(slot) for block in stream.open_blocks() for slot in range(block.live))


def _is_acked_by_all(stream: Stream, entry_id: Id) -> bool:
    return all(entry_id <= group.last_id and group.find(entry_id) is None for group in stream.groups.values())


def _parse_ids(words: Argv) -> tuple[list[Id], Argv]:
    """Parse ``IDS count id ...``, and return the ids and the surrounding options."""
    words = [word.upper() for word in words]
    at = words.index(b"IDS")
    end = at + 2 + int(words[at + 1])
    return [parse_id(raw) for raw in words[at + 2 : end]], words[:at] + words[end:]


def _delete_commands(key: bytes, stream: Stream, entry_id: Id, options: Container[bytes]) -> Iterator[Argv]:
    if b"DELREF" in options:
        yield from [[b"XACK", key, name, id_text(entry_id)] for name in stream.groups]
    if b"ACKED" not in options or _is_acked_by_all(stream, entry_id):
        yield [b"XDEL", key, id_text(entry_id)]


def xdelex(argv: Argv, database: Database) -> Iterator[Argv]:
    """Translate XDELEX, which is XDEL with a consumer group policy."""
    ids, options = _parse_ids(argv[2:])
    if (stream := database.typed(argv[1], Stream)) is not None:
        for entry_id in ids:
            yield from _delete_commands(argv[1], stream, entry_id, options)


def xackdel(argv: Argv, database: Database) -> Iterator[Argv]:
    """Translate XACKDEL into XACK and XDELEX of the entries that were pending."""
    key, name, (ids, options) = argv[1], argv[2], _parse_ids(argv[3:])
    stream: Stream | None = database.typed(key, Stream)
    if stream is None or name not in stream.groups:
        return
    for entry_id in ids:
        if stream.groups[name].find(entry_id) is not None:
            yield [b"XACK", key, name, id_text(entry_id)]
            yield from _delete_commands(key, stream, entry_id, options)


def xnack(argv: Argv, database: Database) -> Iterator[Argv]:
    """Translate XNACK, which releases stream entries so that another consumer can claim them. The entries stay pending
    but belong to no consumer, and count as idle for long enough to satisfy any XCLAIM.
    """
    key, name, (ids, options) = argv[1], argv[2], _parse_ids(argv[3:])
    stream: Stream | None = database.typed(key, Stream)
    if stream is None or name not in stream.groups:
        return
    for entry_id in ids:
        pending = stream.groups[name].find(entry_id)
        if pending is None and b"FORCE" not in options:
            continue
        times = 0 if pending is None else pending.delivery_count
        if b"RETRYCOUNT" in options:
            times = int(options[options.index(b"RETRYCOUNT") + 1])
        elif b"FATAL" in options:
            times = INT64_MAX
        elif b"SILENT" in options:
            times = max(times - 1, 0)
        yield with_key(claim(name, NO_CONSUMER, entry_id, 0, times), key)
