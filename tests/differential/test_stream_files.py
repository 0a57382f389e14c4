"""Streams in RDB files: raftkv reads those written by a real Redis, and Redis reads those written by raftkv."""

from __future__ import annotations

import io
import shutil
import time
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv.commands.registry import Context, lookup
from raftkv.errors import RaftKVError
from raftkv.migration.file_source import ImportSource
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import writer
from raftkv.store.rdb.reader import ImportedFileError
from raftkv.versions import V7
from tests.differential import old_rdb as o
from tests.differential.groups import STREAMS
from tests.differential.harness import Subject, as_wire_reply
from tests.differential.resp import Connection, WireReply
from tests.differential.test_import import imported, running
from tests.repetition import soak_after

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")

KEYS = (b"x", b"xx", b"xxx")
FULL_INFO = [b"FULL", b"COUNT", b"0"]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def plain(seen: WireReply) -> Any:
    kind, value = seen
    if kind == "map":
        return {key[1].decode(): plain(item) for key, item in value}
    return [plain(item) for item in value] if kind == "array" else value


def contents(described: Any, *, deleted: bool) -> Any:
    """Strip storage details from an XINFO STREAM FULL reply. Keep pending entries of deleted IDs only if ``deleted`` is
    set.
    """
    if not isinstance(described, dict):
        return described
    live_ids = {entry[0] for entry in described["entries"]}
    info = {name: value for name, value in described.items() if not name.startswith("radix")}
    info["groups"] = [
        [
            group["name"],
            group["last-delivered-id"],
            group["entries-read"],
            *(
                [item["name"], [row for row in item["pending"] if deleted or row[0] in live_ids]]
                for item in group["consumers"]
            ),
        ]
        for group in described["groups"]
    ]
    return info


def describe_local(keyspace: Keyspace, key: bytes, *, deleted: bool) -> Any:
    argv = [b"XINFO", b"STREAM", key, *FULL_INFO]
    try:
        return contents(
            plain(as_wire_reply(lookup(argv).function(Context(keyspace, version=V7), argv), 3)), deleted=deleted
        )
    except RaftKVError as error:
        return str(error)


def describe_in_redis(port: int, keys: tuple[bytes, ...], *, deleted: bool) -> list[Any]:
    connection = Connection(port)
    found = connection.request([[b"HELLO", b"3"], *([b"XINFO", b"STREAM", key, *FULL_INFO] for key in keys)])[1:]
    connection.close()
    return [contents(plain(item), deleted=deleted) for item in found]


@pytest.mark.parametrize("seed", soak_after(2, range(8)))
def test_streams_of_redis_are_imported(tmp_path: Path, seed: int) -> None:
    with running(tmp_path) as client:
        port = client.connection_pool.connection_kwargs["port"]
        connection = Connection(port)
        connection.request([*STREAMS.generate(Random(f"files/{seed}"), 600), [b"SAVE"]])
        connection.close()
        expected = describe_in_redis(port, KEYS, deleted=False)
    machine, rest = imported(ImportSource.of(tmp_path / "dump.rdb"), now_ms())
    assert not rest
    assert [describe_local(machine.keyspace, key, deleted=False) for key in KEYS] == expected


@pytest.mark.parametrize("seed", soak_after(2, range(8)))
def test_redis_loads_our_streams(tmp_path: Path, seed: int) -> None:
    subject = Subject(3, version=V7)
    for argv in STREAMS.generate(Random(f"files/{seed}"), 600):
        subject.run(argv)
    for number in range(500):
        subject.run(
            [b"XADD", b"long", b"%d-%d" % (1 << number % 40, number), b"f", b"v" * number, b"g", b"%d" % -number]
        )
    (tmp_path / "dump.rdb").write_bytes(b"".join(writer.dump(subject.keyspace.databases, {})))
    keys = (*KEYS, b"long")
    with running(tmp_path, sanitize_dump_payload="yes") as client:
        found = describe_in_redis(client.connection_pool.connection_kwargs["port"], keys, deleted=True)
    assert found == [describe_local(subject.keyspace, key, deleted=True) for key in keys]


def encoded_stream(code: int) -> bytes:
    """Encode a stream with one group in the RDB type of Redis before 7.0 (15), 7.0 (19) or 7.2 (21)."""
    new, active = code > 15, code > 19
    node = [
        b"2",
        b"1",
        b"1",
        b"f",
        b"0",
        b"2",
        b"0",
        b"0",
        b"v",
        b"4",
        b"3",
        b"1",
        b"0",
        b"gone",
        b"4",
        b"0",
        b"2",
        b"-1",
        b"1",
        b"g",
        b"w",
        b"6",
    ]
    parts = [
        o.length(1),
        o.string((5).to_bytes(8, "big") + (3).to_bytes(8, "big")),
        o.string(o.listpack(node)),
        o.length(2),
        o.length(9),
        o.length(0),
        *map(o.length, (5, 3, 6, 3, 7) if new else ()),
        o.length(1),
        o.string(b"group"),
        o.length(7),
        o.length(2),
        o.length(2) if new else b"",
        o.length(1),
        (5).to_bytes(8, "big"),
        (3).to_bytes(8, "big"),
        (1_700_000_000_000).to_bytes(8, "little"),
        o.length(4),
        o.length(1),
        o.string(b"consumer"),
        (1_700_000_000_001).to_bytes(8, "little") * (1 + active),
        o.length(1),
        (5).to_bytes(8, "big"),
        (3).to_bytes(8, "big"),
    ]
    return b"".join(parts)


@pytest.mark.parametrize("code", [15, 19, 21])
def test_every_stream_rdb_type_is_read(tmp_path: Path, code: int) -> None:
    (tmp_path / "dump.rdb").write_bytes(o.rdb(11 if code == 21 else 10, o.key(b"s", code, encoded_stream(code))))
    machine, _ = imported(ImportSource.of(tmp_path / "dump.rdb"), now_ms())
    found = describe_local(machine.keyspace, b"s", deleted=True)
    assert found["entries"] == [[b"5-3", [b"f", b"v"]], [b"7-2", [b"g", b"w"]]]
    pending = [b"consumer", [[b"5-3", 1_700_000_000_000, 4]]]
    assert found["groups"] == [[b"group", b"7-2", 2 if code > 15 else None, pending]]
    if code < 21:
        with running(tmp_path) as client:
            [expected] = describe_in_redis(client.connection_pool.connection_kwargs["port"], (b"s",), deleted=True)
        assert {**expected, "groups": found["groups"]} == found


def stream_file(stream: bytes) -> bytes:
    return o.rdb(10, o.key(b"s", 19, stream))


def flipped(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 0x41]) + content[at + 1 :]


def is_refused(content: bytes) -> bool:
    """Import a file. If it is accepted, all the commands that result from it must succeed."""
    try:
        imported(ImportSource(stream=io.BytesIO(content)), now_ms())
    except ImportedFileError:
        return True
    return False


def test_a_damaged_stream_is_refused() -> None:
    stream = encoded_stream(19)
    file = stream_file(stream)
    assert not is_refused(file)
    start = file.index(stream)
    assert [at for at in range(len(stream)) if not is_refused(flipped(file, start + at))] == []


def test_a_malformed_stream_is_refused_despite_a_valid_checksum() -> None:
    """A changed name, value or time gives another valid stream, but the lengths and references must agree."""
    stream = encoded_stream(19)
    offsets = range(len(stream))
    assert [at for at in offsets if not is_refused(stream_file(stream[:at]))] == []
    refused = {at for at in offsets if is_refused(stream_file(flipped(stream, at)))}
    checked = {
        "the number of nodes and the length of the first ID": offsets[:2],
        "the listpack's length and header, and its number of entries": offsets[18:26],
        "the length of the group's name": [stream.index(b"group") - 1],
        "the length of the consumer's name": [stream.index(b"consumer") - 1],
        "the consumer's reference to the group's pending entry": offsets[-17:],
    }
    assert [part for part, places in checked.items() if not refused.issuperset(places)] == []
