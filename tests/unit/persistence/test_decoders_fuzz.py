"""Fuzzes every decoder of on-disk data: any input must give a result or a documented error, in bounded memory.

Valid files are mutated by flipping bits, truncating, splicing and inserting huge numbers. Checksums would reject nearly
all such input at once, so each file is also written and read with checksums that always match. That exposes the code
behind them to anything that a buggy writer could produce.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import pkgutil
import re
import resource
import struct
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import persistence
import raftkv.store.dump
import raftkv.store.loader
from chaos.disk import Disk
from chaos.tier import MemoryEngine
from persistence.backup import Backup, BackupHeader, save_backup
from persistence.directory import DataDirectory
from persistence.entries import ArchivedEntry, EntriesWriter, read_entries
from persistence.errors import CorruptionError, CorruptLogError, CorruptSnapshotError, IdentityError, PersistenceError
from persistence.inspect import look, look_at_snapshot, records
from persistence.records import CLEAR, COMPACT, FLAG_VOTED, HARD_STATE, ControlRecord, encode_header
from persistence.segment import marker_of
from persistence.snapshot_codecs import Codec
from persistence.snapshot_file import SEAL_BYTES
from persistence.snapshots import SnapshotContent, SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.config.schema import CODECS
from raftkv.consensus.membership.configuration import Configuration, Member, unwrap, wrap
from raftkv.errors import ColdReadError, InvariantError, ProtocolError, RaftKVError
from raftkv.eventual import disk_format
from raftkv.eventual.operations import decode_operation
from raftkv.eventual.store import Store
from raftkv.machine.batch import (
    DIGEST,
    OPEN,
    TXN,
    WATCH,
    Group,
    SessionRequest,
    WatchedKey,
    commands_in,
    encode_group,
    groups,
    header,
    plain,
)
from raftkv.machine.blocked_clients import block_group, origin_exited_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.rdb_export import export_rdb
from raftkv.machine.shards import orders as shard_orders
from raftkv.machine.summary import StateSummary
from raftkv.machine.validation import validate_group
from raftkv.migration.file_source import ImportSource
from raftkv.offline.entries import all_lines, explain, one_line
from raftkv.offline.state import read_snapshot
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.server.blocking import BLOCKING_MARK
from raftkv.server.blocking.reply_dispatcher import BlockedReply, Message
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.loader import load
from raftkv.store.rdb import encodings
from raftkv.store.rdb import reader as rdb
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.reader import ImportedFileError
from raftkv.store.rdb.writer import payload as payload_of
from raftkv.store.value_types.registry import value_type_of
from tests.differential import old_rdb
from tests.differential.test_import import old_file
from tests.golden import write as golden
from tests.unit.commands import json_nodes
from tests.unit.eventual.eventual_nodes import Node, WallClock
from tests.unit.examples import examples
from tests.unit.server.test_blocked_clients import Leader

EXAMPLES = int(os.environ.get("RAFTKV_FUZZ_EXAMPLES", "0"))
"""The number of random examples per test (`make fuzz`). With 0, each test runs a small fixed set."""
FUZZ = settings(
    max_examples=EXAMPLES or examples(60),
    deadline=None,
    derandomize=not EXAMPLES,
    suppress_health_check=list(HealthCheck),
    database=None,
)
MEMORY_MAX = 64 << 20
"""The memory limit for decoding a few kilobytes. Some decompression windows and buffers take megabytes."""
HUGE = [
    b"\xff" * 4,
    b"\xff" * 8,
    b"\x00" * 8,
    b"\x00\x00\x00\x80",
    b"\xff\xff\xff\x7f",
    (1 << 40).to_bytes(8, "little"),
]

Mutation = list[tuple[str, int, int, bytes]]
mutations = st.lists(
    st.tuples(
        st.sampled_from(["flip", "set", "cut", "splice", "insert"]),
        st.integers(0, 1 << 20),
        st.integers(0, 1 << 20),
        st.sampled_from(HUGE) | st.binary(min_size=1, max_size=8),
    ),
    min_size=1,
    max_size=4,
)


def mutated(data: bytes, mutation: Mutation) -> bytes:
    for kind, one, other, new in mutation:
        if not data:
            break
        at, end = one % len(data), other % (len(data) + 1)
        if kind == "flip":
            data = data[:at] + bytes([data[at] ^ 1 << other % 8]) + data[at + 1 :]
        elif kind == "set":
            data = data[:at] + new + data[at + len(new) :]
        elif kind == "cut":
            data = data[:at]
        elif kind == "splice":
            data = data[:at] + data[min(at, end) : end] + data[at:]
        else:
            data = data[:at] + new + data[at:]
    return data


@contextlib.contextmanager
def bounded_rss(limit: int = 4 * MEMORY_MAX) -> Iterator[None]:
    """Limit the growth of peak RSS. Unlike :func:`bounded` this has no overhead, so it suits code that
    allocates a lot.
    """
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    yield
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 < limit


@contextlib.contextmanager
def bounded(limit: int = MEMORY_MAX) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < limit
    finally:
        tracemalloc.stop()


@pytest.fixture(params=["real", "matching"])
def checksums(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """``matching``: every checksum is 1, when written and when read."""
    if request.param == "matching":
        for found in pkgutil.iter_modules(persistence.__path__, "persistence."):
            module = importlib.import_module(found.name)
            if hasattr(module, "crc32c"):
                monkeypatch.setattr(module, "crc32c", lambda data, seed=0: 1)
        monkeypatch.setattr(raftkv.store.dump, "xxh3_64_intdigest", lambda data: 1)
        monkeypatch.setattr(raftkv.store.loader, "xxh3_64_intdigest", lambda data: 1)
        monkeypatch.setattr(rdb, "_CRC64", type("Same", (), {"calc": staticmethod(lambda data, seed=0: 1)}))
    return str(request.param)


# ---------------------------------------------------------------- what is mutated
STAMP_MS = 1_700_000_000_000
THREE = Configuration.of([Member("n1", "h1:1", "d1"), Member("n2", "h2:1", "d2"), Member("n3", "h3:1", voter=False)])


def command(*words: bytes) -> bytes:
    return encode_command(words)


def payloads() -> list[bytes]:
    stamp = header(STAMP_MS)
    return [
        b"\x01",
        THREE.encode(),
        stamp + b"".join(plain(0, 2, [command(b"SET", b"a", b"1"), command(b"RPUSH", b"l", b"x", b"y")])),
        stamp + encode_group(Group(OPEN, 0, 0, b"", numbers=(5000,))),
        stamp + encode_group(Group(TXN, 2, 1, command(b"SET", b"b", b"1"), (WatchedKey(0, b"a", 3),))),
        stamp + encode_group(Group(0, 1, 1, command(b"ZADD", b"z", b"1", b"m"), run=SessionRequest(bytes(16), 4, 3))),
        stamp + encode_group(Group(WATCH, 0, 1, command(b"k1", b"k2"))),
        stamp + encode_group(Group(DIGEST, 0, 0, b"", numbers=(4, 255))),
        stamp
        + encode_group(block_group(b"n1/a", 1, 1, 0, 0, [b"BLPOP", b"q", b"l", b"0"], SessionRequest(bytes(16), 5, 3))),
        stamp + encode_group(block_group(b"n2/b", 4, 2, 500, 0, [b"BLMPOP", b"0.5", b"2", b"q", b"r", b"LEFT"])),
        stamp + encode_group(origin_exited_group(b"n1/a", 4, [(1, 1)])),
    ]


@functools.cache
def machine() -> StateMachine:
    state = StateMachine()
    for index, payload in enumerate(payloads()[2:5], 3):
        state.apply(index, payload)
    more = [command(b"HSET", b"h", b"f", b"v"), command(b"SADD", b"s", b"1", b"2"), command(b"PEXPIRE", b"h", b"9999")]
    more += [command(b"ZADD", b"z", b"1", b"m", b"2", b"n"), command(b"SET", b"large", b"x" * 3000)]
    state.apply(7, header(STAMP_MS) + b"".join(plain(3, len(more), more)))
    state.apply(8, payloads()[6])
    for index, payload in enumerate(payloads()[8:10], 9):
        state.apply(index, payload)
    return state


@functools.cache
def dumped(checksums: str) -> bytes:  # the argument is only a cache key
    return b"".join(machine().dump())


def write_log(disk: Disk) -> None:
    with Log.open("/log", LogOptions(segment_bytes=8192, preallocate=False, compress_bytes_min=64), disk) as log:
        log.set_hard_state(2, "n2")
        for index, payload in enumerate([*payloads(), b"\x00" * 900, *payloads() * 3], 1):
            log.append(index, 2, payload)
            if index % 5 == 0:
                log.sync()
        log.truncate_from(20)
        log.compact_to(3)


def write_snapshot(disk: Disk, checksums: str, codec: Codec = "zstd") -> str:
    writer = SnapshotStore("/snapshots", disk).begin(SnapshotMeta(8, 2, wrap(THREE, payloads()[6])), codec=codec)
    writer.write(dumped(checksums))
    return f"/snapshots/{writer.commit().name}"


def replaced(disk: Disk, path: str, mutation: Mutation) -> None:
    inode = disk.names[path]
    inode.content[:] = mutated(bytes(inode.content), mutation)


# ---------------------------------------------------------------- the log
@FUZZ
@given(mutation=mutations, which=st.integers(0, 5))
def test_log(checksums, mutation, which):
    disk = Disk()
    write_log(disk)
    names = [name for name in disk.names if name.endswith(".wal")]
    replaced(disk, names[which % len(names)], mutation)
    with bounded_rss():
        view = look("/log", disk)
        for _, _, body in records("/log", disk):
            shown = explain(body, 1, whole=True)
            assert one_line(shown)
            assert all_lines(shown)
            json.dumps(shown)
        if view.damage is not None:
            with pytest.raises(CorruptLogError, match=re.escape(str(view.damage))):
                Log.open("/log", LogOptions(segment_bytes=8192, preallocate=False), disk)
            return
        log = Log.open("/log", LogOptions(segment_bytes=8192, preallocate=False), disk)
        with contextlib.suppress(CorruptLogError):
            log.entries(log.first_index, 100)


# ---------------------------------------------------------------- snapshots
@FUZZ
@given(mutation=mutations)
@pytest.mark.parametrize("codec", CODECS)
def test_snapshot_file(checksums, codec, mutation):
    disk = Disk()
    path = write_snapshot(disk, checksums, codec)
    replaced(disk, path, mutation)
    with bounded_rss():
        look_at_snapshot(path, disk, everything=True)
        with contextlib.suppress(RaftKVError):
            read_snapshot(disk.open_read(path))
        store = SnapshotStore("/snapshots", disk)
        info = store.newest()
        with contextlib.suppress(CorruptSnapshotError):
            for _ in store.read(info) if info else ():
                pass


@FUZZ
@given(mutation=mutations, codec=st.sampled_from(CODECS))
def test_incoming_snapshot(checksums, codec, mutation):
    disk = Disk()
    path = write_snapshot(disk, checksums, codec)
    whole = bytes(disk.names[path].content)
    data = mutated(whole, mutation)
    incoming = SnapshotStore("/there", disk).receive(path.rpartition("/")[2], len(data), whole[-SEAL_BYTES:])
    incoming.write(0, data)
    with bounded_rss(), contextlib.suppress(PersistenceError):
        incoming.finish()


@FUZZ
@given(mutation=mutations)
def test_state_in_a_snapshot(checksums, mutation):
    data = mutated(dumped(checksums), mutation)
    with bounded_rss():
        fresh = StateMachine()
        with contextlib.suppress(InvariantError):
            fresh.load([data])
            b"".join(fresh.dump())


@FUZZ
@given(mutation=mutations)
def test_keyspace_in_a_snapshot(checksums, mutation):
    state = dumped(checksums)
    data = mutated(state[4 + int.from_bytes(state[:4], "big") :], mutation)
    with bounded_rss(), contextlib.suppress(InvariantError):
        load([data])


@functools.cache
def dumped_with_extension(checksums: str, make: Callable[[], StateMachine]) -> bytes:  # checksums is only a cache key
    return b"".join(raftkv.store.dump.dump(make().keyspace))


@pytest.mark.parametrize(
    "make", [golden.history_machine, golden.branched_machine, golden.hooked_machine, golden.search_machine]
)
@FUZZ
@given(mutation=mutations)
def test_keyspace_with_extension(checksums, make, mutation):
    data = mutated(dumped_with_extension(checksums, make), mutation)
    with bounded_rss(), contextlib.suppress(InvariantError):
        keyspace = load([data])
        keyspace.now_ms = 1 << 62  # trims every version that the loader has accepted
        for extension in keyspace.extensions.values():
            extension.housekeep(1 << 62)
        b"".join(raftkv.store.dump.dump(keyspace))


@FUZZ
@given(mutation=mutations)
def test_history_that_moves_with_a_slot(mutation):
    """What a shard has staged, it can take, and then load from its own snapshot."""
    entry = Path(golden.__file__).with_name("orders-10-history").read_bytes()
    *before, stage, take = groups(memoryview(entry))
    order = shard_orders.decode_order(commands_in(stage)[0][1])
    stage = shard_orders.order_group(msgspec.structs.replace(order, data=mutated(order.data, mutation)))
    target = StateMachine()
    with bounded_rss():
        target.apply(1, header(STAMP_MS, 10) + b"".join(map(encode_group, (*before, stage, take))))
        StateMachine().load([*target.dump()])


@functools.cache
def dumped_in_pieces(checksums: str) -> bytes:  # the argument is only a cache key
    return b"".join(raftkv.store.dump.dump(golden.machine_with_every_type().keyspace, 0))


@FUZZ
@given(mutation=mutations)
def test_keyspace_with_values_in_pieces(checksums, mutation):
    with bounded_rss(), contextlib.suppress(InvariantError):
        load([mutated(dumped_in_pieces(checksums), mutation)])


@functools.cache
def dumped_with_cold_values(checksums: str) -> bytes:  # the argument is only a cache key
    return b"".join(raftkv.store.dump.dump(golden.tiered_machine().keyspace))


@FUZZ
@given(mutation=mutations, tiered=st.booleans())
def test_keyspace_with_cold_values(checksums, mutation, tiered):
    data = mutated(dumped_with_cold_values(checksums), mutation)
    placement = Placement(ColdStore(MemoryEngine()), 0) if tiered else None
    with bounded_rss(), contextlib.suppress(InvariantError, ColdReadError):
        keyspace = load([data], placement)
        for database in keyspace.databases:
            assert all(value_type_of(value) for _, value in database.items())


@FUZZ
@given(mutation=mutations)
def test_extra_of_a_snapshot(mutation):
    data = mutated(wrap(THREE, payloads()[6]), mutation)
    with bounded(), contextlib.suppress(InvariantError):
        unwrap(data)


def test_a_count_that_is_only_declared_takes_no_memory():
    # MessagePack: an array of 2**32 - 1 sessions.
    head = msgspec.msgpack.encode([1, 1, 1]).replace(b"\x93", b"\x96") + b"\xdd\xff\xff\xff\xff"
    for data in (head, head + bytes(100)):
        with bounded(), pytest.raises(InvariantError):
            StateMachine().load([len(data).to_bytes(4, "big") + data])
    # A frame of a terabyte, a table of four billion keys.
    frame = struct.pack("<QQ", 1 << 40, 0)
    with bounded(), pytest.raises(InvariantError):
        load([frame + bytes(1000)])


def test_a_snapshot_that_expands_to_gigabytes_is_read_in_constant_memory():
    disk = Disk()
    writer = SnapshotStore("/snapshots", disk).begin(SnapshotMeta(8, 2))
    for _ in range(300):
        writer.write(bytes(1 << 20))
    path = f"/snapshots/{writer.commit().name}"
    assert disk.names[path].content.__len__() < 1 << 20
    with bounded():
        assert sum(map(len, SnapshotContent(disk.open_read(path)))) == 300 << 20
        with pytest.raises(RaftKVError):
            read_snapshot(disk.open_read(path))


def understated(disk: Disk) -> str:
    """Write a snapshot that expands to 300 MiB but declares 1000 bytes, with valid checksums. Return its path."""
    writer = SnapshotStore("/snapshots", disk).begin(SnapshotMeta(8, 2, b"x"))
    writer.write(struct.pack("<QQ", 1 << 39, 0))  # a frame that waits for half a terabyte
    for _ in range(300):
        writer.write(bytes(1 << 20))
    writer._content_bytes = 1000
    return f"/snapshots/{writer.commit().name}"


def test_more_content_than_a_snapshot_declares_is_refused_before_it_takes_memory():
    disk = Disk()
    path = understated(disk)
    store = SnapshotStore("/snapshots", disk)
    info = store.newest()
    with bounded():
        with pytest.raises(
            RaftKVError, match="it decompresses to more than the 1000 bytes of content that it declares"
        ):
            read_snapshot(disk.open_read(path))
        with pytest.raises(CorruptSnapshotError, match="it decompresses to more than the 1000 bytes"):
            StateMachine().load(store.read(info))
        assert store.load_newest(StateMachine().load) is None
        assert "it decompresses to more" in store.damaged[info.name]
    raw = store.read_raw(info, 0, info.size_bytes)
    incoming = SnapshotStore("/there", disk).receive(info.name, info.size_bytes, info.seal)
    incoming.write(0, raw)
    given = []
    with (
        bounded(),
        pytest.raises(CorruptSnapshotError, match="it decompresses to more than the announced size"),
    ):
        while incoming.advance(given.append, 1 << 20):
            pass
    assert sum(map(len, given)) <= 1000
    disk.open(path).truncate(len(raw) - 1)
    with bounded(), pytest.raises(RaftKVError, match=f"the file ends after {len(raw) - 1} bytes"):
        read_snapshot(disk.open_read(path))


# ---------------------------------------------------------------- entries
@FUZZ
@given(mutation=mutations, which=st.integers(0, 10))
def test_entry(mutation, which):
    payload = mutated(payloads()[which], mutation)
    with bounded_rss():
        shown = explain(payload, 7)
        assert one_line(shown)
        json.dumps(shown)
        with contextlib.suppress(InvariantError):
            state = StateMachine()
            for group in groups(payload):
                validate_group(
                    group, state.components, state.database_count
                )  # anything admitted to the log must be safe to apply
            state.apply(7, payload)


def test_a_log_whose_records_say_nonsense_is_refused():
    for control in (
        ControlRecord(HARD_STATE, 3, 0, b"\xff", FLAG_VOTED),
        ControlRecord(CLEAR, 99, 0),
        ControlRecord(COMPACT, 99, 3),
    ):
        disk = Disk()
        write_log(disk)
        name = max(name for name in disk.names if name.endswith(".wal"))
        number = int(name.rpartition("/")[2].removesuffix(".wal"))
        *_, (_, last, _) = records("/log", disk)
        fields = (control.kind, control.flags, control.term, control.entry_index, control.body, len(control.body))
        record = encode_header(marker_of(number, 0), 0, *fields) + control.body
        disk.open(name).pwrite([record], last.end)
        with pytest.raises(CorruptLogError, match=rf"{name} is damaged at offset"):
            Log.open("/log", LogOptions(segment_bytes=8192, preallocate=False), disk)


@FUZZ
@given(mutation=mutations, form=st.integers(1, disk_format.VERSION))
def test_snapshot_of_eventual_databases(mutation, form):
    """A damaged snapshot is an error, or at worst costs the keys that it quarantines."""
    sample = Path(__file__).parents[2] / "golden" / f"eventual-{form}"
    data = mutated(bytes.fromhex(sample.read_text(encoding="ascii").split()[1]), mutation)
    with bounded_rss(), contextlib.suppress(InvariantError):
        disk_format.load(Store(bytes(6), lambda: STAMP_MS, lambda *_: None), [data])


@FUZZ
@given(mutation=mutations, which=st.integers(0, 3))
def test_replicated_eventual_operations(mutation, which):
    """The fast path accepts only records that the general path decodes to the same operation."""
    wall = WallClock()
    writer, quick, general = Node(wall), Node(wall, 1), Node(wall, 2)
    writer.run("SET", "k", "old")
    for node in (quick, general):
        node.replicate_from(writer)
    writer.run(*(("SET", "k", "new"), ("SET", "l", "x" * 300), ("SET", "k", "x", "EX", "9"), ("DEL", "k"))[which])
    record = mutated(writer.raws[-1], mutation)
    _, applied = quick.store.receive_strings([record], 0, None, wall.ms + 60_000) if record else (0, [])
    if applied:
        assert general.store.receive(decode_operation(record))
    assert quick.content() == general.content()
    assert quick.digests() == general.digests()


@FUZZ
@given(
    members=st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(max_size=4),
        lambda inner: (
            st.lists(inner, max_size=3)
            | st.dictionaries(
                st.sampled_from(["node_id", "address", "disk", "voter", "promote", "replaces", "members", "removed"]),
                inner,
                max_size=6,
            )
        ),
        max_leaves=12,
    )
)
def test_configuration_of_any_json(members):
    for body in (members, {"members": members, "removed": []}, {"members": [members], "removed": members}):
        shown = explain(b"\x02" + json.dumps(body).encode(), 7)
        assert one_line(shown)


# ---------------------------------------------------------------- identity, backup, archive
@FUZZ
@given(mutation=mutations)
def test_identity(checksums, mutation):
    disk = Disk()
    DataDirectory.open("/d", node_id="n1", cluster_id="c", new_disk_id="disk", files=disk).close()
    replaced(disk, "/d/identity", mutation)
    with bounded(), contextlib.suppress(IdentityError):
        DataDirectory.open_stopped("/d", disk).close()


@FUZZ
@given(mutation=mutations, codec=st.sampled_from(CODECS))
def test_backup(checksums, codec, mutation):
    disk = Disk()
    content = bytes(disk.names[write_snapshot(disk, checksums, codec)].content)
    disk.make_dir("/b")
    fields: dict[str, Any] = {"cluster_id": "c", "node_id": "n1", "index": 8, "term": 2, "snapshot_bytes": len(content)}
    origin = BackupHeader(**fields, taken_ms=1, program="raftkv")
    save_backup(disk, "/b", "/b/one", origin, lambda at, size: content[at : at + size], StateSummary())
    replaced(disk, "/b/one", mutation)
    with bounded_rss(), contextlib.suppress(PersistenceError):
        for _ in Backup(disk.open_read("/b/one")):
            pass


@FUZZ
@given(mutation=mutations)
def test_archived_entries(checksums, mutation):
    disk = Disk()
    writer = EntriesWriter("c", 1, b"\0" * 32)
    for index, payload in enumerate(payloads(), 1):
        writer.add(ArchivedEntry(index, 2, STAMP_MS, payload))
    disk.open("/e", create=True).append(writer.finish()[1])
    replaced(disk, "/e", mutation)
    with bounded(), contextlib.suppress(CorruptionError):
        for _ in read_entries(disk.open_read("/e")):
            pass


# ---------------------------------------------------------------- Redis' files
class Stream:
    def __init__(self, data: bytes) -> None:
        self.data = data

    def read(self, size: int) -> bytes:
        found, self.data = self.data[:size], self.data[size:]
        return found


def drain(data: bytes) -> None:
    with bounded(), contextlib.suppress(ImportedFileError):
        for _ in ImportSource(stream=Stream(data), skip_unsupported=True):
            pass


AOF = (
    b"#TS:1700000000\r\n"
    + command(b"SELECT", b"3")
    + command(b"SET", b"a", b"1")
    + command(b"MULTI")
    + command(b"SELECT", b"4")
    + command(b"RPUSH", b"l", b"x")
    + command(b"XADD", b"s", b"*", b"f", b"v")
    + command(b"EXEC")
    + command(b"DEL", b"a")
)


def _with_a_stream():
    words = [
        "XADD s 5-1 f v g 7",
        "XADD s 5-2 f w g 8",
        "XADD s 6-0 other field",
        "XDEL s 5-2",
        "XGROUP CREATE s group 0",
    ]
    words.append("XREADGROUP GROUP group consumer COUNT 1 STREAMS s >")
    machine = StateMachine()
    commands = encode_commands([line.encode().split() for line in words])
    machine.apply(1, header(1, 2) + b"".join(plain(0, len(words), [commands])))
    return b"".join(export_rdb(machine, {}))


SMALL_RDB = {
    "containers": old_rdb.rdb(
        10,
        b"\xfa" + old_rdb.string(b"redis-ver") + old_rdb.string(b"7.0") + b"\xfe\x00\xfb\x02\x00",
        old_rdb.key(b"hash", 16, old_rdb.string(old_rdb.listpack([b"f", b"-5000", b"g", b"x" * 70])), expire_ms=9),
        old_rdb.key(
            b"list",
            18,
            old_rdb.many(b"\x01" + old_rdb.string(b"w"), b"\x02" + old_rdb.string(old_rdb.listpack([b"1"]))),
        ),
        old_rdb.key(b"ints", 11, old_rdb.string(old_rdb.intset([1, 2, 1 << 40]))),
        old_rdb.key(b"zset", 12, old_rdb.string(old_rdb.ziplist([b"m", b"1.5", b"n", b"x" * 100, b"o", b"300"][:2]))),
        old_rdb.key(b"map", 9, old_rdb.string(old_rdb.zipmap([(b"f", b"v"), (b"g", b"w" * 260)]))),
        old_rdb.key(b"lzf", 0, b"\xc3\x05\x0c" + b"\x00a\xe0\x02\x00"),
    ),
    "stream": _with_a_stream(),
    "modules": b"REDIS0011\xfe\x00"
    b"\xf7\x01\x02\x02\x05"
    + old_rdb.string(b"aux")
    + b"\x00"
    + bytes([7])
    + old_rdb.string(b"mod")
    + b"\x81"
    + bytes(8)
    + b"\x03"
    + bytes(4)
    + b"\x04"
    + bytes(8)
    + b"\x02\x07\x00"
    + b"\xf5"
    + old_rdb.string(b"#!lua name=x")
    + b"\xff"
    + bytes(8),
}


def test_the_unmutated_inputs_are_valid():
    assert [type(item).__name__ for item in ImportSource(stream=Stream(SMALL_RDB["containers"]))] == ["Piece"] * 6
    assert [item.kind for item in ImportSource(stream=Stream(SMALL_RDB["stream"]))] == ["stream"]
    found = list(ImportSource(stream=Stream(SMALL_RDB["modules"]), skip_unsupported=True))
    assert [item.kind for item in found[:2]] == ["module data", "module"]
    assert type(found[2]).__name__ == "Library"
    assert len(list(ImportSource(stream=Stream(AOF), skip_unsupported=True))) == 3


@FUZZ
@given(mutation=mutations)
@pytest.mark.parametrize("file", [*SMALL_RDB, "old", "both"])
def test_rdb(file, mutation, monkeypatch_module):
    whole = {**SMALL_RDB, "old": old_file(6)[:20_000], "both": SMALL_RDB["containers"] + AOF}[file]
    drain(mutated(whole, mutation))


@pytest.fixture
def monkeypatch_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rdb, "_CRC64", type("Zero", (), {"calc": staticmethod(lambda data, seed=0: 0)}))


@FUZZ
@given(mutation=mutations)
def test_aof(mutation):
    drain(mutated(AOF, mutation))


@pytest.mark.parametrize("decode", [encodings.ziplist, encodings.listpack, encodings.intset, encodings.zipmap])
@pytest.mark.hypothesis
def test_packed(decode: Callable[[bytes], list[bytes]]):
    words = [b"f", b"-5000", b"12", b"x" * 70, b"70000000000", b"y" * 300]
    valid = {
        encodings.ziplist: old_rdb.ziplist(words),
        encodings.listpack: old_rdb.listpack(words),
        encodings.intset: old_rdb.intset([1, 2, 3]),
        encodings.zipmap: old_rdb.zipmap([(b"f", b"v"), (b"g", b"w" * 300)]),
    }[decode]

    @FUZZ
    @given(mutation=mutations, junk=st.binary(max_size=60))
    def fuzz(mutation, junk):
        for data in (mutated(valid, mutation), junk, struct.pack("<I", len(junk) + 4) + junk):
            with bounded(), contextlib.suppress(encodings.PackedError):
                decode(data)

    fuzz()


@FUZZ
@given(data=st.binary(max_size=80), size=st.integers(0, 1 << 32))
def test_lzf(data, size):
    with bounded(), contextlib.suppress(encodings.PackedError):
        assert len(encodings.lzf(data, size)) == size


@pytest.mark.parametrize(
    "data",
    [
        b"REDIS0010\x00\x01k\x81" + b"\x7f" * 8,
        b"REDIS0010\x00\x01k\x80\x1f\xff\xff\xff",
        b"REDIS0010\x00\x01k\xc3\x05\x80\x1f\xff\xff\xff" + bytes(5),
        b"REDIS0010\x01\x01k\x81" + b"\xff" * 8,
        b"REDIS0010\x0b\x01k\x08\x08\x00\x00\x00\xff\xff\xff\xff",
        b"*1048576\r\n",
        b"*2\r\n$3\r\nGET\r\n$536870912\r\nab",
        b"*" + b"9" * 60 + b"\r\n",
        b"*1\r\n$" + b"9" * 5000,
        b"#" * 100_000,
    ],
)
def test_declared_sizes_are_not_trusted(data):
    drain(data)


def test_lzf_refers_to_nothing_before_its_start():
    assert encodings.lzf(b"\x00a\x20\x00", 4) == b"aaaa"
    with pytest.raises(encodings.PackedError, match="before its start"):
        encodings.lzf(b"\x00a\x20\x01", 4)


@FUZZ
@given(mutation=mutations, which=st.integers(0, 3))
def test_peer_messages_about_blocked_clients(mutation, which):
    leader = Leader()
    leader.apply(block_group(b"n1/a", 1, 1, 0, 0, [b"BLPOP", b"q", b"0"]))
    leader.node.wait(1)
    replies = [BlockedReply(1, 1, 1, (b"*-1", b"_")), BlockedReply(2, 1, 1, None)]
    messages = (
        Message(b"n1/a", replies),
        Message(b"n2/b", delivered=[(1, 1, 1), (7, 3, 1)]),
        Message(b"n2/b", is_query=True),
        Message(b"n2/b", delivered=[(1, 1, 1)], is_final=True),
    )
    with contextlib.suppress(ProtocolError):
        leader.dispatcher.on_message("n2", BLOCKING_MARK + mutated(msgspec.msgpack.encode(messages[which]), mutation))


@functools.cache
def probabilistic_values() -> dict[bytes, Any]:
    node = json_nodes.Node()
    node.apply(*golden.PROBABILISTIC)
    return dict(node.machine.keyspace[0].items())


USES = {
    b"bloom": "BF.MADD k a x y z w v u; BF.INFO k; BF.DEBUG k; BF.SCANDUMP k 0",
    b"cuckoo": "CF.INSERT k ITEMS a a a a x; CF.DEL k a; CF.COMPACT k; CF.INFO k",
    b"counts": "CMS.INCRBY k a 1; CMS.MERGE k 1 k; CMS.INFO k",
    b"top": "TOPK.ADD k a x y z; TOPK.INCRBY k w 99; TOPK.LIST k WITHCOUNT",
    b"digest": "TDIGEST.QUANTILE k 0.1 0.5 0.99; TDIGEST.RANK k 1 2.7 8.9; TDIGEST.TRIMMED_MEAN k 0 1; TDIGEST.MERGE k 1 k",
}


@pytest.mark.parametrize("key", USES)
@FUZZ
@given(mutation=mutations)
def test_probabilistic_value(key, mutation):
    """Whatever RESTORE accepts must also be safe to use and to save."""
    value, node = probabilistic_values()[key], json_nodes.Node()
    with bounded(), contextlib.suppress(ValueError, struct.error):
        value_type_of(value).unpack(mutated(value.pack(), mutation))
    with bounded():
        node("RESTORE", "k", 0, with_footer(mutated(payload_of(value)[:-10], mutation)))
        node.apply(*USES[key].split(";"))
    assert node.restarted().machine.digest() == node.machine.digest()
