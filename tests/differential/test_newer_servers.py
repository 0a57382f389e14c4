"""Imports files recorded from Redis 7.4 to 8.8 and Valkey 9 (see newer.py), and compares them with those servers'
contents.
"""

from __future__ import annotations

import ast
import io
import zipfile

import pytest

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.migration.aof import AofCommands
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.file_source import ImportSource
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import RequestParser
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import payloads
from raftkv.store.rdb.reader import ImportedFileError, Library, Skipped, UnsupportedError
from raftkv.store.rdb.rebuild import elements_of
from raftkv.store.value_types.streams.commands import PRODUCERS
from raftkv.versions import V7, V8
from tests.differential.newer import FILES, LIBRARY, without_deleted_pending
from tests.differential.test_import import contents_of, differences

NOW_MS = 4_000_000_000_000
_REDIS_8 = {"once": PRODUCERS}
UNSUPPORTED_KEYS = {
    "redis-7.4.7": {},
    "redis-8.6.2": _REDIS_8,
    "redis-8.8.0": _REDIS_8 | {"array": "array"},
    "valkey-9.1.0": {},
}
servers = pytest.mark.parametrize("server", UNSUPPORTED_KEYS)
forms = pytest.mark.parametrize("form", ["rdb", "aof"])


def file(server, name):
    with zipfile.ZipFile(FILES / f"{server}.zip") as archive:
        return archive.read(name)


def hashes_of(server):
    """Return the hashes with field TTLs in a server's files. Redis 7.4 has no HSETEX."""
    first = b"a", b"1", 4_102_444_800_000
    hashes = {"small": [first, (b"b", b"2")], "large": [first, (b"b", b"x" * 70)]}
    return hashes if server == "redis-7.4.7" else hashes | {"both": [first]}


def load(content, **options):
    loaded, skipped = AofLoader(NOW_MS), []
    for event in ImportSource(stream=io.BytesIO(content), **options):
        (skipped.append if isinstance(event, Skipped) else loaded.apply)(event)
    assert not loaded.failed
    return loaded, skipped


def check(loaded, server):
    expected = ast.literal_eval(file(server, "whole.expected").decode())
    assert not differences(without_deleted_pending(contents_of(loaded.keyspace)), without_deleted_pending(expected))
    assert loaded.functions() == [Library(LIBRARY)]


@servers
@forms
def test_supported_data_is_imported_completely(server, form):
    check(load(file(server, f"whole.{form}"))[0], server)


def test_mirroring_sends_only_supported_commands():
    mirror, cluster = Mirror(None, NOW_MS), AofLoader(NOW_MS)
    cluster.apply(Library(LIBRARY))
    for event in ImportSource(stream=io.BytesIO(file("redis-8.8.0", "whole.aof"))):
        assert isinstance(event, AofCommands)
        batch = MirrorBatch(NOW_MS)
        for argv in event.commands:
            assert not mirror.run(event.database, argv, NOW_MS, batch)
        for database, argv in [*batch.steps, *mirror.rewrite_commands(batch.rewrites)]:
            cluster.run(max(database, 0), argv, NOW_MS)
    check(cluster, "redis-8.8.0")


@servers
@forms
def test_unsupported_data_is_rejected_or_reported(server, form):
    content = file(server, f"lacking.{form}")
    if UNSUPPORTED_KEYS[server]:
        with pytest.raises(UnsupportedError, match=f"({'|'.join(UNSUPPORTED_KEYS[server])}).*--skip-unsupported"):
            load(content)
    loaded, skipped = load(content, skip_unsupported=True)
    expected = {name + end: kind for name, kind in UNSUPPORTED_KEYS[server].items() for end in ("", "-restored")}
    kinds = {"ARINSERT": "array"}
    assert {item.name: kinds.get(item.kind, item.kind) for item in skipped} == expected
    found = {piece.key.decode(): piece.elements for piece in loaded.content()}
    vectors = ["vectors"] if server.startswith("redis-8") else []
    assert found.keys() == {
        *(name + end for name in ("last", *hashes_of(server), *vectors) for end in ("", "-restored")),
        *(name for name in expected if expected[name] not in kinds.values()),
    }
    for name, expected_fields in hashes_of(server).items():
        assert sorted(found[name]) == sorted(found[f"{name}-restored"]) == expected_fields


def test_only_non_empty_module_data_is_reported():
    """The file comes from Redis 8.8.0 with a test module: two types that save 0 and 1, and metadata on one key."""
    loaded, skipped = load((FILES / "modules.rdb").read_bytes(), skip_unsupported=True)
    assert set(skipped) == {Skipped("module data", "holds-one"), Skipped("key metadata of a module", "marked")}
    assert contents_of(loaded.keyspace) == {
        (0, b"marked"): ("string", b"v", 4102444800000),
        (0, b"plain"): ("string", b"w", -1),
    }


@servers
def test_restore_accepts_newer_payloads_from_version_8(server):
    dumped = {item[1]: item[3] for item in RequestParser().feed(file(server, "lacking.aof")) if item[0] == b"RESTORE"}

    def restore(payload, version):
        context, argv = Context(Keyspace(), version=version), [b"RESTORE", b"k", b"0", payload]
        lookup(argv).function(context, argv)
        return sorted(elements_of(context.db.get(b"k")))

    with pytest.raises(CommandError, match="payload version"):
        restore(dumped[b"last-restored"], V7)
    for name, expected in hashes_of(server).items():
        assert restore(dumped[f"{name}-restored".encode()], V8) == expected
    for name in (*UNSUPPORTED_KEYS[server], *hashes_of(server)):
        with pytest.raises(CommandError, match="Bad data format"):
            restore(payloads.with_own_version(dumped[f"{name}-restored".encode()]), V7)


def test_valkey_file_with_a_slot_migration_is_rejected():
    with pytest.raises(ImportedFileError, match="slots are being moved"):
        load(b"VALKEY080\xf3", skip_unsupported=True)


def test_corruption_at_any_byte_is_detected():
    content = file("redis-8.8.0", "lacking.rdb")
    for at, byte in enumerate(content[9:], 9):  # skip the version: 14 would become 4, which has no checksum
        with pytest.raises(ImportedFileError):
            list(
                ImportSource(
                    stream=io.BytesIO(content[:at] + bytes([byte ^ 1]) + content[at + 1 :]), skip_unsupported=True
                )
            )


@pytest.mark.parametrize("line", [b"HSETEX h", b"MSETEX 2 a 1", b"XDELEX s IDS x", b"RESTORE k 0 \x63"])
def test_commands_that_no_server_writes_are_refused(line):
    with pytest.raises(UnsupportedError, match="offset 0"):
        load(encode_commands([line.split()]))
