"""Runs the same commands on :mod:`raftkv.commands` and on redis-server, and compares every reply, including error
messages.
"""

from __future__ import annotations

import math
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from redis.lock import Lock

import raftkv.commands  # noqa: F401 -- registers the commands
from chaos.fuzz.spilling import EagerTier
from raftkv.commands.args import format_float
from raftkv.commands.registry import Context, lookup
from raftkv.errors import RaftKVError
from raftkv.protocol.replies import NIL_ARRAY, BigNumber, ByProtocol, Coordinate, NamedPairs, Pairs, SetReply, Verbatim
from raftkv.store.digest import StateDigest, digest_of
from raftkv.store.dump import dump
from raftkv.store.keyspace import Database, Keyspace, type_name
from raftkv.store.loader import load
from raftkv.store.rdb.payloads import decode_payload, has_valid_footer
from raftkv.store.rdb.rebuild import elements_of
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import LATEST
from tests.differential import resp
from tests.differential.oracles import REDIS_7, Oracle
from tests.differential.resp import Connection, WireReply
from tests.differential.vector_groups import vector_replies_match
from tests.ports import free_ports

START_TIMEOUT_S = 10
LINE_BREAKS = str.maketrans("\r\n", "  ")
"""Replaces line breaks in error messages with spaces, as both the RESP encoder and Redis do."""
LOCK_SCRIPTS = (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT)


# ------------------------------------------------------------------ the reference
@contextmanager
def redis_server(folder: Path, oracle: Oracle = REDIS_7) -> Iterator[int]:
    """Run a private redis-server on a free port, with default settings and no persistence, and yield the port."""
    binary = oracle.binary
    assert binary is not None
    [port] = free_ports(1)
    arguments = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(folder)]
    environment = os.environ | {"LC_ALL": "C"}  # SORT ALPHA depends on the locale
    with (folder / "redis.log").open("wb") as log:
        process = subprocess.Popen([binary, *arguments], stdout=log, stderr=subprocess.STDOUT, env=environment)
    try:
        _wait_until_listening(port, process, folder)
        yield port
    finally:
        process.kill()
        process.wait()


@contextmanager
def oracle_ports(folder: Path) -> Iterator[Callable[[Oracle], int]]:
    """Yield a function that returns the port of an oracle, starting it on first use."""
    with ExitStack() as servers:

        @cache
        def port_of(oracle: Oracle) -> int:
            (folder / oracle.name).mkdir()
            return servers.enter_context(redis_server(folder / oracle.name, oracle))

        yield port_of


def _wait_until_listening(port: int, process: subprocess.Popen[bytes], folder: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            Connection(port).close()
        except OSError:
            if process.poll() is not None or time.monotonic() > deadline:
                raise AssertionError((folder / "redis.log").read_text()) from None
            time.sleep(0.02)
        else:
            return


# ------------------------------------------------------------------ the system under test
@dataclass
class Subject:
    """A raftkv keyspace that executes commands directly. ``proto`` is the RESP version in which replies are
    compared.
    """

    proto: int
    keyspace: Keyspace = field(default_factory=Keyspace)
    db: int = 0
    index: int = 0
    tier: EagerTier | None = None
    """If set, every value is spilled before every command."""
    version: int = LATEST

    def __post_init__(self) -> None:
        # Use the real time like Redis does, because commands contain absolute timestamps.
        self.keyspace.now_ms = time.time_ns() // 1_000_000
        self.digest = StateDigest(self.keyspace)

    def run(self, argv: list[bytes]) -> WireReply:
        self.index += 1
        if self.tier is not None:
            self.tier.spill(self.keyspace)
        if argv[0].upper() == b"SELECT":  # a connection command, and this object stands in for the connection
            self.db = int(argv[1])
            return "simple", "OK"
        before = digest_of(self.keyspace) if self.index % 50 == 0 else None
        try:
            command = lookup(argv)
            command.as_of(self.version).check_arity(argv)
            reply = command.function(Context(self.keyspace, self.db, self.index, version=self.version), argv)
        except RaftKVError as error:
            assert before is None or digest_of(self.keyspace) == before, f"{argv} failed and changed the state"
            return as_wire_reply(error, self.proto)
        # Every blocking command replies with a nil array on timeout.
        return as_wire_reply(NIL_ARRAY if reply is None and command.blocking is not None else reply, self.proto)

    def check(self) -> None:
        """Assert that every change was reported with touch() and that a snapshot round trip preserves the state."""
        assert self.digest.full() == digest_of(self.keyspace), "a command changed a value without touch()"
        stream = b"".join(dump(self.keyspace))
        loaded = load([stream])
        loaded.library.restore(*self.keyspace.library.state())  # snapshots store the library separately
        assert digest_of(loaded) == digest_of(self.keyspace)
        assert b"".join(dump(loaded)) == stream, "a snapshot changes the order of something"
        for original, restored in zip(self.keyspace.databases, loaded.databases, strict=True):
            assert original.size == restored.size == sum(1 for _ in original.items())
            assert original.expiries == restored.expiries


class PairedSubject:
    """A :class:`Subject` with a twin whose values are all cold, and which must give exactly the same replies."""

    def __init__(self, proto: int, *, version: int = LATEST) -> None:
        self._resident, self._tiered = (
            Subject(proto, version=version),
            Subject(proto, tier=EagerTier(), version=version),
        )
        self._tiered.keyspace.now_ms = self._resident.keyspace.now_ms

    def run(self, argv: list[bytes]) -> WireReply:
        reply, tiered = self._resident.run(argv), self._tiered.run(argv)
        assert repr(tiered) == repr(reply), f"{_show(argv)} replies differently with cold values"  # repr: for NaN
        return reply

    def check(self) -> None:
        self._resident.check()
        assert self._tiered.digest.full() == self._resident.digest.full()
        loaded = load(dump(self._tiered.keyspace))
        for restored, original in zip(loaded.databases, self._resident.keyspace.databases, strict=True):
            assert _packed(restored) == _packed(original), "cold values change the order of something"


def _packed(database: Database) -> list[tuple[bytes, bytes]]:
    return [(key, value_type_of(value).pack(value)) for key, value in database.items()]


def as_wire_reply(reply: Any, proto: int) -> WireReply:
    """Convert a reply to what a client would receive (see the table in protocol/replies.py)."""
    if reply is None:
        return resp.NULL
    if reply is NIL_ARRAY:
        return resp.NIL_ARRAY if proto == 2 else resp.NULL
    match reply:
        case RaftKVError():
            return "error", str(reply).translate(LINE_BREAKS)
        case bool():
            return ("integer", int(reply)) if proto == 2 else ("bool", reply)
        case int():
            return "integer", reply
        case str():
            return "simple", reply
        case BigNumber() if proto == 3:
            return "big", int(reply)
        case Verbatim():
            return ("bulk", reply.text) if proto == 2 else ("verbatim", b"%b:%b" % (reply.kind.encode(), reply.text))
        case bytes():
            return "bulk", bytes(reply)
        case Coordinate():
            return ("bulk", reply.text) if proto == 2 else ("double", float(reply.text))
        case float():
            return ("bulk", b"nan" if math.isnan(reply) else format_float(reply)) if proto == 2 else ("double", reply)
    return _see_container(reply, proto)


def _see_container(reply: Any, proto: int) -> WireReply:
    if isinstance(reply, ByProtocol):
        return as_wire_reply(reply.resp2 if proto == 2 else reply.resp3, proto)
    if isinstance(reply, dict):
        pairs = [(as_wire_reply(key, proto), as_wire_reply(value, proto)) for key, value in reply.items()]
        return ("map", pairs) if proto == 3 else ("array", [item for pair in pairs for item in pair])
    if isinstance(reply, NamedPairs) and proto == 3:
        return "map", [(as_wire_reply(key, proto), as_wire_reply(value, proto)) for key, value in reply]
    if isinstance(reply, Pairs):
        nested: list[WireReply] = [("array", [as_wire_reply(item, proto) for item in pair]) for pair in reply]
        return "array", nested if proto == 3 else [item for pair in nested for item in pair[1]]
    kind = "set" if isinstance(reply, SetReply) and proto == 3 else "array"
    return kind, [as_wire_reply(item, proto) for item in reply]


# ------------------------------------------------------------------ comparing
Normalizer = Callable[[WireReply], Any]


def unordered(seen: WireReply) -> Any:
    """Sort a reply whose order Redis leaves unspecified."""
    return (seen[0], sorted(seen[1], key=repr)) if isinstance(seen[1], list) else seen


def unordered_pairs(seen: WireReply) -> Any:
    """Like :func:`unordered`, for a flat list of pairs."""
    if seen[0] != "array" or len(seen[1]) % 2 or any(item[0] == "array" for item in seen[1]):
        return unordered(seen)
    return "array", sorted(zip(seen[1][::2], seen[1][1::2], strict=True), key=repr)


def scanned(seen: WireReply) -> Any:
    """Sort the elements of a scan that finished in one call."""
    return (seen[0], [seen[1][0], unordered(seen[1][1])]) if seen[0] == "array" else seen


def scanned_pairs(seen: WireReply) -> Any:
    return (seen[0], [seen[1][0], unordered_pairs(seen[1][1])]) if seen[0] == "array" else seen


NORMALIZERS: dict[bytes, Normalizer] = {
    b"KEYS": unordered,
    b"SMEMBERS": unordered,
    b"SINTER": unordered,
    b"SUNION": unordered,
    b"SDIFF": unordered,
    b"HKEYS": unordered,
    b"HVALS": unordered,
    b"HGETALL": unordered_pairs,
    b"SCAN": scanned,
    b"SSCAN": scanned,
    b"HSCAN": scanned_pairs,
    b"ZSCAN": scanned_pairs,
    b"SPOP": unordered,
    b"VRANDMEMBER": unordered,
    b"SRANDMEMBER": unordered,
    b"HRANDFIELD": unordered_pairs,
    b"ZRANDMEMBER": unordered_pairs,
}
CURSOR_AT = {b"SCAN": 1, b"SSCAN": 2, b"HSCAN": 2, b"ZSCAN": 2}
DRAWS = frozenset((b"SRANDMEMBER", b"HRANDFIELD", b"ZRANDMEMBER"))
"""The random-sampling commands. Their results are comparable only if all members are drawn (count 1000 here)."""
TOLERANCE = {b"TTL": 2, b"EXPIRETIME": 2, b"PTTL": 5000, b"PEXPIRETIME": 5000}
"""The allowed difference in time replies, in each command's unit. The two clocks drift by the duration of a batch."""


def _without_count(seen: WireReply) -> WireReply:
    """Strip the cached count from a HyperLogLog string. PFCOUNT updates that cache in Redis but not in raftkv."""
    return ("bulk", seen[1][:8] + seen[1][16:]) if seen[0] == "bulk" and (seen[1] or b"").startswith(b"HYLL") else seen


def _dumped(seen: WireReply) -> Any:
    """Decode a DUMP payload for comparison, since Redis uses compact encodings and its own order for sets and
    hashes.
    """
    if seen[0] != "bulk" or seen[1] is None:
        return seen
    assert has_valid_footer(seen[1], newer=True)
    value = decode_payload(seen[1], newer=True)
    if isinstance(value, bytes):
        return "string", _without_count(("bulk", value))
    elements = elements_of(value)
    return type_name(value), elements if type_name(value) == "list" else sorted(elements)


def _order_unspecified(args: list[bytes]) -> bool:
    """Return whether a SORT's order is unspecified: Redis orders ALPHA ties arbitrarily and does not sort for a
    constant BY.
    """
    return b"BY" in args and (b"ALPHA" in args or b"*" not in args[args.index(b"BY") + 1])


IDLE_TOLERANCE_MS = 20_000
"""The allowed difference in idle times. A batch can be slow on a busy machine, so commands use thresholds of 0 or over
twice this.
"""


def same_ignoring_times(ours: WireReply, expected: WireReply, name: Any = None) -> bool:
    """Compare stream replies, tolerating small differences in named time fields and in the times of pending entries."""
    (kind, value), (other_kind, other) = ours, expected
    if name in (b"idle", b"seen-time", b"inactive", b"active-time"):
        return kind == other_kind and (value < 0) == (other < 0) and bool(abs(value - other) <= IDLE_TOLERANCE_MS)
    if kind != other_kind or not isinstance(value, list) or len(value) != len(other):
        return bool(ours == expected)
    if kind == "map":
        return all(
            same_ignoring_times(a, c) and same_ignoring_times(b, d, a[1])
            for (a, b), (c, d) in zip(value, other, strict=True)
        )
    names = [None, *(item[1] if item[0] == "bulk" else None for item in value)]
    if [item[0] for item in value[-2:]] == ["integer", "integer"]:
        names[len(value) - 2] = b"idle"
    return all(map(same_ignoring_times, value, other, names))


def _claimed(seen: WireReply, *, in_order: bool) -> Any:
    """Round the idle times in a reply of XREADGROUP ... CLAIM, and sort its entries unless ``in_order`` is set."""
    kind, items = seen
    if not isinstance(items, list):
        return seen
    if kind == "map":
        return kind, [(key, _claimed(value, in_order=in_order)) for key, value in items]
    if [item[0] for item in items] == ["bulk", "array", "integer", "integer"]:
        return kind, [*items[:2], items[2][1] > IDLE_TOLERANCE_MS, items[3]]
    found = [_claimed(item, in_order=in_order) for item in items]
    return kind, found if in_order else sorted(found, key=repr)


def replies_match(argv: list[bytes], ours: WireReply, expected: WireReply) -> bool:
    name = argv[0].upper()
    if name == b"GET":
        ours, expected = _without_count(ours), _without_count(expected)
    if (
        name in {b"SORT", b"SORT_RO"}
        and ours[0] == expected[0] == "array"
        and _order_unspecified(args := list(map(bytes.upper, argv)))
    ):
        return len(ours[1]) == len(expected[1]) if b"LIMIT" in args else bool(unordered(ours) == unordered(expected))
    if name.startswith(b"GEO") and ours[0] == expected[0] == "array" and b"COUNT" in map(bytes.upper, argv):
        return len(ours[1]) == len(
            expected[1]
        )  # Redis breaks distance ties arbitrarily; tests/unit/commands/test_geo.py covers the rest
    if name in {b"VSIM", b"VEMB", b"VINFO"}:
        return vector_replies_match(name, ours, expected)
    if name == b"DUMP":
        return bool(_dumped(ours) == _dumped(expected))
    if name == b"XREADGROUP" and b"CLAIM" in map(bytes.upper, argv[4:]):
        in_order = b"0" not in argv[4:6]  # Redis's clock moves during a batch, and so orders recent deliveries
        return bool(_claimed(ours, in_order=in_order) == _claimed(expected, in_order=in_order))
    if name in {b"XPENDING", b"XINFO"}:
        return same_ignoring_times(ours, expected)
    if name in TOLERANCE and ours[0] == expected[0] == "integer" and min(ours[1], expected[1]) > 0:
        return bool(abs(ours[1] - expected[1]) <= TOLERANCE[name])
    if name in CURSOR_AT and (b"0" not in argv[CURSOR_AT[name] :][:1] or b"100000" not in argv):
        return ours[0] == expected[0]  # cursors differ from Redis, so only a single-call scan is comparable
    if name in DRAWS and b"1000" not in argv[2:3] and ours[0] == expected[0] != "error":
        return ours[0] == "bulk" or ours[1] is None or len(ours[1]) == len(expected[1])
    loosen = unordered if name in DRAWS and len(argv) == 3 else NORMALIZERS.get(name)
    if name == b"HSCAN" and b"NOVALUES" in argv[3::2]:
        loosen = scanned
    if loosen is not None:
        return bool(loosen(ours) == loosen(expected))
    return ours == expected or _both_nan(ours, expected)


def _both_nan(ours: WireReply, expected: WireReply) -> bool:
    return ours[0] == expected[0] == "double" and math.isnan(ours[1]) and math.isnan(expected[1])


def compare(
    connection: Connection,
    commands: list[list[bytes]],
    *,
    proto: int,
    label: str,
    tiered: bool = False,
    version: int = LATEST,
) -> None:
    """Run ``commands`` on both sides from an empty keyspace; fail on the first different reply. With ``tiered``, they
    also run on a keyspace whose values are all cold.
    """
    prologue = [[b"HELLO", b"%d" % proto], [b"FLUSHALL"], [b"SELECT", b"0"]]
    scripts = [[b"SCRIPT", b"LOAD", text.encode()] for text in LOCK_SCRIPTS]
    prologue += scripts
    redis_replies = connection.request(prologue + commands)[len(prologue) :]
    subject = (PairedSubject if tiered else Subject)(proto, version=version)
    for argv in scripts:
        subject.run(argv)
    for number, (argv, expected) in enumerate(zip(commands, redis_replies, strict=True)):
        found = subject.run(argv)
        if not replies_match(argv, found, expected):
            raise AssertionError(report(commands, number, found, expected, label))
    subject.check()


def report(commands: list[list[bytes]], number: int, found: WireReply, expected: WireReply, label: str) -> str:
    args = set(commands[number][1:])
    history = [argv for argv in commands[:number] if args & set(argv[1:])][-12:]
    lines = [f"{label}, command {number}: replies differ"]
    lines += [f"   {_show(argv)}" for argv in history]
    lines += [f"-> {_show(commands[number])}", f"   redis:  {expected}", f"   raftkv: {found}"]
    return "\n".join(lines)


def _show(argv: list[bytes]) -> str:
    return " ".join(repr(word)[1:] if len(word) < 100 else f"<{len(word)} bytes>" for word in argv)
