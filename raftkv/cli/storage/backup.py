"""``raftkv backup``: back up a running node into one file, and inspect or verify backup files."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NoReturn, Self

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.options import connects
from raftkv.errors import RaftKVError
from raftkv.util.clock import SystemClock

if TYPE_CHECKING:
    from raftkv.admin.connection import Connection
    from raftkv.offline.backup import BackupHeader, BackupInfo
    from raftkv.protocol.typed import Value

BEGIN_TIMEOUT_S: Final = 600.0
"""Timeout for the node to write its snapshot, besides the time allowed for its cold values."""
COLD_BYTES_PER_S: Final = 2_000_000
"""The lowest rate at which a busy node is expected to copy values from its disk tier into a snapshot."""
READ_TIMEOUT_S: Final = 30.0
"""Timeout for reading one chunk, including reconnects. The backup fails when it expires."""
RECONNECT_S: Final = 0.2
PROGRESS_INTERVAL_S: Final = 0.2
EXIT_FAILED: Final = 1

app = typer.Typer(
    help="Back up a running cluster into one file, from any node; inspect and verify backups.\n\n"
    "The backup of a sharded cluster is a directory with one file for each shard and a manifest.\n\n"
    "Eventual databases are included from cluster version 4 on. If they lack the writes of an unreachable member or a "
    "quarantined key, a warning says so and the exit code is still 0.",
    invoke_without_command=True,
)
File = Annotated[Path, typer.Argument(metavar="FILE", help="A backup.", show_default=False)]
AsJson = Annotated[bool, typer.Option("--json", help="One JSON object on standard output.")]


@app.callback()
@connects
def backup(
    endpoint: Endpoint,
    context: typer.Context,
    output: Annotated[
        str,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="File to write (for a sharded cluster, a directory), which must not exist; - is standard output.",
            show_default=False,
        ),
    ] = "",
    stale: Annotated[
        bool,
        typer.Option(
            "--stale",
            help="Use the node's latest snapshot of the linearizable databases: this needs no leader, but omits later "
            "writes.",
        ),
    ] = False,
    no_eventual: Annotated[bool, typer.Option("--no-eventual", help="Leave eventual databases out.")] = False,
    as_json: AsJson = False,
) -> None:
    """Write a backup that contains every write acknowledged before this command started.

    The cluster keeps serving, because the node writes the snapshot in a child process. The whole content is verified as
    it arrives, and FILE appears only once it is complete, synced and verified.
    """
    if context.invoked_subcommand is not None:
        return
    if not output:
        raise typer.BadParameter("specify where to write the backup", param_hint="--output")
    if output == "-" and as_json:
        raise typer.BadParameter("standard output is already used for the backup", param_hint="--json")
    from raftkv.admin.connection import ReplyError
    from raftkv.offline import backup as files

    began = time.monotonic()
    try:
        with RemoteSnapshot(endpoint, stale=stale, eventual=not no_eventual) as remote:
            read = _with_progress(remote.read, remote.origin.total_bytes) if sys.stderr.isatty() else remote.read
            if output == "-":
                info = files.stream(_to_stdout, remote.origin, read)
                sys.stdout.buffer.flush()
            else:
                info = files.save(output, remote.origin, read)
    except BrokenPipeError:
        raise
    except (RaftKVError, OSError) as error:
        if not (isinstance(error, ReplyError) and error.code == "SHARDED"):
            _fail(error)
        _back_up_shards(endpoint, output, stale=stale, eventual=not no_eventual, as_json=as_json)
        return
    if remote.left_out:
        remedy = "" if no_eventual else ", which need cluster version 4. redis-cli --rdb FILE includes them"
        print(f"not included: eventual databases ({remote.left_out}){remedy}", file=sys.stderr)
    if as_json:
        print(omissions(info.origin), end="", file=sys.stderr)
        took = {"seconds": round(time.monotonic() - began, 3)}
        print(json.dumps(fields(info) | took | {"left_out": remote.left_out}))
        return
    seconds = max(time.monotonic() - began, 1e-3)
    print(f"{describe(info)}\n{seconds:.1f} s, {info.size_bytes / seconds / 1e6:.1f} MB/s; verified", file=sys.stderr)


def _back_up_shards(endpoint: Endpoint, output: str, *, stale: bool, eventual: bool, as_json: bool) -> None:
    from raftkv.cli.storage import sharded_backup
    from raftkv.offline import backup as files

    def save(node: Endpoint, path: Path) -> None:
        with RemoteSnapshot(node, stale=stale, eventual=eventual, shard=True) as remote:
            info = files.save(str(path), remote.origin, remote.read)
        sys.stderr.write(f"{omissions(info.origin)}{path}: {info.facts.keys:,} keys, {info.size_bytes:,} bytes\n")

    if output == "-":
        _fail(RaftKVError("the backup of a sharded cluster is a directory; pass its name with --output"))
    try:
        manifest = sharded_backup.take(endpoint, Path(output), save, hold=not stale)
    except (RaftKVError, OSError) as error:
        _fail(error)
    if as_json:
        print(json.dumps(sharded_backup.fields(manifest)))
    else:
        print(
            f"{sharded_backup.describe(manifest)}\nverified: every slot has one owner, and every transaction is whole",
            file=sys.stderr,
        )


@app.command("combine")
def combine(
    sources: Annotated[
        list[str],
        typer.Argument(
            metavar="SOURCE...",
            help="For each shard: a backup file, a stopped node's directory, or ARCHIVE[@INDEX|@TIME].",
            show_default=False,
        ),
    ],
    output: Annotated[
        Path, typer.Option("--output", "-o", metavar="DIRECTORY", help="Directory to create.", show_default=False)
    ],
    accept_lost_slots: Annotated[
        bool, typer.Option("--accept-lost-slots", help="Give slots that no source holds to shard 0, without keys.")
    ] = False,
    accept_partial_transactions: Annotated[
        bool,
        typer.Option("--accept-partial-transactions", help="Go on although a source lacks its part of a transaction."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Make a sharded backup from one source for each shard, with one owner for every slot and whole transactions.

    An archive without an index goes back as far as needed for that, by at most a minute.

    Further, older sources of a shard supply the slots that have since moved to a shard that was lost.

    The manifest refers to the sources by relative path; they are not copied.
    """
    from raftkv.cli.storage import sharded_backup

    def warn(text: str) -> None:
        print(f"warning: {text}", file=sys.stderr)

    try:
        manifest = sharded_backup.combine(
            output, sources, warn, accept_lost=accept_lost_slots, accept_partial=accept_partial_transactions
        )
    except RaftKVError as error:
        _fail(error)
    print(json.dumps(sharded_backup.fields(manifest)) if as_json else sharded_backup.describe(manifest))


@app.command("info")
def show(file: File, as_json: AsJson = False) -> None:
    """Show a backup's metadata without reading its content; use verify to check the content."""
    _print(file, check=False, as_json=as_json)


@app.command("verify")
def verify(file: File, as_json: AsJson = False) -> None:
    """Read and decompress a whole backup. Exit code 1 if it is damaged."""
    _print(file, check=True, as_json=as_json)


def _print(file: Path, *, check: bool, as_json: bool) -> None:
    from raftkv.cli.storage import sharded_backup
    from raftkv.offline import backup as files
    from raftkv.offline.manifest import is_sharded_backup

    try:
        if is_sharded_backup(file):
            manifest = sharded_backup.inspect(file, verify=check)
            found, text = sharded_backup.fields(manifest), sharded_backup.describe(manifest)
        else:
            info = (files.verify if check else files.info)(str(file))
            found, text = fields(info), describe(info)
    except RaftKVError as error:
        _fail(error)
    print(json.dumps(found) if as_json else text + ("\nverified: every checksum matches" if check else ""))


def fields(info: BackupInfo) -> dict[str, object]:
    """Return a backup's metadata as a dict for JSON output."""
    return asdict(info.origin) | asdict(info.facts) | {"size_bytes": info.size_bytes}


def describe(info: BackupInfo) -> str:
    """Format a backup's metadata as human-readable text."""
    from raftkv.offline.backup import format_timestamp

    origin, facts, part = info.origin, info.facts, info.origin.eventual
    eventual = f"eventual databases ({part.databases}): {part.keys:,} keys\n{omissions(origin)}" if part else ""
    return (
        f"cluster {origin.cluster_id}, taken from {origin.node_id} at {format_timestamp(origin.taken_ms)} ({origin.program})\n"
        f"up to entry {origin.index}, term {origin.term}, of {format_timestamp(facts.stamp_ms)}\n"
        f"{eventual}{facts.keys:,} keys, {facts.content_bytes:,} bytes in a file of {info.size_bytes:,}"
    )


def omissions(origin: BackupHeader) -> str:
    """Return warning lines if the backup's copy of the eventually consistent databases may be incomplete, or else an
    empty string.

    The copy may lack the latest writes of other nodes, or keys that the backed-up node had quarantined.
    """
    part, lines = origin.eventual, ""
    if part is not None and part.missing:
        lines += (
            f"warning: eventual databases may lack the latest writes of {part.missing}: "
            f"unreachable from {origin.node_id}, or too far ahead of it\n"
        )
    if part is not None and part.quarantined:
        lines += (
            f"warning: eventual databases lack {part.quarantined:,} key(s) quarantined on {origin.node_id}: its log "
            "lists them, and another node may have them intact\n"
        )
    return lines


def _fail(error: RaftKVError | OSError) -> NoReturn:
    print(f"raftkv backup: {error.message if isinstance(error, RaftKVError) else error}", file=sys.stderr)
    raise typer.Exit(EXIT_FAILED) from None


def _to_stdout(data: bytes) -> None:
    sys.stdout.buffer.write(data)


def _with_progress(read: Callable[[int, int], bytes], total: int) -> Callable[[int, int], bytes]:
    """Wrap ``read`` so that it updates a progress line on the terminal."""
    began = time.monotonic()
    shown = 0.0

    def reading(offset: int, length: int) -> bytes:
        nonlocal shown
        data = read(offset, length)
        now, done = time.monotonic(), offset + len(data)
        if now - shown >= PROGRESS_INTERVAL_S or done == total:
            shown = now
            rate = done / max(now - began, 1e-3)
            left = f", {(total - done) / rate:.0f} s left" if done < total else ""
            end = "\n" if done == total else ""
            print(f"\r{done / total:4.0%} of {total:,} bytes, {rate / 1e6:.1f} MB/s{left}   ", end=end, file=sys.stderr)
            sys.stderr.flush()
        return data

    return reading


class RemoteSnapshot:
    """A snapshot that a node keeps open for chunked reading.

    After a connection failure, reading reconnects and resumes at the same offset.
    """

    def __init__(self, endpoint: Endpoint, *, stale: bool, eventual: bool = True, shard: bool = False) -> None:
        """Ask the node to begin a backup. Raises ReplyError or OSError."""
        from raftkv.admin.connection import ReplyError, as_fields
        from raftkv.offline.backup import BackupHeader, EventualPart

        self._endpoint = endpoint
        taken_ms = SystemClock().wall_ms()
        with self._connect(BEGIN_TIMEOUT_S) as connection:
            args = ["RAFT.BACKUP", "BEGIN", *(["STALE"] if stale else []), *(["SHARD"] if shard else [])]
            try:
                begun = as_fields(self._begin(connection, [*args, *(["EVENTUAL"] if eventual else [])]))
            except ReplyError as error:
                if "syntax error" not in str(error):
                    raise
                begun = as_fields(connection.request(*args))  # an older release
        part = None
        if "eventual_size" in begun:
            keys, size = int(begun["eventual_keys"]), int(begun["eventual_size"])
            quarantined = int(begun["eventual_quarantined"])
            part = EventualPart(begun["eventual_databases"], keys, size, begun["eventual_missing"], quarantined)
        self._id = begun["id"]
        self._chunk_bytes = int(begun["piece"])
        self.left_out = begun.get("left_out", "")  # older nodes have no eventual databases
        """The eventually consistent databases that the backup does not hold."""
        self.origin: BackupHeader = BackupHeader(
            begun["cluster"],
            begun["node"],
            int(begun["index"]),
            int(begun["term"]),
            int(begun["size"]),
            taken_ms,
            begun["program"],
            part,
        )
        self._connection: Connection | None = None

    def _begin(self, connection: Connection, args: list[str]) -> Value:
        """Send RAFT.BACKUP BEGIN and return the reply. A node with cold values gets more time, in proportion to them."""
        try:
            return connection.request(*args)
        except TimeoutError:
            with self._connect(READ_TIMEOUT_S) as other:
                info = other.call("INFO", "tiering")
            found = re.search(rb"tier_cold_bytes:([1-9]\d*)", info) if isinstance(info, bytes) else None
            if found is None:
                raise
        connection.stream.settimeout(int(found[1]) / COLD_BYTES_PER_S)
        return connection.read()

    def read(self, offset: int, length: int) -> bytes:
        """Read up to ``length`` bytes at ``offset``.

        Raises ReplyError if the node has released the snapshot, and OSError if the node stays unreachable.
        """
        deadline = time.monotonic() + READ_TIMEOUT_S
        while True:
            try:
                if self._connection is None:
                    self._connection = self._connect(READ_TIMEOUT_S)
                data = self._connection.request("RAFT.BACKUP", "READ", self._id, offset, min(length, self._chunk_bytes))
            except OSError:
                self._disconnect()
                if time.monotonic() > deadline:
                    raise
                time.sleep(RECONNECT_S)
            else:
                if not isinstance(data, bytes):
                    raise RaftKVError(f"the node answered RAFT.BACKUP READ with {data!r}")
                return data

    def _connect(self, timeout_s: float) -> Connection:
        return self._endpoint.connect(timeout_s)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Release the snapshot on the node. If this request fails, the node releases the snapshot later by itself."""
        try:
            if self._connection is not None:
                self._connection.call("RAFT.BACKUP", "END", self._id)
        except (OSError, RaftKVError):
            pass
        finally:
            self._disconnect()
