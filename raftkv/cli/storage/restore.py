"""``raftkv restore``: create the data directory of a new cluster from a backup or from a point in an archive."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftkv.cli.storage.transfers import Identity, open_storage, warn
from raftkv.config import SETTINGS
from raftkv.errors import ConfigError, RaftKVError

if TYPE_CHECKING:
    from raftkv.offline.backup import Storage
    from raftkv.offline.manifest import Manifest
    from raftkv.offline.points import RestoredState, RestoreTarget
    from raftkv.offline.recovery_point import RecoveryPoint
    from raftkv.offline.restore import RestoreResult

EXIT_REFUSED: Final = 2


def restore(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="A backup, an archive, or the prefix in backup_to or archive_dir. It may be an s3:// address.",
            show_default=False,
        ),
    ],
    data: Annotated[
        Path,
        typer.Option("--data", help="Data directory to create. It must be empty, or not exist.", show_default=False),
    ],
    node_id: Annotated[str, typer.Option("--id", help="Name of the node.")] = "n1",
    peers: Annotated[
        str,
        typer.Option(
            "--peers",
            metavar="ID=HOST:PORT,...",
            help="All members of the new cluster. Default: this node alone.",
            show_default=False,
        ),
    ] = "",
    shard: Annotated[
        list[str] | None,
        typer.Option(
            "--shard",
            metavar="NUMBER:ID=HOST:PORT,...",
            help="For a sharded cluster, instead of --peers: the new members of a shard. Repeat it for every shard.",
            show_default=False,
        ),
    ] = None,
    archive: Annotated[
        str | None,
        typer.Option("--archive", help="After the backup, apply the entries of this archive.", show_default=False),
    ] = None,
    to_index: Annotated[
        int | None, typer.Option("--to-index", help="Stop after this log entry.", show_default=False)
    ] = None,
    to_time: Annotated[
        str,
        typer.Option(
            "--to-time",
            metavar="TIME",
            help="Stop after the last entry stamped at or before this time, such as 2026-11-21T14:03:07Z.",
            show_default=False,
        ),
    ] = "",
    cluster_id: Annotated[
        str,
        typer.Option(
            "--cluster-id",
            metavar="ID",
            help="Id of the new cluster. Default: random; needed with several members or shards.",
            show_default=False,
        ),
    ] = "",
    no_eventual: Annotated[bool, typer.Option("--no-eventual", help="Leave eventual databases empty.")] = False,
    identity: Identity = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object on standard output.")] = False,
) -> None:
    """Create the data directory for a node of a NEW cluster from a backup or from a point in an archive.

    The simplest way is to restore one node, start it, and add the others with `raftkv cluster add`. See docs/operations/backup.md.
    """
    try:
        members = _members(node_id, peers)
        _check("cluster_id", cluster_id, "--cluster-id")
        _check("node_id", node_id, "--id")
        from raftkv.offline.manifest import MANIFEST, is_sharded_backup, read_manifest
        from raftkv.offline.restore import check_destination, new_cluster_id
        from raftkv.offline.restore import restore as make

        check_destination(str(data))
        chosen, storage, target, layout = "", open_storage(identity), _target(to_index, to_time), _layout(shard or [])
        if (stored := _find_point(source, target, cluster_id, storage)) is not None:
            if archive or (peers and shard):
                raise RaftKVError("a prefix takes no --archive, and either --peers or --shard")
            if shard:
                point, members, chosen = _shard_point(*stored.manifest(), storage, layout, node_id, cluster_id)
            else:
                point = stored.load()
            if not no_eventual:
                stored.add_eventual(point)
        elif is_sharded_backup(source, storage):
            if peers or archive or to_time or to_index is not None:
                raise RaftKVError(
                    "a sharded backup takes --shard instead of --peers, and holds one point; for another point, pass "
                    "ARCHIVE@TIME for each shard to raftkv backup combine"
                )
            manifest = read_manifest(f"{source.rstrip('/')}/{MANIFEST}", storage)
            point, members, chosen = _shard_point(source, manifest, storage, layout, node_id, cluster_id)
        elif shard:
            raise RaftKVError(f"--shard needs a sharded backup, and {source} has no manifest")
        else:
            point = _point(source, archive, target, storage)
        print(f"entry {point.index}, term {point.term}, of cluster {point.cluster_id} is loaded", file=sys.stderr)
        if no_eventual:
            point.eventual, point.eventual_id = None, ""
        elif point.missing_databases:
            numbers = ",".join(map(str, point.missing_databases))
            print(
                f"warning: eventual databases ({numbers}) will be empty: {source} does not hold them", file=sys.stderr
            )
        elif point.eventual is not None and archive is not None:
            print("warning: eventual databases are as of the backup: an archive does not hold them", file=sys.stderr)
        chosen = chosen or new_cluster_id(cluster_id, secrets.token_hex(8), point, members)
        _check("cluster_id", chosen, "--cluster-id")
        restored = make(
            point, str(data), node_id=node_id, members=members, cluster_id=chosen, disk_id=secrets.token_hex(8)
        )
    except RaftKVError as error:
        print(f"raftkv restore: {error.message}", file=sys.stderr)
        raise typer.Exit(EXIT_REFUSED) from None
    if as_json:
        about = {"node": node_id, "index": point.index, "term": point.term, "stamp_ms": point.machine.stamp_ms}
        print(json.dumps(asdict(restored) | about | {"from_cluster": point.cluster_id}))
        return
    for line in next_steps(restored, point, node_id, members, data):
        print(line)


def _target(index: int | None, time: str) -> RestoreTarget:
    from raftkv.offline.points import RestoreTarget, parse_time

    return RestoreTarget(index, parse_time(time) if time else None)


def _find_point(source: str, target: RestoreTarget, name: str, storage: Storage) -> RecoveryPoint | None:
    """Return the point to restore, or None if ``source`` is not the prefix of backup_to or archive_dir."""
    from raftkv.offline.recovery_point import RecoveryPoint, choose_cluster, stored_clusters

    if not (clusters := stored_clusters(source, storage)):
        return None
    if target.index is not None:
        raise RaftKVError("a prefix takes --to-time; for --to-index, name one of the logs that raftkv archive ls lists")
    return RecoveryPoint(choose_cluster(clusters, target.stamp_ms, name, storage, warn), target.stamp_ms, storage, warn)


def _point(source: str, archive: str | None, target: RestoreTarget, storage: Storage) -> RestoredState:
    from raftkv.offline import points
    from raftkv.offline.archive import archives_in
    from raftkv.offline.backup import is_directory, translate_errors

    with translate_errors(source):
        is_archive = is_directory(source, storage)
    if is_archive:
        if archive is not None:
            raise RaftKVError(
                "--archive can be combined only with a backup; to restore from an archive alone, omit --archive"
            )
        return points.from_archive(source, target, storage)
    if archive is not None:
        first, *others = archives_in(archive, storage)
        if others:
            raise RaftKVError(f"{archive} holds several logs; pass one of those that raftkv archive ls lists")
        return points.from_backup_and_archive(source, first, target, storage)
    if target != points.NEWEST:
        raise RaftKVError(
            f"{source} holds a single point in time; to reach {target}, pass the --archive that continues it"
        )
    return points.from_backup(source, storage)


def _layout(shards: list[str]) -> dict[int, dict[str, str]]:
    layout: dict[int, dict[str, str]] = {}
    for text in shards:
        number, _, peers = text.partition(":")
        if not (number.isascii() and number.isdigit() and len(number) < 10 and peers) or int(number) in layout:
            raise ConfigError(f"--shard is {text!r}; expected NUMBER:ID=HOST:PORT,..., once for each shard")
        _check("peers", peers, "--shard")
        layout[int(number)] = SETTINGS["peers"].kind.read(peers)
    return layout


def _shard_point(
    folder: str, manifest: Manifest, storage: Storage, layout: dict[int, dict[str, str]], node_id: str, name: str
) -> tuple[RestoredState, dict[str, str], str]:
    """Return the state, the members and the cluster id of the new shard that ``node_id`` belongs to."""
    from raftkv.offline.restore_shard import load_part, new_directory, settle

    directory = new_directory(manifest, layout, name)
    for part, shard in zip(manifest.shards, directory.shards, strict=True):
        if node_id in layout[part.number]:
            point = load_part(folder, part, storage)
            settle(point, manifest, part, directory)
            return point, layout[part.number], shard.cluster_id
    raise RaftKVError(f"--id is {node_id}, which no --shard lists")


def _members(node_id: str, peers: str) -> dict[str, str]:
    if not peers:
        return {node_id: ""}
    _check("peers", peers, "--peers")
    members: dict[str, str] = SETTINGS["peers"].kind.read(peers)
    return members


def _check(name: str, value: str, flag: str) -> None:
    kind = SETTINGS[name].kind
    try:
        kind.read(value)
    except ValueError as error:
        raise ConfigError(f"{flag} is {value!r}: {error}; allowed: {kind.allowed}") from None


def next_steps(
    restored: RestoreResult, point: RestoredState, node_id: str, members: dict[str, str], data: Path
) -> Iterable[str]:
    """Yield a summary of the restore and the instructions to follow next."""
    from raftkv.offline.backup import format_timestamp

    sharded = point.machine.shards.number is not None
    peers = ",".join(f"{item}={address}" for item, address in members.items())
    given = f" --peers {peers}" if len(members) > 1 or sharded else ""
    yield f"restored     entry {point.index}, of {format_timestamp(point.machine.stamp_ms)}: {restored.keys:,} keys"
    if point.eventual is not None:
        yield f"eventual     {restored.eventual_keys:,} keys"
    yield f"digest       {restored.digest}"
    yield f"new cluster  {restored.cluster_id} (was {point.cluster_id})"
    yield (
        f"start        raftkv server --id {node_id} --cluster-id {restored.cluster_id} --data "
        f"{quote(str(data))}{given} ...   (other options as before)"
    )
    if sharded:
        yield "others       restore every node of every shard from the same source, with the same --shard and --cluster-id"
    elif given:
        yield "others       restore each from the same source to the same point, with the same --peers and --cluster-id;"
        yield (
            "             each must print the same new id; otherwise their states differ and they will reject each "
            "other"
        )
    else:
        yield f"others       raftkv server --id NEW --join --cluster-id {restored.cluster_id} --data EMPTY ..., then raftkv cluster add"
