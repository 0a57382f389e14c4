"""``raftkv backup``: back up a running node into one file, and inspect or verify backup files."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.failures import exit_on_error, fail
from raftkv.cli.options import connects
from raftkv.cli.storage.transfers import Identity, open_storage, warn
from raftkv.cli.tables import table
from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.backups.take import Options
    from raftkv.offline.backup import BackupInfo, Storage
    from raftkv.offline.manifest import Manifest

EXIT_INCOMPLETE: Final = 3
INCOMPLETE: Final = (
    "INCOMPLETE: the backup can be restored, and holds all other data. A complete one needs every member to be up or "
    "removed, and a node without quarantined keys"
)

app = typer.Typer(
    help="Back up a running cluster into one file, from any node; inspect and verify backups.\n\n"
    "The backup of a sharded cluster is a directory with one file for each shard and a manifest.\n\n"
    "Eventual databases are included from cluster version 4 on. If they lack the writes of an unreachable member or a "
    "quarantined key, the backup is stored but incomplete, and the exit code is 3.",
    invoke_without_command=True,
)
File = Annotated[
    str,
    typer.Argument(
        metavar="FILE",
        help="A backup, or the prefix in backup_to for its newest backup. It may be an s3:// address.",
        show_default=False,
    ),
]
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
            help="File to write (for a sharded cluster, a directory), which must not exist. It may be "
            "s3://BUCKET/NAME, or - for standard output.",
            show_default=False,
        ),
    ] = "",
    stale: Annotated[
        bool,
        typer.Option(
            "--stale",
            help="Use the node's latest snapshot of the linearizable databases: this needs no leader, but omits later "
            "writes. An incomplete backup then has exit code 0.",
        ),
    ] = False,
    no_eventual: Annotated[bool, typer.Option("--no-eventual", help="Leave eventual databases out.")] = False,
    recipient: Annotated[
        list[str] | None,
        typer.Option(
            "--recipient",
            metavar="KEY",
            help="Encrypt for this age public key. It can be repeated.",
            show_default=False,
        ),
    ] = None,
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
    from raftkv.backups import take
    from raftkv.backups.remote import RemoteSnapshot
    from raftkv.offline import backup as files

    began, options = time.monotonic(), take.Options(stale=stale, eventual=not no_eventual)
    try:
        storage = open_storage(recipients=recipient or ())
        if output != "-":
            files.require_new(output, storage)  # before the node takes a snapshot
        with RemoteSnapshot(endpoint, stale=stale, eventual=not no_eventual) as remote:
            if output == "-":
                info = files.stream(_to_stdout, remote.origin, take.reader(remote, output, storage), storage)
                sys.stdout.buffer.flush()
            else:
                info = take.save(remote, output, storage, options)
    except BrokenPipeError:
        raise
    except (RaftKVError, OSError) as error:
        if not (isinstance(error, ReplyError) and error.code == "SHARDED"):
            fail("backup", error)
        _back_up_shards(endpoint, output, storage, options, as_json=as_json)
        return
    if remote.left_out:
        remedy = "" if no_eventual else ", which need cluster version 4. redis-cli --rdb FILE includes them"
        print(f"not included: eventual databases ({remote.left_out}){remedy}", file=sys.stderr)
    if as_json:
        took = {"seconds": round(time.monotonic() - began, 3)}
        print(json.dumps(fields(info) | took | {"left_out": remote.left_out}))
    else:
        seconds = max(time.monotonic() - began, 1e-3)
        speed = f"{seconds:.1f} s, {info.size_bytes / seconds / 1e6:.1f} MB/s"
        print(f"{describe(info)}\n{speed}; verified", file=sys.stderr)
    _report_omissions(info.origin.omissions, accept=stale)


def _back_up_shards(endpoint: Endpoint, output: str, storage: Storage, options: Options, *, as_json: bool) -> None:
    from raftkv.admin.shard_hold import shard_endpoints
    from raftkv.backups.take import save_shards

    if output == "-":
        fail("backup", "the backup of a sharded cluster is a directory; pass its name with --output")
    with exit_on_error("backup", OSError):
        manifest, infos = save_shards(lambda: shard_endpoints(endpoint), output, storage, options)
    for part in manifest.shards:
        info, path = infos[part.number], f"{output.rstrip('/')}/{part.source}"
        sys.stderr.write(f"{path}: {info.facts.keys:,} keys, {info.size_bytes:,} bytes\n")
    omissions = [text for info in infos.values() for text in info.origin.omissions]
    if as_json:
        print(json.dumps(_manifest_fields(manifest, omissions)))
    else:
        print(
            f"{_describe_manifest(manifest)}\nverified: every slot has one owner, and every transaction is whole",
            file=sys.stderr,
        )
    _report_omissions(omissions, accept=options.stale)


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
        str,
        typer.Option(
            "--output", "-o", metavar="DIRECTORY", help="Directory or s3:// prefix to create.", show_default=False
        ),
    ],
    accept_lost_slots: Annotated[
        bool, typer.Option("--accept-lost-slots", help="Give slots that no source holds to shard 0, without keys.")
    ] = False,
    accept_partial_transactions: Annotated[
        bool,
        typer.Option("--accept-partial-transactions", help="Go on although a source lacks its part of a transaction."),
    ] = False,
    identity: Identity = None,
    as_json: AsJson = False,
) -> None:
    """Make a sharded backup from one source for each shard, with one owner for every slot and whole transactions.

    An archive without an index goes back as far as needed for that, by at most a minute.

    Further, older sources of a shard supply the slots that have since moved to a shard that was lost.

    The manifest refers to the sources by relative path; they are not copied.
    """
    from raftkv.backups.take import new_directory
    from raftkv.offline.combine import combine as make_manifest
    from raftkv.offline.combine import omissions_of, with_eventual_time
    from raftkv.offline.manifest import write_manifest

    with exit_on_error("backup"):
        storage = open_storage(identity)
        with new_directory(output, storage):
            manifest, _, _, warnings = make_manifest(
                output,
                sources,
                storage,
                accept_lost=accept_lost_slots,
                accept_partial=accept_partial_transactions,
            )
            for warning in warnings:
                warn(warning)
            manifest = with_eventual_time(manifest, sources, storage)
            omissions = omissions_of(output, manifest, storage)
            write_manifest(output, manifest, storage)
    print(json.dumps(_manifest_fields(manifest, omissions)) if as_json else _describe_manifest(manifest))
    _report_omissions(omissions, accept=True)


@app.command("ls")
def list_scheduled(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="The value of backup_to.", show_default=False)],
    as_json: Annotated[bool, typer.Option("--json", help="JSON instead of a table.")] = False,
) -> None:
    """List the scheduled backups of every cluster and timeline in a prefix, and the times that each can restore."""
    import msgspec

    from raftkv.offline.archive import history_fields
    from raftkv.offline.backup import format_timestamp
    from raftkv.offline.restorable import stored_clusters

    with exit_on_error("backup"):
        storage = open_storage()
        if not (clusters := stored_clusters(prefix, storage)):
            raise RaftKVError(f"no cluster has written to {prefix}; pass the value of backup_to")
        found = [(cluster, history_fields(cluster)) for cluster in clusters]
        for path, problem in (item for cluster in clusters for item in cluster.problems()):
            warn(f"{path}: {problem}")
    backups = [
        (path, record, about | {"path": path, "complete": not record.omissions})
        for cluster, about in found
        for path, record in cluster.backups
    ]
    if as_json:
        print(json.dumps([msgspec.to_builtins(record) | about for _, record, about in backups]))
        return
    labeled = ((f"{path}  INCOMPLETE" if item.omissions else path, item) for path, item, _ in backups)
    rows = [
        [format_timestamp(item.started_ms), f"{item.keys:,}", f"{item.size_bytes:,}", path] for path, item in labeled
    ]
    print(table(("taken", "keys", "bytes", "backup"), rows, {"keys", "bytes"}), "", *clusters, sep="\n")


@app.command("info")
def show(file: File, identity: Identity = None, as_json: AsJson = False) -> None:
    """Show a backup's metadata without checking its content; use verify for that."""
    _print(file, identity, check=False, as_json=as_json)


@app.command("verify")
def verify(file: File, identity: Identity = None, as_json: AsJson = False) -> None:
    """Read and decompress a whole backup. Exit code 1 if it is damaged, and 3 if it is intact but incomplete."""
    _print(file, identity, check=True, as_json=as_json)


def _print(file: str, identity: Path | None, *, check: bool, as_json: bool) -> None:
    from raftkv.offline import backup as files
    from raftkv.offline.combine import omissions_of, verify_sources
    from raftkv.offline.histories import single_backup
    from raftkv.offline.manifest import MANIFEST, is_sharded_backup, read_manifest

    omissions: list[str] | None = None
    with exit_on_error("backup"):
        storage = open_storage(identity)
        file = single_backup(file, storage, warn)
        if is_sharded_backup(file, storage):
            manifest = read_manifest(f"{file.rstrip('/')}/{MANIFEST}", storage)
            try:
                if check:
                    verify_sources(file, manifest, storage)
                omissions = omissions_of(file, manifest, storage)
            except RaftKVError as error:  # the manifest can be shown without its sources, and without a key
                if check:
                    raise
                warn(f"the backup may be incomplete: {error.message}")
            found, text = _manifest_fields(manifest, omissions), _describe_manifest(manifest)
        else:
            info = (files.verify if check else files.info)(file, storage)
            found, text, omissions = fields(info), describe(info), info.origin.omissions
    print(json.dumps(found) if as_json else text + ("\nverified: every checksum matches" if check else ""))
    _report_omissions(omissions or [], accept=not check)


def _manifest_fields(manifest: Manifest, omissions: list[str] | None) -> dict[str, object]:
    """``omissions`` is None if they are unknown."""
    import msgspec

    return {**msgspec.to_builtins(manifest), "complete": None if omissions is None else not omissions}


def _describe_manifest(manifest: Manifest) -> str:
    from raftkv.offline.manifest import slots_of

    return "\n".join(
        f"shard {part.number}: {len(slots_of(part)):,} slots, cluster {part.cluster_id} "
        f"up to entry {part.index}, in {part.source}"
        + "".join(f"; {len(slots_of(item)):,} of them from {item.source}" for item in part.older)
        for part in manifest.shards
    )


def fields(info: BackupInfo) -> dict[str, object]:
    """Return a backup's metadata as a dict for JSON output."""
    derived = {"size_bytes": info.size_bytes, "complete": not info.origin.omissions}
    return asdict(info.origin) | asdict(info.facts) | derived


def describe(info: BackupInfo) -> str:
    """Format a backup's metadata as human-readable text."""
    from raftkv.offline.backup import format_timestamp

    origin, facts, part = info.origin, info.facts, info.origin.eventual
    eventual = f"eventual databases ({part.databases}): {part.keys:,} keys\n" if part else ""
    return (
        f"cluster {origin.cluster_id}, taken from {origin.node_id} at {format_timestamp(origin.taken_ms)} ({origin.program})\n"
        f"up to entry {origin.index}, term {origin.term}, of {format_timestamp(facts.stamp_ms)}\n"
        f"{eventual}{facts.keys:,} keys, {facts.content_bytes:,} bytes in a file of {info.size_bytes:,}"
    )


def _report_omissions(omissions: list[str], *, accept: bool) -> None:
    for text in omissions:
        warn(text)
    if omissions:
        print(INCOMPLETE, file=sys.stderr)
        if not accept:
            raise typer.Exit(EXIT_INCOMPLETE)


def _to_stdout(data: bytes) -> None:
    sys.stdout.buffer.write(data)
