"""Imports a Redis RDB or AOF file into a cluster. The files are parsed by :mod:`raftkv.migration.file_source`.

A file is read twice. The first pass finds corruption and unsupported data before anything is sent, and the second pass
sends. Keys are sent as commands that replace any existing value, so an import can safely be repeated. An AOF is
replayed locally first, and the resulting keys are sent.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from raftkv.admin import tls
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shard_hold import is_sharded
from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from raftkv.migration.aof import AofCommands, Truncated
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.file_source import Event, ImportSource, ShardFile, check_database
from raftkv.migration.live.definitions import count_databases
from raftkv.migration.search_indexes import is_already_removed, removal
from raftkv.migration.whole_keys import WholeKeys
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.reader import Library, Skipped
from raftkv.store.rdb.rebuild import Piece, commands
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.util.clock import SystemClock
from raftkv.util.temporary import large_files_directory

BATCH_COMMANDS: Final = 512
BATCH_BYTES: Final = 1 << 20
FIRST_REPLY_S: Final = 15.0
"""Deadline for the first reply: longer than an election, but short enough to report a mistyped address quickly."""
DEADLINE_S: Final = 120.0
"""Deadline for one batch, including retries across elections."""
ATTEMPT_TIMEOUT_S: Final = 20.0
"""Timeout for one attempt at a batch. A multi-megabyte value on a slow disk exceeds the client's default."""
NAMES_SHOWN: Final = 10
NAME_CHARS_SHOWN: Final = 200
PROGRESS_INTERVAL_S: Final = 0.2


@dataclass(slots=True)
class Counts:
    """Statistics about the contents of an imported file."""

    keys: Counter[str] = field(default_factory=Counter)
    """Number of keys per value type."""
    libraries: int = 0
    """Number of function libraries."""
    indexes: int = 0
    """Number of search indexes."""
    commands: int = 0
    """Number of commands replayed from append-only files."""
    failed: int = 0
    """Number of replayed commands that returned an error."""
    expired: int = 0
    """Number of keys that had already expired and were not sent."""
    skipped: Counter[str] = field(default_factory=Counter)
    names: dict[str, dict[str, None]] = field(default_factory=dict)
    """The distinct names of skipped items, by kind."""
    truncated: list[str] = field(default_factory=list)
    _key_expired: bool = False
    """Whether the key being read had already expired when reading began. A large value is read as several events."""
    _library_texts: set[bytes] = field(default_factory=set)
    """Library sources seen so far, for deduplication: every master of a Redis Cluster has its own copy."""

    @classmethod
    def skipped_in(cls, parts: Iterable[Counts]) -> Counts:
        """Return new Counts that hold only the skipped items, summed over all the Counts in ``parts``."""
        total = cls()
        for part in parts:
            total.skipped += part.skipped
            for kind, names in part.names.items():
                total.names.setdefault(kind, {}).update(names)
        return total

    def record(self, event: Event, now_ms: int) -> bool:
        """Count ``event``, and return whether it should be sent to the cluster."""
        if isinstance(event, IndexDefinition | AofCommands):
            self.indexes += isinstance(event, IndexDefinition)
            return True
        if isinstance(event, Library):
            self._library_texts.add(event.text)
            self.libraries = len(self._library_texts)
            return True
        if isinstance(event, Piece):
            if event.first:  # decide once per key: the TTL is sent last, so a partly sent key would never expire
                self._key_expired = event.expire_at_ms is not None and event.expire_at_ms <= now_ms
            if self._key_expired:
                self.expired += event.last
                return False
            self.keys[event.kind] += event.last
            return True
        if isinstance(event, Skipped):
            self.skipped[event.kind] += 1
            self.names.setdefault(event.kind, {})[event.name] = None
        else:
            self.truncated.append(
                f"{event.name} ends in the middle of a write; the data after offset {event.offset} was skipped"
            )
        return False

    def skipped_report(self) -> dict[str, Any]:
        """Return the counts and names of skipped items, for the report."""
        return {kind: {"count": count, "names": [*self.names[kind]]} for kind, count in self.skipped.items()}


class Sender:
    """Sends commands to the cluster in batches, with one batch in flight while the next is being read."""

    def __init__(self, address: str, user: str, password: str) -> None:
        self._address = address
        self._client_options: dict[str, Any] = {"password": password, "username": user or None} if password else {}
        self._client_options |= tls.arguments()
        self._clients: dict[int, RaftKV[bytes]] = {}
        self._thread = ThreadPoolExecutor(1)
        self._sending: Future[None] | None = None
        self._database = 0
        self._whole_keys: WholeKeys | None = None
        self._commands: list[list[bytes]] = []
        self._bytes = 0
        self.sent = 0
        """Number of acknowledged commands."""

    def check_reachable(self) -> None:
        """Check that the cluster replies, and find out whether it has hooks. Raises RaftKVError."""
        with RaftKV([self._address], deadline_s=FIRST_REPLY_S, **self._client_options) as client:
            if "hooks_count" in client.info("extensions"):
                self._whole_keys = WholeKeys()

    def add(self, event: Piece | Library | IndexDefinition | AofCommands) -> None:
        """Queue the commands for ``event``. Raises RaftKVError if an earlier batch failed."""
        if isinstance(event, Library):
            self._commands.append([b"FUNCTION", b"LOAD", b"REPLACE", event.text])
            return
        if event.database != self._database or len(self._commands) >= BATCH_COMMANDS or self._bytes >= BATCH_BYTES:
            self.flush()
            self._database = event.database
        if not isinstance(event, Piece):
            # These depend on earlier commands, which a sharded cluster does not order unless they share a slot.
            for argv in [*(removal(event.name) if isinstance(event, IndexDefinition) else ()), *event.commands]:
                self.flush()
                self._commands.append(argv)
            return
        for argv in commands(event) if self._whole_keys is None else self._whole_keys.commands(event):
            if self._bytes >= BATCH_BYTES:  # one piece can take many commands
                self.flush()
            self._commands.append(argv)
            self._bytes += sum(map(len, argv))
            if argv[0] == b"RESTORE" and not event.last:  # if it is refused, the rest must not reach the old value
                self.flush()
                self.wait()

    def flush(self) -> None:
        """Start sending the queued commands. Call :meth:`wait` to wait for the acknowledgement."""
        if self._commands:
            self.wait()
            self._sending = self._thread.submit(self._send, self.client(self._database), self._commands)
            self._commands, self._bytes = [], 0

    def wait(self) -> None:
        """Wait until every submitted batch is acknowledged. Raises RaftKVError."""
        if self._sending is not None:
            sending, self._sending = self._sending, None
            sending.result()

    def _send(self, client: RaftKV[bytes], batch: list[list[bytes]]) -> None:
        pipeline = client.pipeline(transaction=False)
        for argv in batch:
            pipeline.add(*argv)
        failed: RaftKVError | None = None
        for argv, result in zip(batch, pipeline.execute(raise_on_error=False), strict=True):
            if not isinstance(result, RaftKVError) or is_already_removed(argv, result):
                self.sent += 1
            elif failed is None:
                shown = " ".join(word[:40].decode(errors="backslashreplace") for word in argv[:3])
                failed = RaftKVError(f"{shown}: {result}")
        if failed is not None:
            raise failed

    def client(self, database: int) -> RaftKV[bytes]:
        """Return the client for ``database``, which stays open until the sender is closed."""
        if database not in self._clients:
            self._clients[database] = RaftKV(
                [self._address],
                db=database,
                deadline_s=DEADLINE_S,
                attempt_timeout_s=ATTEMPT_TIMEOUT_S,
                **self._client_options,
            )
        return self._clients[database]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients.values():
            client.close()
        self._thread.shutdown()


def run(
    file: str | Sequence[ShardFile],
    to: Endpoint,
    *,
    skip_unsupported: bool,
    databases: Mapping[int, int] | None = None,
) -> dict[str, Any]:
    """Import ``file`` (- is standard input), or the RDB files of a running Redis, through the node ``to``.

    Return the report. Raises OSError, ValueError or RaftKVError. If anything was sent before a RaftKVError, the message
    says how much and what to do.
    """
    counts, began = Counts(), time.monotonic()
    with ExitStack() as stack:
        if not isinstance(file, str):
            source = ImportSource.of_shards(file, skip_unsupported=skip_unsupported, databases=databases)
        else:
            path = _spool_standard_input(stack) if file == "-" else Path(file)
            source = ImportSource.of(path, skip_unsupported=skip_unsupported, databases=databases)
            source.name = "standard input" if file == "-" else ""
        used, has_series = _check(source)
        check_database(max(used if databases is None else databases.values(), default=0), count_databases(to))
        source.sharded = is_sharded(to)
        if source.sharded and has_series:
            _check(source)  # for compaction rules across slots
        with Sender(to.address, to.user, to.password) as sender:
            _send(source, sender, counts)
    return _report(source, counts, sender.sent, time.monotonic() - began)


def _spool_standard_input(stack: ExitStack) -> Path:
    """Copy standard input to a temporary file, so that all of it can be validated before anything is sent."""
    path = (
        Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-import-", dir=large_files_directory())))
        / "input"
    )
    try:
        with path.open("wb") as file:
            shutil.copyfileobj(sys.stdin.buffer, file)
    except OSError as error:
        raise RaftKVError(
            f"cannot copy standard input to {path}: {error.strerror}; set TMPDIR, or import from a file"
        ) from None
    return path


def _check(source: ImportSource) -> tuple[set[int], bool]:
    """Read the whole input, so that an error comes before anything is sent. Return the databases that it uses, and
    whether it has time series.
    """
    used, has_series = set(), False
    for event in _with_progress(source, "checking"):
        if isinstance(event, Piece | AofCommands):
            used.add(event.database)
            has_series |= isinstance(event, Piece) and event.value_type is TIME_SERIES
    return used, has_series


def _send(source: ImportSource, sender: Sender, counts: Counts) -> None:
    """Send the file's contents. On failure, raise a RaftKVError that says what was written and what to do."""
    sender.check_reachable()
    clock = SystemClock()
    try:
        for event in _results(source, counts, clock.wall_ms()):
            if counts.record(event, clock.wall_ms()) and not isinstance(event, Skipped | Truncated):
                sender.add(event)
        sender.flush()
        sender.wait()
    except (RaftKVError, OSError) as error:
        message = error.message if isinstance(error, RaftKVError) else str(error)
        raise RaftKVError(f"{message}\n{_retry_advice(sender.sent)}") from error


def _results(source: ImportSource, counts: Counts, now_ms: int) -> Iterator[Event]:
    """Yield the data to import: the keys as they are read or, for an AOF, the keys left after replaying it."""
    loaded: AofLoader | None = None
    indexes: list[IndexDefinition] = []
    for event in _with_progress(source, "reading" if source.has_commands else "sending"):
        if isinstance(event, IndexDefinition):
            indexes.append(event)
            continue
        if source.has_commands and not isinstance(event, Truncated):
            loaded = loaded or AofLoader(now_ms)
            loaded.apply(event)
            counts.commands += len(event.commands) if isinstance(event, AofCommands) else 0
        if isinstance(event, Skipped | Truncated) or not source.has_commands:
            yield event
    if loaded is not None:
        counts.failed = loaded.failed
        yield from loaded.failures
        if source.sharded:  # an extra pass, so that a refusal comes before anything is sent
            yield from source.check_rules(_content(source, loaded))
        yield from loaded.functions()
        yield from _content(source, loaded)
    yield from indexes


def _content(source: ImportSource, loaded: AofLoader) -> Iterator[Piece | Skipped]:
    return filter(None, map(source.map_database, loaded.content()))


def _retry_advice(sent: int) -> str:
    if not sent:
        return "Nothing was acknowledged; fix the cause and run the same command again."
    return f"{sent:,} commands were acknowledged. Fix the cause and run the same command again: keys are replaced, not duplicated."


def _with_progress(source: ImportSource, what: str) -> Iterator[Event]:
    """Yield the events of ``source`` while updating a progress line on the terminal."""
    began = shown = time.monotonic()
    terminal = sys.stderr.isatty()
    for event in source:
        yield event
        if terminal and (now := time.monotonic()) - shown >= PROGRESS_INTERVAL_S:
            shown = now
            rate = source.read_bytes / (now - began)
            share = (
                f"{source.read_bytes / source.total_bytes:4.0%}"
                if source.total_bytes
                else f"{source.read_bytes:,} bytes"
            )
            left = (
                f", {(source.total_bytes - source.read_bytes) / rate:.0f} s left" if source.total_bytes and rate else ""
            )
            print(f"\r{what} {share}, {rate / 1e6:.1f} MB/s{left}   ", end="", file=sys.stderr, flush=True)
    if terminal:
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def _report(source: ImportSource, counts: Counts, sent: int, seconds: float) -> dict[str, Any]:
    return {
        "keys": sum(counts.keys.values()),
        "types": dict(sorted(counts.keys.items())),
        "libraries": counts.libraries,
        "indexes": counts.indexes,
        "commands": counts.commands,
        "failed": counts.failed,
        "acknowledged": sent,
        "expired": counts.expired,
        "skipped": counts.skipped_report(),
        "truncated": counts.truncated,
        "redis_version": source.aux_fields.get("redis-ver") or source.aux_fields.get("valkey-ver"),
        "bytes": source.read_bytes,
        "seconds": round(seconds, 3),
    }


def _printable(name: str) -> str:
    name = name if len(name) <= NAME_CHARS_SHOWN else f"{name[:NAME_CHARS_SHOWN]}..."
    return name if name.isprintable() else repr(name)


def format_skipped(skipped: dict[str, Any], label: str = "LEFT OUT", limit: int | None = NAMES_SHOWN) -> Iterator[str]:
    """Format the result of :meth:`Counts.skipped_report` as lines of text."""
    for kind, item in skipped.items():
        shown = [*map(_printable, item["names"][:limit])]
        more = ", ... (--json lists all)" if len(item["names"]) > len(shown) else ""
        yield f"{label} {item['count']:,} x {kind}: {', '.join(shown)}{more}"


def lines(report: dict[str, Any]) -> list[str]:
    """Format the report as lines of text."""
    kinds = ", ".join(f"{count:,} {kind}" for kind, count in report["types"].items())
    lines = [f"imported {report['keys']:,} keys" + (f" ({kinds})" if kinds else "")]
    if report["libraries"]:
        lines.append(f"and {report['libraries']:,} function libraries")
    if report["indexes"]:
        lines.append(f"and {report['indexes']:,} search indexes")
    if report["commands"]:
        lines.append(f"replayed {report['commands']:,} commands")
    if report["failed"]:
        lines.append(f"{report['failed']:,} of them returned an error, which Redis also ignores")
    if report["expired"]:
        lines.append(f"{report['expired']:,} keys had expired")
    lines += format_skipped(report["skipped"])
    lines += report["truncated"]
    seconds = max(report["seconds"], 1e-3)
    lines.append(
        f"{seconds:.1f} s, {report['bytes'] / seconds / 1e6:.1f} MB/s, {report['acknowledged'] / seconds:,.0f} commands/s"
    )
    return lines
