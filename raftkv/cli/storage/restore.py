"""``raftkv restore``: create the data directory of a new cluster from a backup or from a point in an archive."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftkv.cli.failures import exit_on_error
from raftkv.cli.storage.transfers import Identity, not_empty, open_storage, warn
from raftkv.config import SETTINGS
from raftkv.errors import ConfigError, RaftKVError

if TYPE_CHECKING:
    from raftkv.offline.backup import Storage
    from raftkv.offline.eventual_archive import EventualArchive
    from raftkv.offline.manifest import Manifest
    from raftkv.offline.points import RestoredState, RestoreTarget
    from raftkv.offline.recovery_point import Pin
    from raftkv.offline.restorable import StoredCluster
    from raftkv.offline.restore import RestoreResult

EXIT_REFUSED: Final = 2
INCOMPLETE: Final = "warning: this restore is INCOMPLETE, and may lack acknowledged writes"


def restore(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            callback=not_empty,
            help="A backup, an archive, or the prefix in backup_to or archive_dir. It may be an s3:// address.",
            show_default=False,
        ),
    ],
    data: Annotated[
        str,
        typer.Option(
            "--data",
            metavar="PATH",
            callback=not_empty,
            help="Data directory to create. It must be empty, or not exist.",
            show_default=False,
        ),
    ],
    node_id: Annotated[str, typer.Option("--id", callback=not_empty, help="Name of the node.")] = "n1",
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
        typer.Option(
            "--archive",
            callback=not_empty,
            help="After the backup, apply the entries of this archive.",
            show_default=False,
        ),
    ] = None,
    to_index: Annotated[
        int | None, typer.Option("--to-index", help="Stop after this log entry.", show_default=False)
    ] = None,
    to_time: Annotated[
        str | None,
        typer.Option(
            "--to-time",
            callback=not_empty,
            metavar="TIME",
            help="Stop after the last entry stamped at or before this time, such as 2026-11-21T14:03:07Z.",
            show_default=False,
        ),
    ] = None,
    strict: Annotated[
        bool,
        typer.Option("--strict", help="Fail instead of restoring an earlier time or incomplete eventual databases."),
    ] = False,
    pinned: Annotated[
        str | None,
        typer.Option(
            "--point",
            callback=not_empty,
            metavar="TOKEN",
            help="The point that the first node's restore from this prefix printed.",
            show_default=False,
        ),
    ] = None,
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
    directory = Path(data)
    with exit_on_error("restore", code=EXIT_REFUSED):
        members = _members(node_id, peers)
        _check("cluster_id", cluster_id, "--cluster-id")
        _check("node_id", node_id, "--id")
        from raftkv.offline.restore import check_destination, new_cluster_id
        from raftkv.offline.restore import restore as make

        check_destination(str(directory))
        job = _Job(
            source,
            open_storage(identity),
            _target(to_index, to_time),
            node_id,
            members,
            _layout(shard or []),
            cluster_id,
            strict,
        )
        point = job.load(archive, pinned, has_peers=bool(peers), eventual=not no_eventual)
        print(f"entry {point.index}, term {point.term}, of cluster {point.cluster_id} is loaded", file=sys.stderr)
        chosen = job.shard_id or new_cluster_id(cluster_id, secrets.token_hex(8), point, members)
        _check("cluster_id", chosen, "--cluster-id")
        restored = make(
            point, str(directory), node_id=node_id, members=job.members, cluster_id=chosen, disk_id=secrets.token_hex(8)
        )
    if as_json:
        print(json.dumps(asdict(restored) | job.report(point)), flush=True)
    else:
        print(*next_steps(restored, point, node_id, job.members, directory), *job.reach(), sep="\n", flush=True)
    if not job.is_complete:  # the exit code stays 0, because scripts for release 0.2.0 rely on that
        print(INCOMPLETE, file=sys.stderr)


@dataclass(slots=True)
class _Job:
    """Loads the state of one new node, and keeps what the user is told about it. Methods raise RaftKVError."""

    source: str
    storage: Storage
    target: RestoreTarget
    node_id: str
    members: dict[str, str]
    layout: dict[int, dict[str, str]]
    name: str
    strict: bool
    shard_id: str = ""
    """The cluster id of the node's new shard."""
    pin: Pin | None = None
    eventual_ms: int = 0
    """The time of the eventual databases, if they come from an archive."""
    combined_ms: int = 0
    """The time that a combined backup asks for them."""
    lacks_eventual: bool = False
    warnings: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        return (self.pin is None or self.pin.is_complete) and not self.lacks_eventual

    def warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.append(text)
            warn(text)

    def load(self, archive: str | None, token: str | None, *, has_peers: bool, eventual: bool) -> RestoredState:
        from raftkv.offline.restorable import stored_clusters

        if clusters := stored_clusters(self.source, self.storage):
            if archive or (has_peers and self.layout):
                raise RaftKVError("a prefix takes no --archive, and either --peers or --shard")
            point = self._from_prefix(clusters, token, eventual=eventual)
        elif token:
            raise RaftKVError(
                f"--point needs the prefix that the first node was restored from, and {self.source} is none"
            )
        else:
            point = self._from_files(archive, has_peers=has_peers)
            if eventual and point.machine.eventual:
                self._add_eventual(point, self._eventual_archive(point.source))
        for warning in point.warnings:
            self.warn(warning)
        if not eventual:
            point.eventual, point.eventual_id = None, ""
        elif point.missing_databases:
            numbers = ",".join(map(str, point.missing_databases))
            self._report_omission(f"eventual databases ({numbers}) will be empty: {self.source} does not hold them")
        elif point.eventual is not None and not self.eventual_ms:
            for text in point.eventual_omissions:
                self._report_omission(text)
            if archive is not None:
                self._report_omission("eventual databases are as of the backup: the archive does not continue them")
        if self.layout:
            from raftkv.offline.restore_shard import settle_eventual

            self._report_shortfall(settle_eventual(point))
        return point

    def _eventual_archive(self, path: str) -> EventualArchive:
        from raftkv.offline.backup import translate_errors
        from raftkv.offline.eventual_archive import EventualArchive

        with translate_errors(path):
            return EventualArchive(path, self.storage)

    def _add_eventual(self, point: RestoredState, archive: EventualArchive) -> None:
        from raftkv.offline.eventual_restore import add_archived

        if not archive.copies and not archive.damaged:
            return
        wanted_ms = self.combined_ms or self.target.stamp_ms
        if self.target.index is not None or (self.layout and self.pin is None and not wanted_ms):
            wanted_ms = point.machine.stamp_ms
            self.warn(f"eventual databases go back to the time of entry {point.index}")
        self.eventual_ms, shortfall = add_archived(point, archive, wanted_ms, self.pin)
        self._report_shortfall(shortfall)

    def _report_shortfall(self, shortfall: str) -> None:
        if shortfall:
            self._report_omission(f"eventual databases may lack writes: {shortfall}")

    def _report_omission(self, text: str) -> None:
        if self.strict:
            raise RaftKVError(
                f"{text}. Nothing was written. Choose a backup or a time that raftkv backup ls or raftkv archive ls "
                "lists as restorable, pass --no-eventual, or leave out --strict"
            )
        self.lacks_eventual = True
        self.warn(text)

    def _from_prefix(self, clusters: list[StoredCluster], token: str | None, *, eventual: bool) -> RestoredState:
        from msgspec import structs

        from raftkv.offline.histories import choose_cluster
        from raftkv.offline.recovery_point import Pin, RecoveryPoint, add_latest_eventual, load_pinned, wrong_kind

        if self.target.index is not None:
            raise RaftKVError(
                "a prefix takes --to-time; for --to-index, name one of the logs that raftkv archive ls lists"
            )
        at_ms, pin = self.target.stamp_ms, Pin.decode(token) if token else None
        if pin and at_ms not in {None, pin.requested_ms}:
            raise RaftKVError("--point is from a restore with another --to-time; pass only the one that you mean")
        cluster = pin.cluster_among(clusters) if pin else choose_cluster(clusters, at_ms, self.name, self.warn)
        search = partial(RecoveryPoint, cluster, at_ms, self.warn, accept_earlier=not self.strict)
        if self.layout:
            pin = pin or search().find_cut()
            if pin.manifest is None:
                raise wrong_kind(cluster, sharded=False)
            point = self._own_shard(f"{cluster.prefix.rstrip('/')}/{pin.folder}".rstrip("/"), pin.manifest)
        elif pin:
            point = load_pinned(cluster, pin)
        else:
            point, pin = search().load()
        # A spread database is restored to one time on all shards, or keys that moved meanwhile would be missing.
        state = point.machine.shards
        numbers = {*self.layout} if state.directory.by_slot else set()
        groups = {0: cluster.groups[0]} | {item.shard: item for item in cluster.groups[1:] if item.shard in numbers}
        archives = {number: self._eventual_archive(cluster.log(group)) for number, group in groups.items()}
        end_ms = min(item.last_ms for item in archives.values())
        pin = pin if token else structs.replace(pin, eventual_end_ms=end_ms)
        self.source, self.pin, self.target = cluster.path, pin, replace(self.target, stamp_ms=pin.requested_ms)
        if eventual and point.missing_databases:
            if (archive := archives.get(state.number or 0)) is not None:
                self._add_eventual(point, archive)
            add_latest_eventual(point, cluster, pin, self.warn)
        return point

    def _from_files(self, archive: str | None, *, has_peers: bool) -> RestoredState:
        from raftkv.offline.manifest import MANIFEST, is_sharded_backup, read_manifest
        from raftkv.offline.points import NEWEST
        from raftkv.offline.restorable import is_log

        source = self.source
        if is_log(source) or not is_sharded_backup(source, self.storage):
            if self.layout:
                raise RaftKVError(f"--shard needs a sharded backup, and {source} has no manifest")
            return _point(source, archive, self.target, self.storage)
        if has_peers or archive or self.target != NEWEST:
            raise RaftKVError(
                "a sharded backup takes --shard instead of --peers, and holds one point; for another point, pass "
                "ARCHIVE@TIME for each shard to raftkv backup combine"
            )
        manifest = read_manifest(f"{source.rstrip('/')}/{MANIFEST}", self.storage)
        self.combined_ms = manifest.eventual_ms
        return self._own_shard(source, manifest)

    def _own_shard(self, folder: str, manifest: Manifest) -> RestoredState:
        from raftkv.offline.restore_shard import load_part, new_directory, settle

        directory = new_directory(manifest, self.layout, self.name)
        for part, shard in zip(manifest.shards, directory.shards, strict=True):
            if self.node_id in self.layout[part.number]:
                point = load_part(folder, part, self.storage)
                settle(point, manifest, part, directory)
                self.members, self.shard_id = self.layout[part.number], shard.cluster_id
                return point
        raise RaftKVError(f"--id is {self.node_id}, which no --shard lists")

    def report(self, point: RestoredState) -> dict[str, Any]:
        """Return the fields of ``--json`` that describe the source and the point."""
        import msgspec

        from raftkv.offline.backup import format_timestamp
        from raftkv.offline.recovery_point import Reached

        pin, stamp_ms = self.pin, point.machine.stamp_ms
        own = Reached(point.machine.shards.number, point.index, stamp_ms, self.target.stamp_ms or stamp_ms)
        shards = pin.shards if pin else (own,)
        until_ms = min(item.until_ms for item in shards)
        return {
            "node": self.node_id,
            "index": point.index,
            "term": point.term,
            "stamp_ms": stamp_ms,
            "from_cluster": point.cluster_id,
            "source": self.source,
            "point": pin.encode() if pin else "",
            "time": format_timestamp(min(until_ms, self.eventual_ms or until_ms)),
            "eventual_time": format_timestamp(self.eventual_ms) if self.eventual_ms else None,
            "complete": self.is_complete,
            "shards": msgspec.to_builtins(shards),
            "warnings": self.warnings,
        }

    def reach(self) -> Iterable[str]:
        """Yield the lines that say how far a restore got."""
        from raftkv.offline.backup import format_timestamp

        if self.eventual_ms:
            yield f"eventual     as of {format_timestamp(self.eventual_ms)}"
        if self.lacks_eventual:
            yield "INCOMPLETE   eventual databases may lack writes; see the warning"
        if self.pin is None:
            return
        if self.layout or len(self.members) > 1:
            yield f"point        pass this to the other nodes: --point {self.pin.encode()}"
        yield f"source       {self.source}"
        writes = "every linearizable write" if self.eventual_ms or self.lacks_eventual else "every write"
        for item in self.pin.shards:
            name = "reached" if item.shard is None else f"shard {item.shard}"
            yield f"{name:<12} entry {item.index}, with {writes} up to {format_timestamp(item.until_ms)}"
        if not self.pin.is_complete:
            yield f"INCOMPLETE   writes between that and {self.target} may be missing"


def _target(index: int | None, time: str | None) -> RestoreTarget:
    from raftkv.offline.points import RestoreTarget, parse_time

    return RestoreTarget(index, parse_time(time) if time else None)


def _point(source: str, archive: str | None, target: RestoreTarget, storage: Storage) -> RestoredState:
    from raftkv.offline import points
    from raftkv.offline.backup import is_directory, translate_errors
    from raftkv.offline.restorable import is_log, stored_clusters

    with translate_errors(source):
        is_archive = is_log(source) or is_directory(source, storage)
    if is_archive:
        if archive is not None:
            raise RaftKVError(
                "--archive can be combined only with a backup; to restore from an archive alone, omit --archive"
            )
        return points.from_archive(source, target, storage)
    if archive is not None:
        logs = [cluster.log(group) for cluster in stored_clusters(archive, storage) for group in cluster.groups]
        with translate_errors(archive):
            first, *others = [log for log in logs if storage.exists(log)] or [archive]
        if others:
            raise RaftKVError(
                "\n  ".join([f"{archive} holds several logs; pass one of these instead:", first, *others])
            )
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
