"""What an import does for time series beyond copying their keys: it links their rules, and fixes timestamps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.migration.aof import AofCommands
from raftkv.migration.left_out import key_name
from raftkv.store.keyspace import Database
from raftkv.store.rdb.modules.timeseries import UnlinkedRule
from raftkv.store.rdb.reader import Skipped
from raftkv.store.rdb.rebuild import Piece
from raftkv.store.slots import key_slot
from raftkv.store.timeseries.series import packed_destinations
from raftkv.store.value_types.timeseries import TIME_SERIES

_Event = TypeVar("_Event")
_INCREMENTS: Final = frozenset({b"TS.INCRBY", b"TS.DECRBY"})


def with_timestamps(argv: Argv, database: Database, now_ms: int) -> Argv:
    """Return a command with the timestamps that it leaves to the clock filled in.

    Redis propagates TS.INCRBY without the timestamp that it chose. Its replicas use their own clock, and so does the
    import, but the cluster must get the same timestamp as the importer's copy.
    """
    name = argv[0].upper()
    if name in {b"TS.ADD", b"TS.MADD"}:
        end = 3 if name == b"TS.ADD" else len(argv)
        return [b"%d" % now_ms if word == b"*" and at % 3 == 2 and at < end else word for at, word in enumerate(argv)]
    if name not in _INCREMENTS or len(argv) < 3:
        return argv
    if b"TIMESTAMP" in (words := [*map(bytes.upper, argv[3:])]):
        at = 3 + words.index(b"TIMESTAMP")
        if argv[at + 1 : at + 2] != [b"*"]:
            return argv
        argv = argv[:at] + argv[at + 2 :]
    newest = database.get(argv[1]).samples.newest() if database.type_at(argv[1]) is TIME_SERIES else None
    return [*argv[:3], b"TIMESTAMP", b"%d" % max(now_ms, newest[0] if newest else 0), *argv[3:]]


def refused_samples(argv: Argv, reply: object) -> list[Skipped]:
    """Report the samples of a TS.MADD that raftkv refused, although Redis had accepted them."""
    if not isinstance(reply, list) or argv[0].upper() != b"TS.MADD":
        return []
    return [
        Skipped("sample of TS.MADD", key_name(key), f"raftkv replies: {result.message}")
        for key, result in zip(argv[1::3], reply, strict=True)
        if isinstance(result, CommandError)
    ]


def by_slot(argv: Argv) -> list[Argv]:
    """Split a TS.MADD into one for each slot. Otherwise a sharded cluster would get each of its series in full."""
    if argv[0].upper() != b"TS.MADD":
        return [argv]
    parts: dict[int, Argv] = {}
    for at in range(1, len(argv), 3):
        parts.setdefault(key_slot(argv[at]), argv[:1]).extend(argv[at : at + 3])
    return [*parts.values()]


def linked_keys(database: Database, keys: Iterable[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the source and the destination of each rule that the series among ``keys`` are part of."""
    links = []
    for key in keys:
        if database.type_at(key) is TIME_SERIES:
            series = database.get(key)
            links += [(key, rule.destination) for rule in series.rules]
            links += [] if series.source is None else [(series.source, key)]
    return links


def across_slots(links: Iterable[tuple[bytes, bytes]]) -> Iterator[Skipped]:
    """Report the rules that cannot be in force in a sharded cluster."""
    for source, destination in dict.fromkeys(links):
        if key_slot(source) != key_slot(destination):
            name = f"{key_name(source)} to {key_name(destination)}"
            yield Skipped(
                "compaction rule between two slots", name, "In a sharded cluster, both keys need one hash tag"
            )


def rules_across_slots(events: Iterable[object]) -> Iterator[Skipped]:
    """Like :func:`across_slots`, for the rules of the keys in ``events``."""
    for event in events:
        if isinstance(event, Piece) and event.value_type is TIME_SERIES and event.first:
            yield from across_slots((event.key, other) for other in packed_destinations(event.elements[0]))


def with_linked_rules(events: Iterable[_Event], *, sharded: bool) -> Iterator[_Event | AofCommands | Skipped]:
    """Yield the events of an RDB file, and then the commands that create the rules of RedisTimeSeries 1.2 or earlier."""
    rules: dict[tuple[int, bytes], tuple[bytes, UnlinkedRule]] = {}
    lasting: set[tuple[int, bytes]] = set()
    for event in events:
        yield event
        if isinstance(event, Piece) and event.value_type is TIME_SERIES:
            if event.expire_at_ms is None:
                lasting.add((event.database, event.key))
            for rule in event.elements:
                if isinstance(rule, UnlinkedRule):
                    rules[event.database, rule.destination] = event.key, rule
    for (database, destination), (source, rule) in rules.items():
        if (database, source) in rules or not lasting >= {(database, source), (database, destination)}:
            name = f"{key_name(source)} to {key_name(destination)}"
            advice = "It is part of a chain, or one of its keys is missing or has a TTL"
            yield Skipped("compaction rule of RedisTimeSeries 1.2 or earlier", name, advice)
        elif sharded and (skipped := next(across_slots([(source, destination)]), None)):
            yield skipped
        else:
            argv = [b"TS.CREATERULE", source, destination, b"AGGREGATION", rule.aggregator, b"%d" % rule.duration]
            yield AofCommands(database, [argv], are_own=True)
