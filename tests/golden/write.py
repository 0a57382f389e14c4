"""Writes the golden files: ``python -m tests.golden.write``.

There is one file for every format version ever released, with its decoded content next to it as JSON (``.expected``).
Golden files are never rewritten. A new format version adds files, and the old ones must stay readable
(tests/unit/persistence/test_golden.py), so this script creates only missing files.

``snapshot-1-state-1`` was written by this script at commit 67d302b, before alarms existed, and lacks the last entry.
``snapshot-1-state-2-keys-2-streams`` was written at commit 0d5f867.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

import persistence.backup
import persistence.directory
import persistence.entries
import persistence.segment
import persistence.snapshot_file
import raftkv.eventual.disk_format
import raftkv.machine.batch
from chaos.tier import MemoryEngine
from persistence import apply_progress
from persistence.backup import Backup, BackupHeader, EventualPart, save_backup
from persistence.directory import DataDirectory
from persistence.entries import ArchivedEntry, EntriesWriter, read_entries
from persistence.files import OsFiles
from persistence.inspect import records
from persistence.records import ENTRY, KIND_NAMES
from persistence.snapshot_codecs import Codec
from persistence.snapshots import SnapshotMeta, SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.access.rules import format_user
from raftkv.access.users import Selector, User
from raftkv.commands.effects import Cause
from raftkv.commands.registry import Context
from raftkv.consensus.membership.configuration import Configuration, Member, Permit, wrap
from raftkv.consensus.repair import aborts
from raftkv.errors import Position
from raftkv.eventual.chunks import CHUNK_MARK, Chunk
from raftkv.eventual.disk_format import dump, encode_entry, load, replay
from raftkv.eventual.operations import encode
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.states import STRIPE_MARK, StripeState
from raftkv.eventual.store import Store
from raftkv.fast import FORM
from raftkv.history.rule import RuleHeader
from raftkv.history.state import History
from raftkv.hooks.table import HookTable
from raftkv.indexes.definitions import Definition, definitions_of
from raftkv.machine import catalog
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    FENCE,
    FORWARDED,
    IN_ORDER,
    OPEN,
    PLAIN,
    SESSION_ID_BYTES,
    TICK,
    TXN,
    WATCH,
    Group,
    SessionRequest,
    WatchedKey,
    encode_group,
    header,
    plain,
)
from raftkv.machine.blocked_clients import NO_LOCK, block_group
from raftkv.machine.components import control_group
from raftkv.machine.database_use import claim_group, count_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.lineage import Epoch, Fork, Lineage
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ceiling_group, evict_group, full_group, jobs_group, settings_group
from raftkv.machine.modes import modes_group
from raftkv.machine.packed import pack
from raftkv.machine.plugins import PLUGINS, load_group
from raftkv.machine.sessions import RENEW, RESULT, SENT, SESSIONS, Sessions
from raftkv.machine.settings import configure_group
from raftkv.machine.shards import orders, staged_values
from raftkv.machine.shards import transaction_orders as two_phase
from raftkv.machine.shards.directory import Autopilot, AutopilotPlan, Directory, Shard, ShardMember, Transfer
from raftkv.machine.shards.placing import PLACEMENT, Adopt
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.machine.shards.transaction_sums import marked
from raftkv.machine.shards.transfer import pack_slots, unread_parts
from raftkv.machine.summary import StateSummary
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.machine.users import UserTable, change_group
from raftkv.offline import manifest
from raftkv.offline.entries import explain, members
from raftkv.offline.eventual import store_from_snapshot
from raftkv.offline.snapshot import as_json
from raftkv.offline.state import load_snapshot
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.replicator import SetDesired
from raftkv.serialization import encode_msgpack
from raftkv.server.access import files
from raftkv.server.shards.transactions.replies import Merge, Merged, assemble, encode_layout
from raftkv.store.cold import ColdStore
from raftkv.store.dump_format import COLD_VERSION, EXTENSIONS_VERSION, FULL_SEARCH_VERSION
from raftkv.store.jobs import JobLimits
from raftkv.store.placement import PlacementRule
from raftkv.store.rdb.rebuild import index_commands
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V4, V7, V8, V9, V10, V11

HERE = Path(__file__).parent
STAMP_MS = 1_700_000_000_000
MEMBERS = Configuration.of([Member("n1", "h1:1", "d1"), Member("n2", "h2:2", "d2"), Member("n3", "h3:3", voter=False)])
INCARNATION = "0123456789abcdef" * 2
FILES = OsFiles()


def entries() -> list[bytes]:
    """Return log entries 1 and up, one of every kind."""
    stamp = header(STAMP_MS)
    argv = [
        (b"SET", b"text", b"value"),
        (b"SET", b"binary", bytes(range(256)), b"PXAT", b"1800000000123"),
        (b"RPUSH", b"list", b"a", b"", b"3"),
        (b"SADD", b"set", b"1", b"x"),
        (b"HSET", b"hash", b"f", b"v", b"g", b"-1"),
        (b"ZADD", b"zset", b"-inf", b"m", b"0.1", b"n", b"3", b"o"),
    ]
    run = SessionRequest(bytes(range(16)), 1, 0)
    return [
        b"\x01",
        MEMBERS.encode(),
        stamp + b"".join(plain(0, len(argv), [encode_command(item) for item in argv])),
        stamp + encode_group(Group(OPEN, 0, 0, b"", numbers=(60_000,))),
        stamp + encode_group(Group(WATCH, 0, 1, encode_command([b"text", b"missing"]))),
        stamp + encode_group(Group(TXN, 15, 1, encode_command([b"SET", b"k", b"1"]), (WatchedKey(0, b"text", 5),))),
        stamp + encode_group(Group(0, 3, 1, encode_command([b"INCR", b"n"]), run=run)),
        stamp
        + encode_group(Group(TICK, 0, 0, b""))
        + b"".join(plain(2, 1, [encode_command([b"SET", b"a", b"b" * 300])])),
        stamp + encode_group(Group(DIGEST, 0, 0, b"", numbers=(0, 0))),
        stamp + encode_group(Group(ALARM, 0, 1, encode_command([b"RAISE", b"n2", b"NOSPACE", b"the disk is full"]))),
    ]


STREAM = (
    "XADD stream 5-1 f v g 7",
    "XADD stream 5-2 f w g 8",
    "XADD stream 6-0 other field",
    "XDEL stream 5-2",
    "XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group reader COUNT 1 STREAMS stream >",
    "XGROUP CREATE empty group $ MKSTREAM",
)
RELEASED_ENTRIES = (*STREAM, "XREADGROUP GROUP group other STREAMS stream >", "XNACK stream group FAIL IDS 1 6-0")
DOCUMENTS = (
    'JSON.SET users:1 $ {"name":"Zoë","age":36,"tags":["a",1.5e300,null,true]}',
    "JSON.INDEX ADD users $.age",
    f'JSON.SET users:2 $ {{"age":7,"long":"{"x" * 1024}"}}',
    "JSON.DEL users:2 $.long",
    "JSON.INDEX ADD all tags[*] PREFIX u",
)
FIELD_TTLS = ("HPEXPIREAT hash 1800000000123 FIELDS 1 g", "HSETEX session PX 5000 FIELDS 2 b 1 a 2")
SEARCH = (
    "HSET book:1 title Dune year 1965",
    "FT.CREATE books PREFIX 1 book: STOPWORDS 1 the SCHEMA title TEXT WEIGHT 2 year NUMERIC SORTABLE",
    "FT.CREATE notes ON JSON SCHEMA $.tags[*] AS tags TAG $.v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    "JSON.INDEX ADD users $.age",
)
VECTORS = (
    'VADD q8 VALUES 3 1 2 -3 b SETATTR {"n":1}',
    "VADD q8 VALUES 3 0 0 0 a",
    "VADD floats VALUES 2 0.5 4 a NOQUANT M 8",
    "VADD bits VALUES 3 1 -1 1 a BIN",
)
TIME_SERIES = (
    "TS.CREATE raw RETENTION 500 DUPLICATE_POLICY LAST IGNORE 1 0.5 LABELS room hall",
    "TS.CREATE hourly ENCODING UNCOMPRESSED CHUNK_SIZE 128",
    "TS.CREATERULE raw hourly AGGREGATION twa 10 3",
    "TS.MADD raw 4 1.5 raw 9 nan raw 25 -2",
)
IMPORTED_SERIES = bytes.fromhex(
    "0781ada7ed92ffadb00205405995979192c40161c4016200a46c61737400cb000000000000000030c2c09195c40162a373756d0a00930c0191"
    "cb4044000000000000c41001000000000000000c00000000000000c41000000000000000400000000000001440000900807f12897eb76ada"
)
"""The DUMP of a time series with a compaction rule whose bucket Redis began."""
COUNTING_SERIES = bytes.fromhex(
    "0781ada7ed92ffadb00305405595979192c40161c4016200a46c61737400cb000000000000000030c2c09195c40162a8636f756e746e616e"
    "0a00930c0790c41001000000000000000c00000000000000c4100000000000000040000000000000f87f000900fc3fa19ab1eaf28c"
)
"""The same for a rule that counts NaN."""
PROBABILISTIC = (
    "BF.INSERT bloom CAPACITY 2 ITEMS a b c",
    "CF.INSERT cuckoo CAPACITY 4 ITEMS a a a b",
    "CMS.INITBYDIM counts 4 2",
    "CMS.INCRBY counts a 5 b 1",
    "TOPK.RESERVE top 3 4 2 0.9",
    "TOPK.INCRBY top a 3 b 1",
    "TDIGEST.CREATE digest COMPRESSION 1",
    "TDIGEST.ADD digest 3 1 4 1 5 9 2 6 5 3 5 8 9 7 9 3 2.5",
)
LIBRARY = b"#!lua name=lib\nredis.register_function('answer', function() return 42 end)"
SCRIPTS = ([b"SCRIPT", b"LOAD", b"return 1"], [b"EVAL", b"return 2", b"0"], [b"FUNCTION", b"LOAD", LIBRARY])
ADA = User(
    enabled=True,
    passwords=(b"0" * 64, b"scrypt:15:%b:%b" % (b"1" * 32, b"2" * 64)),
    secret=b"secret",
    selectors=(Selector((b"+@all", b"-del"), ((b"a*", 3), (b"b?", 1)), (b"news",)), Selector()),
)
NEW_USERS = change_group(UserTable(), "admin@h:1", {"ada": ADA, "zoë": User(nopass=True)})


def plain_group(*commands: list[bytes]) -> Group:
    return Group(PLAIN, 0, len(commands), encode_commands(commands))


FORWARDED_BATCH = Group(FORWARDED, 0, 0, encode_group(plain_group([b"DEL", b"text"])), numbers=(0x0123456789, 2, 0))


def state(*more: Group, cluster_version: int = 1) -> bytes:
    """Return the dumped state after applying the state machine entries of :func:`entries` and then ``more``.

    At cluster version 1 the content alone decides the format, as in the releases before cluster versions.
    """
    machine = StateMachine()
    for index, payload in enumerate(entries(), 1):
        if index > 2 and index != 9:
            machine.apply(index, payload)
    if more:
        machine.apply(index + 1, header(STAMP_MS, cluster_version) + b"".join(map(encode_group, more)))
    if cluster_version >= V4:
        machine.quarantine.strike([b"INCR", b"n"], STAMP_MS)
    return b"".join(machine.dump())


def state_version(dumped: bytes) -> int:
    """Return the format version in the header of a dumped state."""
    return int(msgspec.msgpack.decode(dumped[4 : 4 + int.from_bytes(dumped[:4], "big")])[0])


# ---------------------------------------------------------------- writing
def write_log(path: Path, *, lz4: bool, salt: int = 0) -> None:
    """Write a log of three segments with every kind of record. ``lz4`` enables compression."""
    options = LogOptions(segment_bytes=8192, preallocate=False, compress_bytes_min=64 if lz4 else 0, salt=salt)
    large = header(STAMP_MS) + b"".join(plain(0, 1, [encode_command([b"SET", b"large", bytes(range(256)) * 12])]))
    with Log.open(str(path), options) as log:
        log.set_hard_state(1, None)
        for index, payload in enumerate([*entries(), large, large], 1):
            log.append(index, 1 + index // 4, payload)
            log.sync()
        log.truncate_from(12)
        log.set_hard_state(5, "n2")
        log.append(12, 5, b"\x01")
        log.sync()
        log.compact_to(4)
        log.append(13, 5, b"\x01")


def write_snapshot(path: Path, *more: Group, cluster_version: int = 1, codec: Codec = "zstd") -> None:
    writer = SnapshotStore(str(path.parent)).begin(SnapshotMeta(10, 4, wrap(MEMBERS, b"\x01")), codec=codec)
    writer.write(state(*more, cluster_version=cluster_version))
    (path.parent / writer.commit().name).rename(path)


def write_identity(path: Path, kind: str) -> None:
    folder = path.with_suffix(".d")
    disk_id = "" if kind == "1-without-disk" else "disk1"
    with DataDirectory.open(str(folder), node_id="n1", cluster_id="c-äö", new_disk_id=disk_id) as directory:
        if kind == "1-log":
            directory.begin_log(0x5A17 << 40)
        if kind == "1-moving":
            directory.begin_move("c-next", "disk2")
        if kind == "2":
            directory.set_aside("disk2", b"")
            directory.set_aside("disk3", b"")
        if kind == "2-aside":
            _interrupt_set_aside(directory)
    (folder / "identity").rename(path)
    shutil.rmtree(folder)


def _interrupt_set_aside(directory: DataDirectory) -> None:
    """Interrupt ``set_aside`` before the log and snapshots are moved, as a crash would."""
    with (
        mock.patch.object(DataDirectory, "finish_setting_aside", side_effect=InterruptedError),
        contextlib.suppress(InterruptedError),
    ):
        directory.set_aside("disk2", b"")


def write_backup(path: Path, *, eventual: bool = False) -> None:
    part = path.with_suffix(".snap")
    write_snapshot(part)
    data = part.read_bytes()
    part.unlink()
    fields: dict[str, Any] = {"cluster_id": "c", "node_id": "n1", "index": 10, "term": 4, "snapshot_bytes": len(data)}
    if eventual:
        store = SnapshotStore(str(part))
        writer = store.begin(SnapshotMeta(0, 0, b""))
        writer.write(bytes.fromhex((HERE / "eventual-2").read_text(encoding="ascii").split()[1]))
        info = writer.commit()
        data += store.read_raw(info, 0, info.size_bytes)
        shutil.rmtree(part)
        fields["eventual"] = EventualPart("1", 6, info.size_bytes, "n3")
    origin = BackupHeader(**fields, taken_ms=STAMP_MS, program="raftkv 0.1.0")
    save_backup(FILES, str(path.parent), str(path), origin, lambda at, size: data[at : at + size], StateSummary())


def write_entries(path: Path) -> None:
    writer = EntriesWriter("c", 0, bytes(range(32)))
    for index, payload in enumerate(entries(), 1):
        writer.add(ArchivedEntry(index, 1, STAMP_MS, payload))
    path.write_bytes(writer.finish()[1])


def shard_orders() -> list[orders.Order]:
    """Return an order of every kind. Applied in turn, they leave a new shard with moves in both directions."""
    members = (ShardMember("n1", "h1:1", "h1:2"),)
    shards = (Shard(0, "c0", members), Shard(1, "c1", state="joining"))
    directory = Directory(1, shards, id="sharded")
    source = StateMachine()
    keys = plain_group(*(row.encode().split() for row in (*STREAM, DOCUMENTS[0], "SET text value PX 9000", "SADD s 1")))
    named = idempotent_group(b"ada", b"n", b"p", [[b"INCR", b"n"]], database=2, proto=2, window_ms=9000, capacity=999)
    groups = (keys, named, orders.order_group(orders.Enlist(0, directory)))
    source.apply(1, header(STAMP_MS, V7) + b"".join(map(encode_group, groups)))
    (taken,), (staged,) = pack_slots(source, 0, 9999), pack_slots(source, 10000, 16383)
    return [
        orders.Enlist(1, directory),
        orders.SetDirectory(Directory(2, shards, (Transfer(0, 16383, 1),), force=True, running=True, id="sharded")),
        orders.Learn((SlotRange(16000, 16383, 2, 5),)),
        orders.Stage(0, 7, 0, 9999, 0, taken),
        orders.Take(0, 7, 0, 9999, 1, STAMP_MS, 1),
        orders.Discard(2, 3),
        orders.Stage(0, 8, 10000, 16383, 0, staged),
        orders.Freeze(0, 9, 0),
        orders.Abort(STAMP_MS),
        orders.Done(STAMP_MS),
        orders.Freeze(0, 19, 0),
        orders.Give(STAMP_MS + 1, 1),
    ]


def write_shard_orders(path: Path) -> None:
    groups = map(orders.order_group, shard_orders())
    path.write_bytes(header(STAMP_MS, V7) + b"".join(map(encode_group, groups)))


def write_history_orders(path: Path) -> None:
    """Write the orders with which a new shard gets a history rule, and a slot with the versions of its key."""
    _write_move(path, V10, [plain_group(line.split()) for line in (b"HISTORY.KEEP a", b"SET a 1", b"SET a 2")])


def write_branch_orders(path: Path) -> None:
    """Write the orders with which a new shard gets a branch, and a slot with a key that the branch has written."""
    *writes, last = (plain_group(line.split()) for line in (b"SET a 1", b"BRANCH.CREATE b", b"SET a 2"))
    _write_move(path, V11, [*writes, last._replace(database=15)])


def write_shifted_history_orders(path: Path) -> None:
    """Write a move of a key with a deadline and a history, from a shard whose time is a minute ahead."""
    writes = [plain_group(line.split()) for line in (b"HISTORY.KEEP a", b"SET a 1", b"SET a 2 PX 5000")]
    _write_move(path, V11, writes, shift_ms=-60_000)


def _write_move(path: Path, version: int, writes: list[Group], shift_ms: int = 0) -> None:
    directory, source, slot = Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))), StateMachine(), key_slot(b"a")
    for index, group in enumerate([*writes, orders.order_group(orders.Enlist(0, directory))], 1):
        source.apply(index, header(STAMP_MS - shift_ms + index, version) + encode_group(group))
    (part,) = unread_parts(source, slot, slot, shift_ms)
    groups = [
        orders.order_group(orders.Enlist(1, directory)),
        *map(catalog.catalog_group, source.catalog.content().orders_after(None)),
        orders.order_group(orders.Stage(0, 7, slot, slot, 0, part.encode(part.read()))),
        orders.order_group(orders.Take(0, 7, slot, slot, 1, STAMP_MS + 9, 1)),
    ]
    path.write_bytes(header(STAMP_MS + 9, version) + b"".join(map(encode_group, groups)))


def transaction_entry(version: int = V10) -> bytes:
    """Return an entry with every order of two-phase commit, and with a proxy's pipeline in a session."""

    def attempt(number: int) -> two_phase.TransactionId:
        if version >= V11:
            return marked(two_phase.TransactionId(b"origin11", number, STAMP_MS))
        return two_phase.TransactionId(b"origin", number, STAMP_MS)

    def part(*lines: bytes, **fields: Any) -> two_phase.Part:
        return two_phase.Part(0, [line.split() for line in lines], **fields)

    session = Sessions().open(10, 1, 0, STAMP_MS).decode()
    first, second = (SessionRequest(bytes.fromhex(session), sequence, 0) for sequence in (1, 2))
    once = two_phase.Once(b"n" * 16, b"f" * 16, 5000, 1 << 20, key_slot(b"once"))
    layout = encode_layout([b"+OK\r\n", Merged([(0, 0), (1, 0)], Merge.SUM, writes=True)], is_multi=True)
    effect = part(b"SET renamed 1", all_or_nothing=True, causes={0: Cause(b"RENAME", [("g", b"rename_to")])})
    steps = (
        two_phase.Prepare(attempt(1), 1, part(b"MSET a 1 b 2"), 2, 1, 1200),
        two_phase.Commit(attempt(1)),
        two_phase.Prepare(attempt(2), 1, part(b"SET aborted 1"), 2, 1, 1200),
        two_phase.Abort(attempt(2)),
        two_phase.Resolve(attempt(3)),
        two_phase.Decide(attempt(4), 2, part(b"INCR once"), 3, (1,), layout, once=once),
        two_phase.Confirm([(attempt(4), b"*1\r\n:1\r\n")]),
        two_phase.Decide(attempt(5), 2, part(b"DEL a"), 2, (1,), layout, session=first),
        two_phase.Prepare(attempt(6), 2, part(keys=[b"renamed"], writes=True), 2, 1, 1200),
        two_phase.Prepare(attempt(6), 2, effect, 2, 1, 1200, 2, STAMP_MS),
        two_phase.Prepare(attempt(7), 2, part(watches=(WatchedKey(0, b"b", 10),)), 2, 1, 1200),
    )
    groups = (
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        Group(OPEN, 0, 0, b"", numbers=(60_000,)),
        plain_group([b"b"])._replace(kind=WATCH),
        *map(two_phase.transaction_group, steps),
        plain_group([b"INCR", b"piped"], [b"GET", b"piped"])._replace(run=second, numbers=(3,)),
        control_group(SESSIONS, RENEW, first.session),
    )
    return header(STAMP_MS, version) + b"".join(map(encode_group, groups))


def kept_replies_entries() -> list[bytes]:
    """Return two entries of cluster version 11: one that limits memory, and one with the records that bound replies."""
    large, session = b"x" * 150_000, bytes.fromhex(Sessions().open(9, 0, 0, STAMP_MS).decode())
    tried, forgotten = (marked(two_phase.TransactionId(b"origin11", number, STAMP_MS)) for number in (1, 2))
    script = [b"EVAL", b"redis.call('TIME') return redis.call('SET', 'count', #redis.call('KEYS', '*'))", b"0"]
    setup = (
        Group(OPEN, 0, 0, b"", numbers=(60_000,)),
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        plain_group([b"SET", b"large", large], [b"RPUSH", b"queue", large, b"next"]),
        ceiling_group(0, 1 << 20),
        jobs_group(JobLimits(False, (), 0, 0, 1 << 20)),
    )
    records = (
        plain_group([b"GET", b"large"])._replace(run=SessionRequest(session, 1, 0)),
        control_group(SESSIONS, SENT, session, b"1"),
        *(block_group(b"n1/0123", client, 1, 1000, 0, [b"BLPOP", b"queue", b"1"]) for client in (1, 2)),
        two_phase.transaction_group(two_phase.Prepare(tried, 1, two_phase.Part(0, [script]), 2, 1, 1200), 4096),
        two_phase.transaction_group(
            two_phase.Decide(forgotten, 1, two_phase.Part(0, [[b"GETDEL", b"large"]]), 2, (), b""), 200_000
        ),
        two_phase.transaction_group(two_phase.Forget([forgotten])),
    )
    return [header(STAMP_MS, V11) + b"".join(map(encode_group, groups)) for groups in (setup, records)]


def machine_with_kept_replies(records: bytes) -> StateMachine:
    machine = StateMachine()
    machine.apply(9, kept_replies_entries()[0])
    machine.apply(10, records)
    return machine


def read_kept_replies(machine: StateMachine) -> Any:
    rows = *machine.sessions.packed(), *machine.blocked.packed()
    return [re.sub("x{100,}", "...", row) for row in (*map(repr, rows), *_transactions(machine))]


def staged_entry() -> bytes:
    """Return an entry of cluster version 11 with two parts that store values of other shards. One stays prepared."""
    source = StateMachine()
    source.apply(1, header(STAMP_MS, V11) + encode_group(plain_group([b"RPUSH", b"list", b"a", b"b"])))
    value = source.keyspace[0].get(b"list")
    kind, steps = value_type_of(value), list[two_phase.TransactionOrder]()
    for number, keys in enumerate(([b"staged", b"packed"], [b"waiting", b"also"]), 1):
        name = marked(two_phase.TransactionId(b"origin11", number, STAMP_MS))
        payloads = staged_values.staged_payload(b"name"), staged_values.packed_payload(value)
        commands = [
            [b"RESTORE", key, b"0", item, b"REPLACE", b"ABSTTL"] for key, item in zip(keys, payloads, strict=True)
        ]
        causes = dict.fromkeys((0, 1), Cause(b"RENAME", [("g", b"rename_to")]))
        part = two_phase.Part(0, [*commands, [two_phase.HOOKS_RAN, b"", b""]], causes=causes)
        steps += [
            two_phase.Prepare(name, 1, two_phase.Part(0, keys=keys, writes=True), 2, 1, 1200, two_phase.OPEN),
            two_phase.Stage(name, b"name", kind.number, 100, 0, [*kind.split(value)]),
            two_phase.Prepare(name, 1, part, 2, 1, 1200, 2, STAMP_MS),
            *[two_phase.Commit(name)] * (number == 1),
        ]
    enlist = orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1")))))
    return header(STAMP_MS, V11) + b"".join(map(encode_group, (enlist, *map(two_phase.transaction_group, steps))))


def machine_with_staged_values(entry: bytes) -> StateMachine:
    machine = StateMachine()
    machine.apply(9, entry)
    return machine


def read_staged_values(machine: StateMachine) -> Any:
    lists = {key.decode(): repr([*value]) for key, value in machine.keyspace[0].items()}
    return [lists, *map(repr, machine.transactions.staged.all)]


def placement_entry(*, unshards: bool) -> bytes:
    """Return an entry of cluster version 11 that places keys, and then unshards or leaves a change of rules open."""
    shards = Shard(0, "c0"), Shard(1, "c1")
    rules = PlacementRule(7, (b"rq:", b"job:")), PlacementRule(9, databases=(3,))
    named = idempotent_group(
        b"ada", b"n", b"p", [[b"INCR", b"rq:n"]], database=0, proto=2, window_ms=9000, capacity=999
    )

    def adopt(revision: int, count: int) -> Group:
        return control_group(PLACEMENT, encode_msgpack(Adopt(revision, rules[:count])))

    last = Directory(3, (shards[0], Shard(1, "c1", state="retired")), placement=rules)
    groups = (
        named,
        adopt(0, 1),
        orders.order_group(orders.Enlist(0, Directory(1, shards, placement=rules[:1]))),
        orders.order_group(orders.SetDirectory(Directory(2, shards, placement=rules[:1], placing=rules))),
        adopt(2, 2),
        plain_group([b"MSET", b"rq:a", b"1", b"job:b", b"2"]),
        *map(orders.order_group, (orders.SetDirectory(last), orders.Unshard()) if unshards else ()),
    )
    return header(STAMP_MS, V11) + b"".join(map(encode_group, groups))


def balancing_entry() -> bytes:
    """Return an entry of cluster version 11 with a plan of autopilot."""
    settings = Autopilot(5, 4096, "", True, (AutopilotPlan(STAMP_MS, 3, 2048, ((0, 1),), "to even out load"),))
    directory = Directory(1, (Shard(0, "c0"), Shard(1, "c1")), (Transfer(7, 9, 1),), autopilot=settings)
    return header(STAMP_MS, V11) + encode_group(orders.order_group(orders.Enlist(0, directory)))


def spreading_entry() -> bytes:
    """Return an entry of cluster version 11 that spreads one eventual database, and reserves another."""
    shards = Shard(0, "c0"), Shard(1, "c1")
    steps = (
        orders.Enlist(0, Directory(1, shards, spreading=3)),
        orders.Reserve(3),
        orders.SetDirectory(Directory(2, shards, spread=(3,), spreading=4)),
        orders.Reserve(4),
    )
    return header(STAMP_MS, V11) + b"".join(encode_group(orders.order_group(step)) for step in steps)


def packed_entry() -> bytes:
    """Return an entry of cluster version 11 with an ordered pipeline, and with packed commands that commit or wait."""
    first, second, third = (marked(two_phase.TransactionId(b"origin11", number, STAMP_MS)) for number in (1, 2, 3))
    session = SessionRequest(bytes.fromhex(Sessions().open(10, 1, 0, STAMP_MS).decode()), 1, 0)

    def part(key: bytes) -> two_phase.Part:
        packed = pack(encode_commands([[b"SET", key, b"1"], [b"INCR", key], [b"GET", b"other"]]), 3, 2, ())
        assert packed is not None
        return two_phase.Part(0, [packed])

    steps = (
        two_phase.Prepare(first, 1, part(b"committed"), 2, 1, 1200),
        two_phase.Commit(first),
        two_phase.Decide(second, 1, part(b"decided"), 2, (), b""),
        two_phase.Prepare(third, 1, part(b"locked"), 2, 1, 1200),
    )
    pipeline = plain_group(*([b"INCR", key] for key in (b"before", b"locked", b"behind")))
    groups = (
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        Group(OPEN, 0, 0, b"", numbers=(60_000,)),
        *map(two_phase.transaction_group, steps),
        pipeline._replace(run=session, numbers=(2, IN_ORDER)),
    )
    return header(STAMP_MS, V11) + b"".join(map(encode_group, groups))


def delegated_entry() -> bytes:
    """Return an entry of cluster version 11 with a delegated group that is confirmed, one that is not, and a late one."""
    first, second, late = (two_phase.TransactionId(b"delegate", number, STAMP_MS) for number in (1, 2, 3))
    packed = pack(encode_command([b"INCR", b"count"]), 1, 2, ())
    assert packed is not None

    def decide(name: two_phase.TransactionId) -> two_phase.Decide:
        own = marked(two_phase.TransactionId(b"origin11", name.sequence, STAMP_MS))
        layout = encode_layout([b"*1\r\n:%d\r\n" % name.sequence], is_multi=False)
        part, delegation = two_phase.Part(0, [packed]), two_phase.Delegation(name, 1, 1)
        return two_phase.Decide(own, 1, part, 2, (), layout, delegations=(delegation,))

    steps = (
        *map(decide, (first, second)),
        two_phase.Confirm([(decide(first).id, b"*1\r\n:1\r\n")]),
        *map(two_phase.Resolve, (first, second, late)),
        decide(late),
    )
    groups = (
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        *(two_phase.transaction_group(step, 4096) for step in steps),
        plain_group([b"GET", b"count"]),
    )
    return header(STAMP_MS, V11) + b"".join(map(encode_group, groups))


def _outcome_text(outcome: object) -> str:
    return repr(outcome).replace(", commit_time=None", "")


def read_packed_entry(path: Path) -> Any:
    machine = StateMachine()
    results = machine.apply(10, path.read_bytes())
    outcomes = [msgspec.msgpack.decode(result, type=two_phase.Outcome) for result in results[2:-1]]
    return {"results": [*map(_outcome_text, (*outcomes, results[-1]))], "keys": list(as_json(machine.keyspace))}


def pops_entry() -> bytes:
    """Return an entry of cluster version 11 with a blocking pop for each kind of lock, and one whose lock has ended."""
    locking, deciding = (marked(two_phase.TransactionId(b"origin11", number, STAMP_MS)) for number in (1, 2))
    pop, locks = [b"BLPOP", b"queue", b"0"], two_phase.Part(0, keys=[b"queue"], writes=True)
    decide = two_phase.Decide(deciding, 1, two_phase.Part(0, [pop, [b"INCR", b"pops"]]), 3, (), b"", True, STAMP_MS)
    decision = two_phase.deciding_lock(decide, encode_command([b"queue", b"c"]), despite_oom=False)

    def ask(client: int, lock: bytes) -> Group:
        return block_group(b"n1/0123", client, 1, 0, 0, pop, None, lock)

    groups = (
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        plain_group([b"RPUSH", b"queue", b"a", b"b", b"c", b"d"]),
        ask(1, NO_LOCK),
        two_phase.transaction_group(two_phase.Prepare(locking, 1, locks, 3, 0, 1200)),
        ask(2, str(locking).encode()),
        two_phase.transaction_group(two_phase.Prepare(deciding, 1, locks, 3, 0, 1200, two_phase.OPEN)),
        ask(3, decision),
        ask(4, decision),
    )
    return header(STAMP_MS, V11) + b"".join(map(encode_group, groups))


def read_pops_entry(path: Path) -> Any:
    machine = StateMachine()
    machine.apply(10, path.read_bytes())
    return {"blocked": [*map(repr, machine.blocked.packed())], "keys": list(as_json(machine.keyspace))}


def abandoned_entry() -> bytes:
    """Return an entry of cluster version 11 whose directory skips revisions, because shard 0 was recovered."""
    shards = Shard(0, "c0"), Shard(1, "c1")
    steps = (
        orders.Enlist(0, Directory(1, shards)),
        orders.SetDirectory(Directory(5, shards, abandoned=((1, "old1"), (0, "old0")))),
    )
    return header(STAMP_MS, V11) + b"".join(encode_group(orders.order_group(step)) for step in steps)


def shifted_entry() -> bytes:
    """Return an entry of cluster version 11 that advances a group's time, and gives slots to a shard that is behind."""
    ahead_ms = STAMP_MS + 90_000
    steps = (
        orders.AdvanceTime(ahead_ms),
        orders.Enlist(0, Directory(1, (Shard(0, "c0"), Shard(1, "c1")))),
        orders.Freeze(0, 9, 1),
        orders.Give(ahead_ms, 1, shift_ms=-60_000),
    )
    return header(STAMP_MS, V11) + b"".join(encode_group(orders.order_group(step)) for step in steps)


def write_snapshot_after(path: Path, entry: bytes) -> None:
    machine = StateMachine()
    machine.apply(10, entry)
    write_machine_snapshot(path, machine)


def write_transaction_snapshot(path: Path, version: int = V10) -> None:
    write_snapshot_after(path, transaction_entry(version))


def read_transaction_entry(path: Path) -> Any:
    machine = StateMachine()
    results = machine.apply(10, path.read_bytes())
    outcomes = [msgspec.msgpack.decode(result, type=two_phase.Outcome) for result in results[3:-2]]
    return {
        "results": [*map(_outcome_text, (*outcomes, *results[-2:]))],
        "keys": list(as_json(machine.keyspace)),
        "transactions": _transactions(machine),
    }


def _transactions(machine: StateMachine) -> Any:
    state = machine.transactions
    replies = [assemble(item.layout, {0: item.replies, 1: [b":1\r\n"]}) for item in state.decisions.values()]
    rows = (*state.prepared.values(), *state.decisions.values(), *replies, *state.outcomes.by_origin.items())
    sums = (*state.decided_sums.items(), *state.committed_sums.items())
    return [*map(repr, (*rows, *state.decided.items(), *state.committed.items(), *sums, *state.trials.values()))]


def write_shard_snapshot(path: Path) -> None:
    machine = StateMachine()
    write_shard_orders(path)
    machine.apply(10, path.read_bytes())
    writer = SnapshotStore(str(path.parent)).begin(SnapshotMeta(10, 4, wrap(MEMBERS, b"\x01")))
    writer.write(b"".join(machine.dump()))
    (path.parent / writer.commit().name).rename(path)


def tiered_machine() -> StateMachine:
    """Return a machine with one value in memory and a cold value of every type, one with a TTL and two in an index."""
    strings = ("SET hot 1", "SET text value PX 9000")
    rows = (*strings, "RPUSH list a b", "SADD set 1 x", "HSET hash f v", "ZADD zset 0.5 m", *STREAM, *DOCUMENTS)
    machine = StateMachine()
    machine.apply(9, header(STAMP_MS, V7) + encode_group(plain_group(*(row.encode().split() for row in rows))))
    machine.apply(10, header(STAMP_MS, V8))  # a consumer of version 8 would need keyspace format 5
    cold = [b"zset", b"users:2", b"text", b"stream", b"set", b"list", b"hash", b"users:1"]
    assert machine.keyspace[0].spill(ColdStore(MemoryEngine()), cold) == len(cold)
    return machine


def history_machine() -> StateMachine:
    """Return a state whose history has a baseline, values with and without a deadline, a gap and a deletion."""
    machine = StateMachine()
    steps = (
        ("SET user:1 old", "HSET user:2 name Ada", "SET other 1"),
        ("HISTORY.KEEP user: AGE 3600", "HISTORY.KEEP none: BYTES 2048"),
        ("SET user:1 new EX 100", "SETRANGE user:3 70000 x"),
        ("DEL user:2 user:3",),
    )
    for index, lines in enumerate(steps, 7):
        group = plain_group(*(line.encode().split() for line in lines))
        machine.apply(index, header(STAMP_MS + index, V9) + encode_group(group))
    return machine


def machine_with_commit_times() -> StateMachine:
    """Return a shard with history, which has committed a part and decided another transaction."""
    machine, part = history_machine(), two_phase.Part(0, [[b"SET", b"user:1", b"part"]])
    first, second = (marked(two_phase.TransactionId(b"origin11", number, STAMP_MS)) for number in (1, 2))
    groups = (
        orders.order_group(orders.Enlist(0, Directory(1, (Shard(0, "c-0"), Shard(1, "c-1"))))),
        two_phase.transaction_group(two_phase.Prepare(first, 1, part, 2, 1, 1200)),
        two_phase.transaction_group(two_phase.Commit(first, (1000 * (STAMP_MS + 25), STAMP_MS + 25))),
        two_phase.transaction_group(
            two_phase.Decide(second, 1, part, 2, (1,), encode_layout([b"+OK\r\n"], is_multi=False))
        ),
    )
    for at, group in enumerate(groups, 1):
        machine.apply(10 + at, header(STAMP_MS + 10 * at, V11) + encode_group(group))
    return machine


def machine_with_trimmed_part() -> StateMachine:
    machine = machine_with_commit_times()
    History.attach(machine.keyspace).reclaim(1 << 20)
    return machine


def branched_machine() -> StateMachine:
    """Return a state with a branch of a branch, whose keys, order and deadlines differ from their parents'."""
    machine = StateMachine()
    steps = (
        (0, "MSET {a}1 x {a}2 y {a}3 z", "SET ttl v EX 100", "RPUSH list a", "JSON.INDEX ADD users $.age"),
        (0, "BRANCH.CREATE one", "SET {a}3 parent"),
        (15, "DEL {a}1", "SET {a}1 x", "PERSIST ttl", "RPUSH list b", "BRANCH.CREATE two"),
        (14, "SET new v EX 200", "DEL list"),
    )
    for index, (database, *lines) in enumerate(steps, 7):
        data = b"".join(encode_command(line.encode().split()) for line in lines)
        machine.apply(index, header(STAMP_MS + index, V9) + encode_group(Group(PLAIN, database, len(lines), data)))
    return machine


def machine_with_restored_branch() -> StateMachine:
    """Return a state whose branch has a key from BRANCH.RESTORE, and one from another command."""
    machine, writes = (
        StateMachine(),
        plain_group([b"BRANCH.RESTORE", b"a", b"0", IMPORTED_SERIES], [b"SET", b"b", b"1"]),
    )
    groups = plain_group([b"BRANCH.CREATE", b"one"]), writes._replace(database=15)
    machine.apply(1, header(STAMP_MS, V11) + b"".join(map(encode_group, groups)))
    return machine


def machine_with_reserved_copies() -> StateMachine:
    """Return a state whose limits name a branch, and whose growth includes what that branch has copied."""
    machine = StateMachine()
    limits = ceiling_group(0, 1 << 20), jobs_group(JobLimits(False, (), 0, 0, 1 << 20, 9))
    created = (plain_group(b"SADD set a b".split(), b"BRANCH.CREATE b DB 5".split()),)
    for index, groups in enumerate((created, (*limits, plain_group(b"SADD set c".split())._replace(database=5))), 9):
        machine.apply(index, header(STAMP_MS, V11) + b"".join(map(encode_group, groups)))
    return machine


def machine_with_relatives() -> StateMachine:
    """Return a state whose second branch shares with the first what their parent has replaced."""
    machine = StateMachine()
    lines = b"SADD {t}set a; SET {t}k old PX 500; BRANCH.CREATE a; BRANCH.CREATE b; SET {t}k new; SADD {t}set b"
    groups = (
        plain_group(*map(bytes.split, lines.split(b";"))),
        plain_group(b"SET {t}own 1".split())._replace(database=14),
    )
    machine.apply(10, header(STAMP_MS, V11) + b"".join(map(encode_group, groups)))
    return machine


def hooked_machine(version: int = V9, caller: bytes = b"0123:7") -> StateMachine:
    """Return a state with a hook of a restricted user, a schema, and a failure."""
    machine = StateMachine()
    commands = [
        [b"FUNCTION", b"LOAD", b"#!lua name=lib\nredis.register_function('f', function() redis.call('DEL', 'x') end)"],
        [b"RAFT.AS", b"~s* +@all", caller, *b"HOOK.ADD count s* AFTER f ON XADD SET".split()],
        [b"SCHEMA.SET", b"numbers", b"n:*", b'{"type":"integer"}'],
        b"XADD s 1-1 f v".split(),
    ]
    machine.apply(10, header(STAMP_MS, version) + encode_group(plain_group(*commands)))
    return machine


def version_10_batch() -> bytes:
    """Return an entry that pauses background jobs, claims a database, and runs the writes of a plugin call."""
    call = [[b"SET", b"n:1", b"1"], [b"SET", b"n:2", b"2"], [ALL_OR_NOTHING]]
    groups = (
        jobs_group(JobLimits(is_paused=True, admitted=((0, 0x0123456789ABCDEF),), pending_bytes_max=4096)),
        claim_group(b"n1", [2, 5]),
        Group(TXN, 3, len(call), encode_commands(call)),
    )
    return header(STAMP_MS, V10) + b"".join(map(encode_group, groups))


def version_10_machine() -> StateMachine:
    """Return a state with job limits, used databases, a paused history rule, and a schema of each dialect."""
    machine = StateMachine()
    old = plain_group(b"SET user:1 Ada".split(), b'SCHEMA.SET old a:* {"pattern":"^.$"}'.split())
    new = plain_group(b"HISTORY.KEEP user:".split(), b'SCHEMA.SET new b:* {"pattern":"^.$"}'.split())
    machine.apply(8, header(STAMP_MS, V9) + encode_group(old))
    machine.apply(9, version_10_batch())
    machine.apply(10, header(STAMP_MS, V10) + encode_group(new))
    return machine


def machine_with_lineage() -> StateMachine:
    """Return a state with two epochs, of which the second has begun a timeline."""
    machine, lineage = StateMachine(), Lineage()
    for epoch in (Epoch("e1", 1, 3, 0, STAMP_MS, "here", 60_000), Epoch("e2", 2, 9, 7, STAMP_MS + 5, "there", 1000)):
        lineage = lineage.begin(INCARNATION, epoch)
    change = machine.lineage.change_to(lineage.fork("t2", Fork(7, STAMP_MS + 5)))
    machine.apply(10, header(STAMP_MS, V11) + encode_group(change))
    return machine


def machine_with_more_databases() -> StateMachine:
    """Return a state with 256 databases, and a key in the last."""
    machine = StateMachine()
    write = Group(PLAIN, 255, 1, encode_command([b"SET", b"last", b"database"]))
    machine.apply(10, header(STAMP_MS, V10) + encode_group(count_group(256)) + encode_group(write))
    return machine


def search_machine() -> StateMachine:
    """Return a state with a search index of each format, and with added fields, aliases and synonyms."""
    machine = StateMachine()
    later = (
        "FT.ALTER books SCHEMA ADD shop GEO",
        "FT.ALIASADD novels books",
        "FT.CREATE films LANGUAGE german FILTER @year>1950 NOHL SCHEMA title TEXT year NUMERIC area GEOSHAPE FLAT",
        "FT.SYNUPDATE films kinds film kino",
    )
    for index, version, lines in ((9, V9, SEARCH), (10, V10, later)):
        group = plain_group(*(line.encode().split() for line in lines))
        machine.apply(index, header(STAMP_MS, version) + encode_group(group))
    return machine


def incarnation_orders() -> bytes:
    """Return an entry with a directory that has the incarnation of one of its two shards."""
    directory = Directory(1, (Shard(0, "c0", incarnation=INCARNATION), Shard(1, "c1")), id="sharded")
    return header(STAMP_MS, V10) + encode_group(orders.order_group(orders.Enlist(1, directory)))


def write_incarnation_snapshot(path: Path) -> None:
    machine = StateMachine()
    machine.apply(10, incarnation_orders())
    write_machine_snapshot(path, machine)


def machine_with_every_type() -> StateMachine:
    machine = StateMachine()
    rows = (
        *("SET text value", "RPUSH list a b", "SADD set 1 x", "HSET plain f v g -1", "HSET hash f v g -1"),
        *("ZADD zset 3 o -inf m", *FIELD_TTLS, *RELEASED_ENTRIES, *DOCUMENTS, *VECTORS, *TIME_SERIES, *PROBABILISTIC),
        *('JSON.SET users:2 $.a [[1,2,3,4,5],"abcdefghijklmnopqrstuvwxyz",{"b":[null]},1]', "EXPIRE list 50"),
    )
    machine.apply(10, header(STAMP_MS, V11) + encode_group(plain_group(*(row.encode().split() for row in rows))))
    return machine


def machine_with_long_stream(entries: int = 210) -> StateMachine:
    machine = StateMachine()
    rows = [f"XADD stream {1 + n // 3}-{n % 3} field{n // 150} value{n}" for n in range(entries)] + ["XDEL stream 40-1"]
    machine.apply(10, header(STAMP_MS, V11) + encode_group(plain_group(*(row.encode().split() for row in rows))))
    return machine


def write_snapshot_with_stored_blocks(path: Path) -> None:
    write_machine_snapshot(path, machine_with_long_stream(), large_bytes=0)


def write_snapshot_in_pieces(path: Path) -> None:
    with mock.patch("raftkv.documents.pieces.PIECE_BYTES", 40):
        write_machine_snapshot(path, machine_with_every_type(), large_bytes=0)


def write_machine_snapshot(path: Path, machine: StateMachine, **options: int) -> None:
    writer = SnapshotStore(str(path.parent)).begin(SnapshotMeta(10, 4, wrap(MEMBERS, b"\x01")))
    writer.write(b"".join(machine.dump(**options)))
    (path.parent / writer.commit().name).rename(path)


def write_batch(path: Path, version: int) -> None:
    """Write one batch entry with commands that are allowed from ``version`` on."""
    if version == V10:
        path.write_bytes(version_10_batch())
        return
    if version == V9:
        session = bytes(range(SESSION_ID_BYTES))
        load = control_group(PLUGINS, b"ADD", b"plugin", b"module", b"function")
        call = encode_command([b"INCR", b"calls"]) + encode_command([RESULT, b":1\r\n"])
        requests = (
            load._replace(run=SessionRequest(session, 1, 0)),
            Group(TXN, 0, 2, call, run=SessionRequest(session, 2, 1)),
        )
        path.write_bytes(header(STAMP_MS, V9) + b"".join(map(encode_group, requests)))
        return
    if version == 4:
        path.write_bytes(header(STAMP_MS, 4) + encode_group(FORWARDED_BATCH))
        return
    if version == 3:
        script = [b"RAFT.AS", b"~a* resetchannels -@all +get", b"0123:7", b"EVAL", b"return 1", b"0"]
        path.write_bytes(header(STAMP_MS, 3) + encode_group(plain_group(script)) + encode_group(NEW_USERS))
        return
    argv = [b"SET", b"text", b"value"] if version == 1 else [b"SETBIT", b"bits", b"7", b"1"]
    path.write_bytes(header(STAMP_MS, version) + b"".join(plain(0, 1, [encode_command(argv)])))


def write_eventual(path: Path) -> None:
    """Write an eventual log entry and snapshot with every kind of operation, each as one line of hexadecimal."""
    store = Store(bytes(range(6)), lambda: STAMP_MS)
    store.format = raftkv.eventual.disk_format.VERSION
    store.open(1)
    records: list[bytes] = []
    runner = EventualRunner(store, lambda found: records.extend(raw for _, _, raw in found), strict=False)
    store.keyspace.now_ms = store.clock.now_ms
    rows = (
        "SET text value PX 1000",
        "SET n 5",
        "INCRBY n 3",
        "SET n 1",
        "INCRBYFLOAT n 0.5",
        "RPUSH list a b c",
        "LPUSH list z",
        "LREM list 1 a",
        "SADD set x y",
        "SREM set x",
        "HSET hash f 1 g 2",
        "HINCRBY hash f 4",
        "ZADD zset 1.5 m inf n",
        "ZINCRBY zset 0.1 m",
        "EXPIRE hash 100",
        "HSET hash g 3",
        "PERSIST text",
        "RENAME set renamed",
        "SET gone 1",
        "INCR gone",
        "DEL gone",
        "SADD many " + " ".join(map(str, range(20))),
        "DEL many",
    )
    for number, row in enumerate(rows):
        runner.run(Context(store.keyspace, 1, number), [row.encode().split()])
        runner.finish(1)
    with mock.patch.object(raftkv.eventual.disk_format, "CELLS", 2):  # so that values span several chunks
        snapshot = b"".join(dump(store))
    runner.run(Context(store.keyspace, 1, 0), [[b"FLUSHDB"]])
    runner.finish(1)
    records.insert(0, STRIPE_MARK + encode(StripeState(0, [], [])))
    records.insert(0, CHUNK_MARK + encode(Chunk(bytes(6), 0, 0, [], [], [], [])))
    path.write_text(f"{encode_entry(records).hex()}\n{snapshot.hex()}\n", encoding="ascii")


# ---------------------------------------------------------------- reading
def read_log(path: Path) -> Any:
    """Decode every record of a log. The test checks the recovered state separately."""
    found = []
    for name, item, body in records(str(path), FILES):
        row: dict[str, Any] = {
            "segment": name,
            "kind": KIND_NAMES[item.kind],
            "term": item.term,
            "index": item.entry_index,
        }
        row |= {"flags": item.flags, "bytes": len(body), "body": hashlib.sha256(body).hexdigest()}
        found.append(row | (explain(body, item.entry_index) if item.kind == ENTRY else {}))
    return found


def read_snapshot(path: Path) -> Any:
    loaded = load_snapshot(str(path))
    machine = loaded.machine
    assert loaded.configuration is not None
    sessions = {
        item.hex(): [found.ttl_ms, found.used_ms, found.acknowledged, sorted(found.replies)]
        for item, found in machine.sessions.by_id.items()
    }
    waiting = [
        [
            command.origin.decode(),
            command.client,
            command.sequence,
            *command.since,
            *(word[:100].decode() for word in command.argv or command.reply or ()),
        ]
        for places in machine.blocked.by_origin.values()
        for command in places.values()
    ]
    scripts, functions = machine.keyspace.library.state()
    found = {
        "eventual": list(machine.eventual),
        "waiting": waiting,
        "users": _users(machine.users.table),
        "memory": {name.decode(): value.decode() for name, value in machine.memory.settings.items()},
        "full": machine.memory.full,
        "job_limits": msgspec.to_builtins(machine.memory.job_limits and machine.memory.job_limits.fields),
        "written_databases": sorted(machine.keyspace.use.written),
        "claimed_databases": {node.decode(): numbers for node, numbers in machine.keyspace.use.claims.items()},
        "indexes": [b" ".join(argv).decode() for argv in index_commands(machine.keyspace[0])],
        "search_indexes_of_format_2": [
            item.name.decode()
            for item in definitions_of(machine.keyspace[0].collections)
            if not isinstance(item, Definition) and item.format == 2
        ],
        "scripts": [[name.decode(), text.decode(), passes] for name, text, passes in scripts],
        "receipts": {name.hex(): item.hex() for name, item in machine.idempotency.by_name.items()},
        "cluster_version": machine.cluster_version if machine.cluster_version >= V4 else None,
        "quarantine": [
            [strikes.name.decode(), strikes.width, strikes.count, strikes.until_ms]
            for strikes in machine.quarantine.strikes.values()
        ],
        "plugins": {
            name.decode(): [plugin.module.hex(), [*map(bytes.decode, plugin.functions)], plugin.digest.hex()]
            for name, plugin in machine.plugins.by_name.items()
        },
        "lineage": json.loads(msgspec.json.encode(machine.lineage.current)) if machine.lineage.packed() else None,
        "staged_values": machine.transactions.staged.all and read_staged_values(machine),
        "kept_replies": machine.blocked.unconfirmed_bytes and read_kept_replies(machine),
        "forgotten": {shard.hex(): name.hex() for shard, name in machine.catalog._state.forgotten.items()},
        "origins": machine.origins.last,
        "shards": _shard_state(machine),
        "placement": _placement(machine),
        "history": _history(machine),
        "hooks": _hooks(machine),
        "transactions": _transactions(machine),
        "functions": [[name.decode(), text.decode()] for name, text in functions],
    }
    return {
        "index": loaded.meta.index,
        "term": loaded.meta.term,
        "last_entry": loaded.last_entry.hex(),
        "members": members(loaded.configuration),
        "state": [machine.index, machine.stamp_ms, machine.digest()[0]],
        "sessions": sessions,
        "watches": [[database, key.decode()] for database, key in machine.watches.by_key],
        "alarms": [list(alarm) for alarm in machine.alarms.active],
        "keys": list(as_json(loaded.keyspace)),
    } | {name: value for name, value in found.items() if value}


def read_shard_orders(path: Path) -> Any:
    """Apply the orders to a new shard, and describe the result."""
    machine = StateMachine()
    results = machine.apply(10, path.read_bytes())
    found = {"history": _history(machine), "placement": _placement(machine)}
    return {
        "results": json.loads(json.dumps(results, default=repr)),
        "shards": _shard_state(machine),
        "keys": list(as_json(machine.keyspace)),
        "receipts": {name.hex(): item.hex() for name, item in machine.idempotency.by_name.items()},
    } | {name: value for name, value in found.items() if value}


def _placement(machine: StateMachine) -> Any:
    state, rules = machine.placing, machine.keyspace.placement.rules
    return state.packed() and [state.revision, state.unmovable_until_ms, *map(repr, rules)]


def _history(machine: StateMachine) -> Any:
    history = History.find(machine.keyspace)
    rules = [] if history is None else history.rules(0)
    return [
        [repr(RuleHeader(*rule.header())).replace(", passed=(0, 0)", ""), *map(repr, rule.all_versions())]
        for rule in rules
    ]


def _hooks(machine: StateMachine) -> Any:
    table = HookTable.find(machine.keyspace)
    if table is None:
        return None
    rows = *table.hooks.items(), *table.failures.latest, *table.failures.counts.items()
    return [repr(row).replace(", user=''", "") for row in rows]


def _shard_state(machine: StateMachine) -> Any:
    state = machine.shards
    if state.directory_number is None:
        return None
    return msgspec.to_builtins([state.number, state.directory, state.map.ranges(), state.outgoing, state.incoming])


def _users(roster: UserTable) -> Any:
    return [
        [roster.revision, format_user(name, user).decode(), user.secret.hex()] for name, user in roster.users.items()
    ]


def read_identity(path: Path) -> Any:
    folder = path.with_suffix(".d")
    folder.mkdir()
    (folder / "identity").write_bytes(path.read_bytes())
    with DataDirectory.open_stopped(str(folder)) as directory:
        return {name: value for name, value in directory.identity._asdict().items() if value}


def read_backup(path: Path) -> Any:
    with contextlib.closing(FILES.open_read(str(path))) as file:
        backup = Backup(file)
        summary = StateSummary()
        for piece in backup:
            summary.feed(piece)
        origin = backup.info.origin
        found: dict[str, Any] = {
            "origin": [origin.cluster_id, origin.node_id, origin.index, origin.term],
            "summary": list(summary.finish()),
        }
        if origin.eventual is not None:
            view = store_from_snapshot(backup.eventual_content(), STAMP_MS).views[1]
            keys = [[key.decode(), view.expire_at(key), repr(_plain(view.get(key)))] for key in sorted(view.keys())]
            found["eventual"] = [origin.eventual.databases, origin.eventual.keys, origin.eventual.missing, keys]
        return found


def read_archived(path: Path) -> Any:
    with contextlib.closing(FILES.open_read(str(path))) as file:
        return [
            [entry.index, entry.term, entry.stamp_ms, hashlib.sha256(entry.payload).hexdigest()]
            for entry in read_entries(file)
        ]


def read_eventual(path: Path) -> Any:
    entry, snapshot = (bytes.fromhex(line) for line in path.read_text(encoding="ascii").splitlines())
    found = []
    for read, data in ((replay, entry), (load, [snapshot])):
        store = Store(b"reader", lambda: STAMP_MS)
        read(store, data)
        view = store.open(1)
        store.keyspace.now_ms = STAMP_MS
        keys = sorted(view.keys())
        found.append(
            {
                "seen": sorted({stamp.hex() for vector in store.seen for stamp in vector.values()}),
                "keys": [[key.decode(), view.expire_at(key), repr(_plain(view.get(key)))] for key in keys],
            }
        )
    return found


def _plain(value: Any) -> Any:
    return value if isinstance(value, bytes) else list(value.items()) if hasattr(value, "items") else list(value)


@contextlib.contextmanager
def _temporary_directory() -> Iterator[DataDirectory]:
    with (
        tempfile.TemporaryDirectory() as folder,
        DataDirectory.open(folder, node_id="n1", cluster_id="c-äö", new_disk_id="disk1") as directory,
    ):
        yield directory


def write_copied(path: Path) -> None:
    with _temporary_directory() as directory:
        directory.record_copy(70)
        shutil.copy(Path(directory.path, "copied"), path)


def read_copied(path: Path) -> Any:
    with _temporary_directory() as directory:
        shutil.copy(path, Path(directory.path, "copied"))
        return {"copied_at": directory.copied_at}


def write_progress(path: Path) -> None:
    content = bytearray(apply_progress.EMPTY)
    progress = apply_progress.ApplyProgress(content)
    progress.finish(6)
    progress.start(7)
    progress.step(7, 1, -1)
    progress.make_promise(apply_progress.Promise(5, 3, 1, 0, 2))
    path.write_bytes(content)


def read_progress(path: Path) -> Any:
    progress = apply_progress.ApplyProgress(bytearray(path.read_bytes()))
    return {"finished": progress.finished, "interrupted": progress.interrupted(), "promise": progress.promise._asdict()}


BOOT_ID = b"6f1c2a0e-5b7d-4c39-9e84-0d2f7a61b3c5"
INODE = b" 4711 "
"""Stands for the inode of ``apply-progress``, which differs in every directory."""


def _inode_in(folder: str) -> bytes:
    return b" %d " % Path(folder, apply_progress.FILE_NAME).stat().st_ino


def write_boot(path: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        apply_progress.ApplyProgress.open(folder, BOOT_ID).mark_complete_after(70)
        path.write_bytes(Path(folder, apply_progress.BOOT_FILE_NAME).read_bytes().replace(_inode_in(folder), INODE))


def read_boot(path: Path) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, apply_progress.FILE_NAME).write_bytes(apply_progress.EMPTY)
        Path(folder, apply_progress.BOOT_FILE_NAME).write_bytes(path.read_bytes().replace(INODE, _inode_in(folder)))
        return {"complete_after": apply_progress.ApplyProgress.open(folder, BOOT_ID).complete_after}


def write_catalog_orders(path: Path) -> None:
    library = b"#!lua name=lib\nredis.register_function('f', function() return 1 end)"
    sent = (
        catalog.Run(2, [b"FUNCTION", b"LOAD", library]),
        catalog.Run(0, [b"FUNCTION", b"DELETE", b"lib"]),
        catalog.AddScripts(3, [b"return 1"]),
        catalog.Copy(9, None, {"ada": ADA}, [(b"lib", library)], [[], [Definition(b"users", b"u:", b"$.age")]]),
    )
    path.write_bytes(header(STAMP_MS, V7) + b"".join(encode_group(catalog.catalog_group(order)) for order in sent))


def write_extended_copy(path: Path, machine: StateMachine) -> None:
    content = machine.catalog.content()._replace(revision=9)
    content.extensions.pop(History.name, None)  # its rules have their own sample: see write_history_orders
    (*_, copy) = content.orders_after(None)
    path.write_bytes(header(STAMP_MS, machine.cluster_version) + encode_group(catalog.catalog_group(copy)))


def write_run_as_version_9(path: Path) -> None:
    order = catalog.Run(0, b"SCHEMA.SET any a:* {}".split(), as_version_9=True)
    path.write_bytes(header(STAMP_MS, V10) + encode_group(catalog.catalog_group(order)))


def write_session_runs(path: Path) -> None:
    """The retry gets the stored reply, and only the third order finds that the library exists."""
    runs = (
        catalog.Run(0, [b"FUNCTION", b"LOAD", LIBRARY], is_strict=True, request=name) for name in (b"a", b"a", b"b")
    )
    path.write_bytes(header(STAMP_MS, V11) + b"".join(encode_group(catalog.catalog_group(order)) for order in runs))


def write_plugin_orders(path: Path) -> None:
    machine, change = StateMachine(), catalog.ChangePlugins([b"ADD", b"p", b"module", b"f"], b"request")
    for index, group in enumerate(
        (orders.order_group(orders.Enlist(0, Directory())), catalog.catalog_group(change)), 1
    ):
        machine.apply(index, header(STAMP_MS, V11) + encode_group(group))
    sent = change, *machine.catalog.content().orders_after(None)
    path.write_bytes(header(STAMP_MS, V11) + b"".join(encode_group(catalog.catalog_group(order)) for order in sent))


def write_snapshot_with_forgotten_replies(path: Path) -> None:
    """The catalog has kept the reply to the last request, and dropped those to requests from two shards."""
    groups = [orders.order_group(orders.Enlist(0, Directory()))]
    for sequence, shard in enumerate((1, 2, 1, 2), 1):
        name = catalog.request_name(shard, SessionRequest(bytes(range(16)), sequence, 0))
        run = catalog.Run(0, [b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY], is_strict=True, request=name)
        groups.append(catalog.catalog_group(run))
    with mock.patch.object(catalog, "REPLIES_MAX", 1):
        write_snapshot_after(path, header(STAMP_MS, V11) + b"".join(map(encode_group, groups)))


def write_settings_orders(path: Path) -> None:
    change = configure_group({"notify_keyspace_events": "KEA", "maxmemory_policy": "allkeys-lru"})
    machine = StateMachine()
    machine.apply(1, header(STAMP_MS, V11) + encode_group(change))
    (*_, copy) = machine.catalog.content()._replace(revision=9).orders_after(None)
    path.write_bytes(header(STAMP_MS, V11) + encode_group(change) + encode_group(catalog.catalog_group(copy)))


def read_catalog_orders(path: Path) -> Any:
    """Apply the orders on shard 0 and on another shard. Each refuses those meant for the other."""
    found = []
    for number in (0, 1):
        machine = StateMachine()
        machine.apply(1, header(STAMP_MS, V7) + encode_group(orders.order_group(orders.Enlist(number, Directory()))))
        machine.apply(2, path.read_bytes())
        content = machine.catalog.content()._asdict() | {"scripts": [*machine.keyspace.library.scripts.values()]}
        for added in ("needs_version_10", "plugins", "branches"):
            if not content[added]:
                del content[added]
        if not content["settings"]:
            del content["settings"]
        else:
            content["parts"] = {
                name: machine.components[name.encode()].packed().hex() for name in ("settings", "memory")
            }
        hooks = {"hooks": _hooks(machine)} if content.pop("extensions") else {}
        found.append({"packed": machine.catalog.packed().hex(), **msgspec.to_builtins(content), **hooks})
    return found


def write_manifest(path: Path) -> None:
    part = manifest.Part(0, "shard-0.backup", "c-0", 70, 2, ((0, 16383),), commits=("0123456789abcdef-7",))
    path.write_bytes(manifest.encode_manifest(manifest.Manifest(manifest.FORMAT_VERSION, (part,), STAMP_MS)))


def read_configuration(path):
    fields = msgspec.json.decode(msgspec.json.encode(Configuration.decode(path.read_bytes(), 9)))
    return {name: value for name, value in fields.items() if value or name not in {"desired", "permit"}}


READERS = {
    "eventual": read_eventual,
    "users": lambda path: _users(files.read_user_cache(path)),
    "log": read_log,
    "snapshot": read_snapshot,
    "identity": read_identity,
    "copied": read_copied,
    "backup": read_backup,
    "entries": read_archived,
    "abort": lambda path: explain(path.read_bytes(), 9),
    "catalog": read_catalog_orders,
    "configuration": read_configuration,
    "manifest": lambda path: msgspec.to_builtins(manifest.read_manifest(path)),
    "progress": read_progress,
    "boot": read_boot,
    "orders": read_shard_orders,
    "transactions": read_transaction_entry,
    "packed": read_packed_entry,
    "pops": read_pops_entry,
    "replies": lambda path: read_kept_replies(machine_with_kept_replies(path.read_bytes())),
    "staged": lambda path: read_staged_values(machine_with_staged_values(path.read_bytes())),
    "batch": lambda path: explain(path.read_bytes(), 1),
}
"""The reader for each golden file, keyed by the first word of its name."""


def current() -> Iterator[tuple[str, Any]]:
    """Yield (file name, writer function) for each format that the current code writes."""
    # A log without a salt is still written in format 1.
    yield "log-1", lambda path: write_log(path, lz4=False)
    yield "log-1-lz4", lambda path: write_log(path, lz4=True)
    log = persistence.segment.FORMAT_VERSION
    yield f"log-{log}", lambda path: write_log(path, lz4=False, salt=0x5A17 << 40)
    yield f"log-{log}-lz4", lambda path: write_log(path, lz4=True, salt=0x5A17 << 40)
    yield f"snapshot-1-state-{state_version(state())}", write_snapshot
    # Only the codecs other than zstd need the newer file format.
    for codec in persistence.snapshot_file.CODECS:
        name = f"snapshot-{persistence.snapshot_file.FORMAT_VERSION}-state-{state_version(state())}-{codec}"
        yield name, lambda path, item=codec: write_snapshot(path, codec=item)
    # Newer state formats, and identity format 2, are written only when the content requires them.
    clear_alarm = Group(ALARM, 0, 1, encode_command([b"CLEAR", b"n2", b"NOSPACE"]))
    blocked = block_group(b"n1/0123", 7, 1, 1500, 0, [b"BLPOP", b"queue", b"other", b"1.5"])
    served = block_group(b"n1/0123", 8, 3, 0, 0, [b"BRPOP", b"list", b"0"])
    for cluster_version, more in (
        (1, [modes_group([5])]),
        (2, [modes_group([5]), clear_alarm, plain_group(*SCRIPTS), blocked, served]),
        (3, [NEW_USERS]),
        (4, [NEW_USERS, FORWARDED_BATCH]),
    ):
        version = state_version(state(*more, cluster_version=cluster_version))
        name = f"snapshot-1-state-{version}"
        yield name, lambda path, more=more, item=cluster_version: write_snapshot(path, *more, cluster_version=item)
    streams = plain_group(*(row.encode().split() for row in STREAM))
    name = f"snapshot-1-state-{state_version(state())}-keys-2"
    yield name, lambda path: write_snapshot(path, streams)  # has no streams: the alarm rejects the commands
    yield f"{name}-streams", lambda path: write_snapshot(path, clear_alarm, streams)
    yield (
        f"snapshot-1-state-{state_version(state())}-keys-3",
        lambda path: write_snapshot(path, clear_alarm, plain_group(*(row.encode().split() for row in DOCUMENTS))),
    )
    memory = (
        evict_group(0, [b"text", b"binary"], 0, expiring=True),
        settings_group({"maxmemory": "75%"}),
        full_group(full=True),
    )
    yield "snapshot-1-state-5-memory", lambda path: write_snapshot(path, *memory)
    named = idempotent_group(
        b"ada", b"name", b"print", [[b"LPOP", b"list"]], database=0, proto=2, window_ms=600_000, capacity=1 << 20
    )
    yield "snapshot-1-state-5-receipts", lambda path: write_snapshot(path, named)
    yield "snapshot-1-state-6-shards", write_shard_snapshot
    yield f"snapshot-1-state-6-keys-{COLD_VERSION}", lambda path: write_machine_snapshot(path, tiered_machine())
    hashes = plain_group(*(row.encode().split() for row in FIELD_TTLS))
    yield "snapshot-1-state-6-keys-5", lambda path: write_snapshot(path, clear_alarm, hashes, cluster_version=V8)
    vectors = plain_group(*(row.encode().split() for row in VECTORS))
    yield (
        "snapshot-1-state-6-keys-5-vectors",
        lambda path: write_snapshot(path, clear_alarm, vectors, cluster_version=V8),
    )
    series = plain_group(*(row.encode().split() for row in TIME_SERIES))
    name = "snapshot-1-state-6-keys-5-timeseries"
    yield name, lambda path: write_snapshot(path, clear_alarm, series, cluster_version=V8)
    released = plain_group(*(row.encode().split() for row in RELEASED_ENTRIES))
    yield (
        "snapshot-1-state-6-keys-5-streams",
        lambda path: write_snapshot(path, clear_alarm, released, cluster_version=V8),
    )
    search = plain_group(*(row.encode().split() for row in SEARCH))
    yield "snapshot-1-state-6-keys-5-search", lambda path: write_snapshot(path, clear_alarm, search, cluster_version=V8)
    yield f"snapshot-1-state-6-keys-{EXTENSIONS_VERSION}", lambda path: write_machine_snapshot(path, history_machine())
    yield "snapshot-1-state-6-keys-6-branches", lambda path: write_machine_snapshot(path, branched_machine())
    yield "snapshot-1-state-6-keys-6-hooks", lambda path: write_machine_snapshot(path, hooked_machine())
    yield f"snapshot-1-state-6-keys-{FULL_SEARCH_VERSION}", lambda path: write_machine_snapshot(path, search_machine())
    imported = plain_group([b"RESTORE", b"imported", b"0", IMPORTED_SERIES])
    name = "snapshot-1-state-6-keys-7-timeseries"
    yield name, lambda path: write_snapshot(path, clear_alarm, imported, cluster_version=V10)
    counting = plain_group([b"RESTORE", b"imported", b"0", COUNTING_SERIES])
    name = "snapshot-1-state-6-cluster-11-timeseries"
    yield name, lambda path: write_snapshot(path, clear_alarm, counting, cluster_version=V11)
    sketches = plain_group(*(row.encode().split() for row in PROBABILISTIC))
    yield "snapshot-1-state-6-keys-7-probabilistic", lambda path: write_snapshot(path, sketches, cluster_version=V10)
    plugin = load_group(b"empty", b"\0asm\1\0\0\0", [b"f", b"g"], replace=False)
    yield "snapshot-1-state-6-plugins", lambda path: write_snapshot(path, plugin, cluster_version=V9)
    yield f"orders-{V7}", write_shard_orders
    yield f"transactions-{V10}", lambda path: path.write_bytes(transaction_entry())
    yield "snapshot-1-state-6-cluster-10-transactions", write_transaction_snapshot
    yield f"pops-{V11}", lambda path: path.write_bytes(pops_entry())
    yield f"transactions-{V11}", lambda path: path.write_bytes(transaction_entry(V11))
    yield "snapshot-1-state-6-cluster-11-transactions", lambda path: write_transaction_snapshot(path, V11)
    kept = kept_replies_entries()[1]
    yield f"replies-{V11}", lambda path: path.write_bytes(kept)
    name = "snapshot-1-state-6-cluster-11-replies"
    yield name, lambda path: write_machine_snapshot(path, machine_with_kept_replies(kept))
    yield f"staged-{V11}", lambda path: path.write_bytes(staged_entry())
    name = "snapshot-1-state-6-cluster-11-staged"
    yield name, lambda path: write_machine_snapshot(path, machine_with_staged_values(staged_entry()))
    for subject, name, entry in (
        ("placement", f"orders-{V11}-placement", placement_entry(unshards=False)),
        ("unsharded", f"orders-{V11}-unsharded", placement_entry(unshards=True)),
        ("balancing", f"orders-{V11}-balancing", balancing_entry()),
        ("spreading", f"orders-{V11}-spreading", spreading_entry()),
        ("abandoned", f"orders-{V11}-abandoned", abandoned_entry()),
        ("shifted", f"orders-{V11}-shifted", shifted_entry()),
        ("packed", f"packed-{V11}", packed_entry()),
        ("delegated", f"packed-{V11}-delegated", delegated_entry()),
    ):
        yield name, lambda path, entry=entry: path.write_bytes(entry)
        yield f"snapshot-1-state-6-cluster-11-{subject}", partial(write_snapshot_after, entry=entry)
    name = "snapshot-1-state-6-cluster-11-branches"
    yield name, lambda path: write_machine_snapshot(path, machine_with_reserved_copies())
    name = "snapshot-1-state-6-cluster-11-relatives"
    yield name, lambda path: write_machine_snapshot(path, machine_with_relatives())
    yield "snapshot-1-state-6-cluster-11-forgotten", write_snapshot_with_forgotten_replies
    yield f"orders-{V10}-history", write_history_orders
    yield f"orders-{V11}-history", write_shifted_history_orders
    yield f"orders-{V10}", lambda path: path.write_bytes(incarnation_orders())
    yield "snapshot-1-state-6-cluster-10", lambda path: write_machine_snapshot(path, version_10_machine())
    yield (
        "snapshot-1-state-6-cluster-10-databases",
        lambda path: write_machine_snapshot(path, machine_with_more_databases()),
    )
    yield "snapshot-1-state-6-cluster-10-shards", write_incarnation_snapshot
    yield "snapshot-1-state-6-cluster-11", lambda path: write_machine_snapshot(path, machine_with_lineage())
    yield (
        "snapshot-1-state-6-cluster-11-parts",
        lambda path: write_machine_snapshot(path, machine_with_commit_times()),
    )
    yield (
        "snapshot-1-state-6-cluster-11-parts-trimmed",
        lambda path: write_machine_snapshot(path, machine_with_trimmed_part()),
    )
    yield (
        "snapshot-1-state-6-cluster-11-restored",
        lambda path: write_machine_snapshot(path, machine_with_restored_branch()),
    )
    yield "snapshot-1-state-6-cluster-11-pieces", write_snapshot_in_pieces
    if FORM == "c":  # Python only reads the compact form
        yield "snapshot-1-state-6-cluster-11-blocks", write_snapshot_with_stored_blocks
    kinds = ("1", "1-log", "1-moving", "1-without-disk", str(persistence.directory.FORMAT_VERSION), "2-aside")
    for kind in kinds:
        yield f"identity-{kind}", lambda path, item=kind: write_identity(path, item)
    yield f"users-{files.VERSION}", lambda path: files.write_user_cache(path, UserTable(7, {"ada": ADA}))
    yield "copied-1", write_copied
    yield "backup-1", write_backup
    yield f"backup-{persistence.backup.FORMAT_VERSION}", lambda path: write_backup(path, eventual=True)
    yield f"entries-{persistence.entries.FORMAT_VERSION}", write_entries
    for version in range(1, raftkv.machine.batch.VERSION + 1):
        yield f"batch-{version}", lambda path, item=version: write_batch(path, item)
    fence = encode_group(Group(FENCE, 0, 0, b"", numbers=(7,))) + encode_group(plain_group([b"DEL", b"text"]))
    yield f"batch-{V11}-fence", lambda path: path.write_bytes(header(STAMP_MS, V11) + fence)
    yield f"abort-{aborts.VERSION}", lambda path: path.write_bytes(aborts.AbortRecord(7, Position(1, 2)).encode())
    yield f"catalog-{V7}", write_catalog_orders
    yield f"catalog-{V9}", lambda path: write_extended_copy(path, hooked_machine())
    yield f"catalog-{V10}", lambda path: write_extended_copy(path, version_10_machine())
    yield f"catalog-{V10}-run", write_run_as_version_9
    yield f"catalog-{V10}-search", lambda path: write_extended_copy(path, search_machine())
    yield f"catalog-{V11}", write_settings_orders
    yield f"catalog-{V11}-run", write_session_runs
    yield f"catalog-{V11}-plugins", write_plugin_orders
    yield f"catalog-{V11}-hooks", lambda path: write_extended_copy(path, hooked_machine(V11, b"user:default"))
    yield f"orders-{V11}-branches", write_branch_orders
    founded = Configuration(MEMBERS.members, removed=("d0",), incarnation=INCARNATION)
    yield "configuration-10", lambda path: path.write_bytes(founded.encode())
    piloted = founded.changed(SetDesired((("n1", "h1:1"), ("n4", "h4:4")))).changed(Permit("n2", "boot"))
    yield "configuration-10-autopilot", lambda path: path.write_bytes(piloted.encode())
    yield f"manifest-{manifest.FORMAT_VERSION}", write_manifest
    yield f"progress-{apply_progress.VERSION}", write_progress
    yield "boot-1", write_boot
    yield f"eventual-{raftkv.eventual.disk_format.VERSION}", write_eventual


if __name__ == "__main__":
    for name, write in current():
        if not (HERE / name).exists():
            write(HERE / name)
            with tempfile.TemporaryDirectory() as folder:
                copy = Path(folder) / name
                copy.write_bytes((HERE / name).read_bytes()) if (HERE / name).is_file() else copy.symlink_to(
                    HERE / name
                )
                text = json.dumps(READERS[name.partition("-")[0]](copy), indent=1, ensure_ascii=False)
            (HERE / f"{name}.expected").write_text(text + "\n", encoding="utf-8")
            print(f"wrote {name}")
