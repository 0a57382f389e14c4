"""Exports a point-in-time copy of a cluster's data to an RDB file or a running Redis.

The data comes from a node's SYNC command, as it would for a Redis replica. The shards of a sharded cluster are
copied at points between which no slot moves and no transaction across shards commits.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from raftkv.admin.connection import Connection
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shard_hold import ShardHold, is_sharded, naming_shard, shard_endpoints
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.migration.file_source import Event, ImportSource
from raftkv.migration.left_out import key_name
from raftkv.migration.live.definitions import list_definitions
from raftkv.migration.live.importer import BATCH_BYTES, BATCH_COMMANDS, Counts, format_skipped
from raftkv.migration.live.redis_cluster import view_from
from raftkv.migration.live.remote import Remote
from raftkv.migration.live.sync_reader import SyncReader
from raftkv.platform.files import sync_all
from raftkv.protocol.encoder import encode_command
from raftkv.store.rdb.hiding import hide, records
from raftkv.store.rdb.joining import join
from raftkv.store.rdb.reader import Library, Skipped
from raftkv.store.rdb.rebuild import Piece, commands
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.probabilistic import PROBABILISTIC_TYPES
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.store.value_types.vectors import VECTOR_SET
from raftkv.util.clock import SystemClock
from raftkv.util.temporary import large_files_directory

READ_TIMEOUT_S: Final = 120.0
_OWN_ENCODINGS: Final[dict[object, str]] = {
    TIME_SERIES: "time series, which only raftkv loads (copy the samples with TS.RANGE and TS.MADD)",
    VECTOR_SET: "vector set, which only raftkv loads from a file (export to a running Redis 8)",
}
"""The types that raftkv writes as values of its own modules, which no Redis has."""
_MODULE_TYPES: Final[dict[object, str]] = {
    **_OWN_ENCODINGS,
    JSON: "JSON document, which needs RedisJSON",
    **dict.fromkeys(PROBABILISTIC_TYPES, "filter or sketch, which needs Redis 8 or RedisBloom"),
}
_UNLOADABLE: Final = {**_MODULE_TYPES, EXPIRING_HASH: "hash with field TTLs, which needs Redis 7.4"}
"""The types that some or all Redis servers refuse, in a file or as commands."""


def _report(items: Iterable[Skipped]) -> dict[str, Any]:
    counts = Counts()
    for item in items:
        counts.record(item, 0)
    return counts.skipped_report()


def _left_out(node: Endpoint, databases: Mapping[int, int] | None) -> dict[str, Any]:
    return _report(item for item in list_definitions(node) if databases is None or item.database in {None, *databases})


def _unloadable(events: Iterable[object]) -> Iterator[Skipped]:
    for event in events:
        if isinstance(event, Piece) and event.first and (kind := _UNLOADABLE.get(event.value_type)):
            yield Skipped(kind, key_name(event.key))


def _fetch(node: Endpoint, file: IO[bytes]) -> int:
    """Download the whole cluster's data as an RDB into ``file``, and return its size."""
    if not is_sharded(node):
        with node.connect(READ_TIMEOUT_S) as connection:
            reader = _start_sync(connection)
            if not is_sharded(node):  # or else the first slots may have left before the copy began
                return _download(reader, file)
    shards = shard_endpoints(node)
    with ShardHold(shards) as hold, ExitStack() as stack:
        before = hold.ownership()
        size = join(_copies(shards, hold, stack), file)
        # Every move raises an epoch, so equal ranges prove that each key was in exactly one copy.
        if hold.ownership() != before or sum(last + 1 - first for own in before for first, last, _ in own) != SLOTS:
            raise RaftKVError("slots moved between shards during the export; nothing was exported. Try again")
    file.flush()
    return size


def _copies(shards: dict[int, Endpoint], hold: ShardHold, stack: ExitStack) -> list[IO[bytes]]:
    """Download the RDB of each shard. All begin while no transaction across shards commits."""
    connections = {}
    for number, node in shards.items():
        with naming_shard(number):
            connections[number] = stack.enter_context(node.connect(READ_TIMEOUT_S))
    before = hold.pause_transactions()
    with ThreadPoolExecutor(len(shards)) as threads:

        def start(number: int) -> SyncReader:
            with naming_shard(number):
                return _start_sync(connections[number])

        def download(number: int, reader: SyncReader, file: IO[bytes]) -> IO[bytes]:
            with naming_shard(number):
                _download(reader, file)
            return file

        readers = list(threads.map(start, shards))
        # With equal counts and no prepared part, every transaction is in the copies of all its shards or of none.
        after = hold.pause_transactions()
        hold.pause_transactions(0)
        if after != before or not all(isinstance(count, int) for count in after):
            raise RaftKVError(
                "transactions across shards could not be paused, so the copies may hold parts of them; nothing was "
                "exported. Try again when raftkv shards status shows a leader for every shard, and nothing in doubt"
            )
        new_file = partial(tempfile.TemporaryFile, dir=large_files_directory())
        files = [stack.enter_context(new_file()) for _ in shards]
        return list(threads.map(download, shards, readers, files))


def _start_sync(connection: Connection) -> SyncReader:
    """Request a node's RDB, and wait for its first bytes, which prove that its content is fixed."""
    connection.request("REPLCONF", "capa", "eof", "rdb-only", 1)
    connection.send(encode_command([b"SYNC"]))
    reader = SyncReader(connection.receive)
    reader.rest = connection.receive()
    return reader


def _download(reader: SyncReader, file: IO[bytes]) -> int:
    """Write an RDB into ``file`` and return its size. The node sends the EOF marker only on success."""
    size = sum(map(file.write, reader.file()))
    file.flush()
    return size


def _hide_from_redis(file: IO[bytes], types: Collection[object]) -> dict[str, Any]:
    """Make Redis skip the keys of ``types``. Return the reports of those, and of all keys that it may not load."""
    unloadable: list[Skipped] = []
    hidden: dict[range, Skipped] = {}
    for piece, record in records(file):
        if kind := _UNLOADABLE.get(piece.value_type):
            unloadable.append(Skipped(kind, key_name(piece.key)))
            if piece.value_type in types:
                hidden[record] = unloadable[-1]
    hide(file, [*hidden])
    return {"unloadable": _report(unloadable), "hidden": _report(hidden.values())}


def to_file(node: Endpoint, path: Path, *, has_modules: bool) -> dict[str, Any]:
    """Export to ``path``, replacing it atomically with a file only its owner can read. Raises RaftKVError or
    OSError.

    ``has_modules`` says whether the Redis that will load the file has RedisJSON and RedisBloom.
    """
    path = path.resolve()
    if not path.parent.is_dir() or (path.exists() and not path.is_file()):
        raise RaftKVError(f"cannot write {path}: the path must be a regular file in an existing directory")
    skipped = _left_out(node, None)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        try:
            _fetch(node, file)
            reports = _hide_from_redis(file, _OWN_ENCODINGS if has_modules else _MODULE_TYPES)
            file.flush()
            size = file.seek(0, os.SEEK_END)
            sync_all(file.fileno())
            Path(file.name).replace(path)
        finally:
            Path(file.name).unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        sync_all(directory)
    finally:
        os.close(directory)
    return {"to": str(path), "bytes": size, "skipped": skipped, **reports}


def to_redis(node: Endpoint, remote: Remote, databases: Mapping[int, int] | None) -> dict[str, Any]:
    """Export to a running Redis, replacing keys of the same name. Raises RaftKVError or OSError."""
    view = view_from(remote, is_source=False)
    if view is not None and list(view.layout) != [view.myself]:
        raise RaftKVError(
            f"Redis at {remote.name} is one node of a Redis Cluster and would refuse the keys of other nodes. Nothing was "
            "exported: export to a standalone Redis, and distribute its keys with redis-cli --cluster import"
        )
    counts, skipped = Counts(), _left_out(node, databases)
    postponed: dict[object, None] = {}
    with tempfile.TemporaryFile(dir=large_files_directory()) as file:
        size = _fetch(node, file)

        def events(wanted: object) -> Iterator[Event]:
            """Yield the keys of one type in ``_UNLOADABLE``, or for None everything else."""
            file.seek(0)
            for event in ImportSource(stream=file, databases=databases):
                found = event.value_type if isinstance(event, Piece) and event.value_type in _UNLOADABLE else None
                if found is wanted:
                    yield event
                elif wanted is None:
                    postponed[found] = None

        def send(wanted: object) -> None:
            with remote.connection() as connection:
                _send(connection, _commands(events(wanted), counts))

        try:
            send(None)
        except RaftKVError as error:
            raise RaftKVError(
                f"{error.message}\n"
                "Redis may have received some of the keys. Fix the cause and run the same command again: keys are "
                "replaced, not duplicated."
            ) from error
        skipped |= counts.skipped_report()
        refusals: list[str] = []
        refused: list[Skipped] = []
        for value_type in postponed:  # one at a time, so that a type that Redis lacks costs no other keys
            try:
                send(value_type)
            except RaftKVError as error:
                refusals.append(error.message)
                refused += _unloadable(events(value_type))
    if refusals:
        outcome = "All keys were exported except the following, which may be missing or incomplete in Redis."
        raise RaftKVError("\n".join([*refusals, outcome, *format_skipped(skipped | _report(refused), limit=None)]))
    return {
        "to": remote.name,
        "bytes": size,
        "keys": counts.keys.total(),
        "libraries": counts.libraries,
        "skipped": skipped,
    }


def _commands(source: Iterable[Event], counts: Counts) -> Iterator[Argv]:
    clock, selected = SystemClock(), 0
    for event in source:
        if isinstance(event, Skipped):
            counts.record(event, 0)
        if not (isinstance(event, Piece | Library) and counts.record(event, clock.wall_ms())):
            continue
        if isinstance(event, Library):
            yield [b"FUNCTION", b"LOAD", b"REPLACE", event.text]
            continue
        if event.database != selected:
            selected = event.database
            yield [b"SELECT", b"%d" % selected]
        yield from commands(event)


def _send(connection: Any, todo: Iterator[Argv]) -> None:
    while True:
        batch, count = bytearray(), 0
        for count, argv in enumerate(todo, 1):
            batch += encode_command(argv)
            # End the batch at SELECT: if it failed mid-batch, the rest would overwrite the keys of another database.
            if argv[0] == b"SELECT" or count >= BATCH_COMMANDS or len(batch) >= BATCH_BYTES:
                break
        if not count:
            return
        connection.send_packed_command([batch])
        for _ in range(count):
            connection.read_response()
