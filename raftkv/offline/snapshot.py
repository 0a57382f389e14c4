"""``raftkv snapshot``: lists, verifies, analyzes and dumps snapshots as JSON-ready values. Read-only."""

from __future__ import annotations

import base64
import heapq
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from persistence.files import OsFiles
from persistence.inspect import SnapshotView, look_at_snapshot, look_at_snapshots
from persistence.snapshot_file import SUFFIX
from raftkv.errors import RaftKVError
from raftkv.machine.shards.state import ShardState
from raftkv.offline.entries import argument_text, explain, members, time_text
from raftkv.offline.state import SnapshotState, load_snapshot
from raftkv.protocol.encoder import encode_commands
from raftkv.store.extensions import extensions_of
from raftkv.store.keyspace import Keyspace, type_name
from raftkv.store.rdb.rebuild import (
    commands,
    element_bytes,
    elements_of,
    index_commands,
    live_items,
    pieces,
)
from raftkv.store.value_types.registry import value_type_of
from raftkv.util.paths import is_dir, is_file

_SNAPSHOTS: Final = "snapshots"
LARGEST_SHOWN: Final = 10
PREFIXES_SHOWN: Final = 10
PREFIXES_MAX: Final = 100_000
"""The maximum number of distinct key prefixes tracked. Further prefixes are counted together as ``OTHERS``."""
SEPARATOR: Final = b":"
OTHERS: Final = b"(others)"


def snapshot_directory(path: Path) -> Path:
    """Return a data directory's snapshot directory, or ``path`` itself. Raises RaftKVError if it is not a directory."""
    if is_dir(path / _SNAPSHOTS):
        return path / _SNAPSHOTS
    if is_dir(path):
        return path
    raise RaftKVError(f"{path}: no such directory; specify a node's data directory or its snapshots subdirectory")


def list_snapshots(path: Path) -> list[dict[str, Any]]:
    """List the snapshots in a directory by header, oldest first, or describe a single file. Raises RaftKVError."""
    with _translate_errors(path):
        if is_file(path):
            return [_to_dict(look_at_snapshot(str(path), OsFiles(), everything=False))]
        return [_to_dict(view) for view in look_at_snapshots(str(snapshot_directory(path)), OsFiles())]


def verify_snapshots(path: Path) -> list[dict[str, Any]]:
    """List snapshots as :func:`list_snapshots` does, but verify and decompress each fully. Raises RaftKVError."""
    files = [Path(snapshot["file"]) for snapshot in list_snapshots(path)]
    if not files:
        raise RaftKVError(f"{path}: there is no snapshot")
    with _translate_errors(path):
        return [_to_dict(look_at_snapshot(str(file), OsFiles(), everything=True)) for file in files]


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RaftKVError(f"cannot read {error.filename or path}: {error.strerror or error}") from error


def _to_dict(one: SnapshotView) -> dict[str, Any]:
    return {
        "file": one.path,
        "index": one.meta.index if one.meta else None,
        "term": one.meta.term if one.meta else None,
        "bytes": one.size_bytes,
        "content_bytes": one.content_bytes,
        "complete": one.complete,
        "damage": one.damage,
    }


def newest(path: Path) -> Path:
    """Return ``path`` if it is a file, otherwise the newest snapshot in that directory. Raises RaftKVError."""
    with _translate_errors(path):
        if is_file(path):
            return path
        names = sorted(path.name for path in snapshot_directory(path).iterdir() if path.name.endswith(SUFFIX))
        if not names:
            raise RaftKVError(f"{path}: there is no snapshot")
        return snapshot_directory(path) / names[-1]


# ---------------------------------------------------------------- info
@dataclass(slots=True)
class _Totals:
    """Totals for a group of keys."""

    keys: int = 0
    elements: int = 0
    bytes: int = 0
    expiring: int = 0

    def add(self, elements: int, size: int, *, expires: bool) -> None:
        self.keys += 1
        self.elements += elements
        self.bytes += size
        self.expiring += expires


@dataclass(slots=True)
class _Analysis:
    """Statistics of a keyspace. Sizes count key and value bytes only, without memory overhead."""

    kinds: dict[tuple[int, str], _Totals] = field(default_factory=dict)
    prefixes: dict[bytes, _Totals] = field(default_factory=dict)
    largest: list[tuple[int, int, bytes, str, int]] = field(default_factory=list)
    expired: int = 0

    def add_keyspace(self, keyspace: Keyspace) -> None:
        for number, database in enumerate(keyspace.databases):
            for key, value, expire_at_ms in live_items(database):
                self._add(number, key, type_name(value), elements_of(value), expires=expire_at_ms is not None)
            self.expired += database.size - sum(totals.keys for (of, _), totals in self.kinds.items() if of == number)

    def _add(self, number: int, key: bytes, kind: str, elements: list[Any], *, expires: bool) -> None:
        size = len(key) + sum(map(element_bytes, elements))
        self.kinds.setdefault((number, kind), _Totals()).add(len(elements), size, expires=expires)
        prefix = key.partition(SEPARATOR)[0] + SEPARATOR if SEPARATOR in key else b""
        if prefix not in self.prefixes and len(self.prefixes) >= PREFIXES_MAX:
            prefix = OTHERS
        self.prefixes.setdefault(prefix, _Totals()).add(len(elements), size, expires=expires)
        row = (size, number, key, kind, len(elements))
        if len(self.largest) < LARGEST_SHOWN:
            heapq.heappush(self.largest, row)
        else:
            heapq.heappushpop(self.largest, row)


def info(path: Path) -> dict[str, Any]:
    """Verify and load a snapshot, and summarize its file, members and keys. Raises RaftKVError."""
    file = newest(path)
    view = verify_snapshots(file)[0]
    if view["damage"]:
        raise RaftKVError(view["damage"])
    state = load_snapshot(str(file))
    found = _Analysis()
    found.add_keyspace(state.keyspace)
    prefixes = sorted(found.prefixes.items(), key=lambda item: (-item[1].bytes, item[0]))[:PREFIXES_SHOWN]
    configuration = state.configuration
    return {
        **view,
        "stamp_ms": state.machine.stamp_ms,
        "time": time_text(state.machine.stamp_ms),
        "last_entry": explain(state.last_entry, state.meta.index)["entry"],
        "configuration_index": configuration.index if configuration else None,
        "members": members(configuration) if configuration else None,
        "sessions": len(state.machine.sessions.by_id),
        "watches": len(state.machine.watches.by_key),
        "waiting_clients": len(state.machine.blocked),
        "alarms": [
            {"node": alarm.node, "kind": alarm.kind, "reason": alarm.reason} for alarm in state.machine.alarms.active
        ],
        **_shard(state.machine.shards),
        **_extensions(state.keyspace),
        "expired": found.expired,
        "types": [{"db": db, "type": kind, **asdict(sums)} for (db, kind), sums in sorted(found.kinds.items())],
        "largest": [
            {"db": db, "key": argument_text(key), "type": kind, "elements": count, "bytes": size}
            for size, db, key, kind, count in sorted(found.largest, reverse=True)
        ],
        "prefixes": [{"prefix": argument_text(prefix), **asdict(sums)} for prefix, sums in prefixes],
    }


def _extensions(keyspace: Keyspace) -> dict[str, Any]:
    found = {extension.name.decode(): extension.info() for extension in extensions_of(keyspace)}
    return {"extensions": found} if found else {}


def _shard(state: ShardState) -> dict[str, Any]:
    if state.number is None:
        return {}
    own = [[item.first, item.last, item.epoch] for item in state.map.ranges() if item.shard == state.number]
    move = None if state.outgoing is None else msgspec.structs.asdict(state.outgoing)
    return {"shard": {"number": state.number, "ranges": own, "move": move}}


# ---------------------------------------------------------------- dump
def state_of(path: Path) -> SnapshotState:
    """Load the snapshot that :func:`newest` selects. Raises RaftKVError."""
    return load_snapshot(str(newest(path)))


def as_resp(keyspace: Keyspace) -> Iterator[bytes]:
    """Yield RESP commands that recreate all live keys, for ``redis-cli --pipe``."""
    for number, database in enumerate(keyspace.databases):
        if database.size or database.collections:
            yield encode_commands([[b"SELECT", b"%d" % number], *index_commands(database)])
        for piece in pieces(number, database):
            yield encode_commands(commands(piece))


def as_json(keyspace: Keyspace) -> Iterator[dict[str, Any]]:
    """Yield one object per live key.

    Non-UTF-8 bytes become ``{"base64": ...}``. Hashes and sorted sets become lists of pairs.
    """
    for number, database in enumerate(keyspace.databases):
        for key, value, expire_at_ms in live_items(database):
            value_type = value_type_of(value)
            elements = [_json(item) for item in value_type.elements(value)]
            yield {
                "db": number,
                "key": _json(key),
                "type": value_type.name,
                "expire_at_ms": expire_at_ms,
                "value": elements[0] if value_type.is_scalar else elements,
            }


def _json(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_json(item) for item in value]
    if isinstance(value, int | float):
        return value if math.isfinite(value) else str(value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}
