"""Differential testing of :mod:`raftkv.fast`: two states get the same commands, on the fast and on the general path.

``python -m tests.unit.fast.fast_twins SECONDS [SEED]`` fuzzes for that much CPU time, including with damaged input. ``make
sanitize`` runs it with sanitizers.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import time
from array import array
from random import Random
from typing import TYPE_CHECKING
from unittest import mock

from raftkv import fast
from raftkv.commands.registry import TABLE, Context
from raftkv.errors import InvariantError
from raftkv.fast import plain
from raftkv.machine import batch
from raftkv.machine.batch import (
    OPEN,
    ORDER,
    PLAIN,
    TXN,
    WAITING,
    WATCH,
    SessionRequest,
    WatchedKey,
    encode_group,
    header,
)
from raftkv.machine.batch import Group as LogGroup
from raftkv.machine.machine import StateMachine
from raftkv.machine.runner import SCALAR_COMMANDS
from raftkv.machine.sessions import Session
from raftkv.protocol.encoder import encode_commands, encode_many
from raftkv.protocol.parser import parse_commands
from raftkv.versions import LATEST
from tests.differential.grammar import Group
from tests.differential.groups import GROUPS
from tests.unit.fake_requests import shared_request

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer

NOW_MS = 1_700_000_000_000
ROOM = 1 << 28
DATA_COMMANDS = {
    name: (name.upper(), command.write, command.arity)
    for name, command in TABLE.items()
    if command.scope == "data"
    and not command.subcommands
    and (command.blocking is None or name.upper() in plain.STREAM_READS)
}
SESSION = [b"RAFT.SESSION", b"RUN", b"0f" * 16, b"2", b"1"]
FAST_PATH_COMMANDS = Group(
    "usual",
    (
        "SET <key> <value> [EX 1 | PX <life> | KEEPTTL] [NX | XX] [GET]",
        "SETEX <key> 2 <value>",
        "PSETEX <key> <life> <value>",
        "GETEX <key> [EX 1 | PX <life> | PERSIST]",
        "EXPIRE <key> 1",
        "PEXPIRE <key> <life>",
        "TTL <key>",
        "PTTL <key>",
        "PERSIST <key>",
        "GET <key>",
        "DEL <key>+",
        "UNLINK <key>+",
        "EXISTS <key>+",
        "MGET <key>+",
        "MSET (<key> <value>)+",
        "TYPE <key>",
        "SETNX <key> <value>",
        "GETDEL <key>",
        "APPEND <key> <value>",
        "INCR <key>",
        "INCRBY <key> <number>",
        "DECRBY <key> <number>",
        "HSET <key> (<value> <value>)+",
        "HINCRBY <key> <value> <number>",
        "HDEL <key> <value>+",
        "HGETALL <key>",
        "HMGET <key> <value>+",
        "LPUSH <key> <value>+",
        "RPUSH <key> <value>+",
        "LPOP <key>",
        "RPOP <key>",
        "LRANGE <key> <number> <number>",
        "SADD <key> <value>+",
        "SREM <key> <value>+",
        "SMEMBERS <key>",
        "SPOP <key>",
        "SISMEMBER <key> <value>",
        "ZADD <key> (<score> <value>)+",
        "ZINCRBY <key> <score> <value>",
        "ZREM <key> <value>+",
        "ZSCORE <key> <value>",
        "ZPOPMIN <key>",
        "ZRANGE <key> <number> <number> [WITHSCORES]",
        "ZREVRANGE <key> <number> <number> [WITHSCORES]",
        "XADD <stream> <id> <value> <value>",
        "XADD <stream> * (<value> <value>)+",
        "XADD <stream> * <value> <value> f <number>",
        "XADD <stream> [NOMKSTREAM] [MAXLEN [= | ~] <number>] * f <score>",
        "XADD <stream> MAXLEN ~ 2 * f v",
        "TS.ADD <series> * <score> [RETENTION 300]",
        "TS.ADD <series> <number> <score>",
    ),
    {
        "key": (b"a", b"b", b"k", b"l", b"s", b"h", b"z", b"{a}c", b"{}d", b"", b"lasting"),
        "life": (b"1", b"500", b"1500", b"99999999999"),
        "series": (b"t", b"t", b"k"),
        "stream": (b"x", b"x", b"k"),
        "id": (b"0-1", b"1699999999999-7", b"1700000000200-3", b"1700000000400-18446744073709551615"),
        "value": (b"", b"1", b"x", b"y", b"999999999999999999", b"-7", b"v" * 3000, b"w" * 70_000, b"\r\n"),
        "number": (
            b"0",
            b"1",
            b"-1",
            b"2",
            b"-3",
            b"-0",
            b"07",
            b"999999999999999999",
            b"-999999999999999999",
            b"9223372036854775807",
        ),
        "score": (
            b"0",
            b"-0",
            b"-0.0",
            b"1",
            b"2.5",
            b"-.5",
            b"5.",
            b".",
            b"1.2.3",
            b"0.1",
            b"0.2",
            b"99999999999999999",
            b"1e3",
            b"0.1234567890123456",
        ),
    },
)
"""Fast-path commands with cases that the other groups rarely have: TTLs that expire mid-test, and boundary sizes."""


class Twins:
    """Runs the same commands on two states, on the fast path and on the general path, and compares them."""

    def __init__(self, *, counted: bool = False) -> None:
        self.quick, self.slow = StateMachine(), StateMachine()
        self.changed_keys: tuple[set[bytes], set[bytes]] = set(), set()
        """The keys that each state has reported as changed. They decide WATCH, so replicas must agree."""
        for machine, changed in zip((self.quick, self.slow), self.changed_keys, strict=True):
            machine.keyspace[0].watched = changed.add
        self.quick.keyspace[0].ledger = fast.MemoryAccounting(1) if counted else None

    def now(self, machine: StateMachine, moment: int) -> Context:
        """Return a context at ``moment`` ms after the start, or later if the machine's time has passed that."""
        machine.stamp_ms = machine.keyspace.now_ms = max(machine.stamp_ms, NOW_MS + moment)
        return Context(machine.keyspace, 0, 1, Random(1))

    def run(self, commands: list[list[bytes]], proto: int, moment: int) -> None:
        """Run the commands as a pipeline. ``proto`` 0 discards the replies, as a follower does."""
        replies = self.slow.runner.run(self.now(self.slow, moment), commands)
        raw = encode_commands(commands)
        result = self.quick.runner.run_encoded(self.now(self.quick, moment), raw, len(commands), proto, ROOM)
        if proto:
            assert (result.replies, result.misses) == (encode_many(replies, proto), replies.count(None))
        else:
            assert result.replies == b""
        self.compare()

    def run_rows(self, rows: list[list[list[bytes]]], proto: int, moment: int) -> None:
        """Run the commands as a shared batch, each row as if from another client."""
        shared = shared_request(rows, proto, ROOM)
        replies, misses = self.quick.runner.run_rows(self.now(self.quick, moment), shared)
        context = self.now(self.slow, moment)
        expected = [self.slow.runner.run(context, row) for row in rows]
        encoded = [encode_many(row, proto) for row in expected]
        assert [getattr(row, "replies", row) for row in replies] == encoded
        assert misses == sum(row.count(None) for row in expected)
        assert fast.split_replies(b"".join(encoded), shared.sizes) == encoded
        self.compare()

    def run_scalars(self, commands: list[list[bytes]], moment: int) -> None:
        """Run the commands as a transaction does, up to the first that needs the general path."""
        commands = [argv for argv in commands if argv[0] in SCALAR_COMMANDS]
        values = self.quick.runner.run_scalars(self.now(self.quick, moment), encode_commands(commands), commands)
        expected = self.slow.runner.run(self.now(self.slow, moment), commands[: len(values)])
        assert [(type(value), value) for value in values] == [(type(value), value) for value in expected]
        self.compare()

    def run_sessions(self, commands: list[list[bytes]], rng: Random, moment: int) -> None:
        """Apply an entry of new, repeated and refused session requests. One state applies it a command at a time."""
        ttl_ms = rng.choice((900, 5000, 10**9, 10**9, 10**9, 2**63))
        parts = [header(NOW_MS + moment, LATEST), encode_group(LogGroup(OPEN, 0, 0, b"", numbers=(ttl_ms,)))]
        sessions = [*self.slow.sessions.by_id.items()][-3:] or [(bytes(16), Session(0, 0))]
        for step, argv in enumerate(commands):
            identity, session = rng.choice(sessions)
            sequence = max(session.replies, default=session.acknowledged) + step + rng.choice((-1, 0, 1, 1, 1))
            sequence = min(max(sequence, 0), 2**64 - 1) if rng.random() < 0.995 else 2**63
            run = SessionRequest(identity, sequence, max(0, sequence - rng.choice((0, 1, 2, 2, 9, 9, 99, 99))))
            proto = rng.choice(((), (), (2,), (3,)))  # a pipeline has one
            data = encode_commands(sent := [argv] * (2 if proto and rng.random() < 0.1 else 1))
            parts.append(encode_group(LogGroup(PLAIN, int(rng.random() < 0.1), len(sent), data, (), run, proto)))
        entry, index = b"".join(parts), self.slow.index + 1
        results = self.quick.apply(index, entry)
        assert repr(results) == repr(self.slow.apply(index, entry, on_step=lambda _position: None))
        assert repr(self.quick.sessions.by_id) == repr(self.slow.sessions.by_id), "the order matters too"
        self.compare()
        parts.insert(
            1, encode_group(LogGroup(rng.choice((WATCH, WAITING, ORDER)), 0, 1, encode_commands(commands[:1])))
        )
        watches = (WatchedKey(0, b"k", 1),) * (rng.random() < 0.2)
        parts.insert(1, encode_group(LogGroup(TXN, 0, 1, encode_commands(commands[:1]), watches)))
        play_entry(b"".join(parts), rng)

    def run_bytes(self, data: Buffer, proto: int, moment: int) -> None:
        """Run arbitrary bytes, and check that exactly the commands before the stopping point were executed."""
        self.now(self.quick, moment)
        at, done, misses, replies = self.quick.keyspace[0].run(data, 0, 1 << 20, proto, writes=True)
        commands = parse_commands(bytes(data)[:at])
        assert len(commands) == done
        expected = self.slow.runner.run(self.now(self.slow, moment), commands)
        assert (replies, misses) == (encode_many(expected, proto), expected.count(None))
        self.compare()

    def compare(self) -> None:
        """Assert that both states have the same content in the same order, and reported the same changes."""
        assert self.changed_keys[0] == self.changed_keys[1]
        for changed in self.changed_keys:
            changed.clear()
        assert self.quick.digest() == self.slow.digest(), "a slot was changed and not marked"
        for quick, slow in zip(self.quick.keyspace.databases, self.slow.keyspace.databases, strict=True):
            assert quick.size == slow.size
            assert quick.ledger is None or len(quick.ledger) == quick.size
            assert quick.expiries == slow.expiries
            in_order = sorted(slow.expiries, key=lambda key: (slow.expiries[key], key))
            assert quick._by_deadline.due(1 << 63, 1 << 30) == slow._by_deadline.due(1 << 63, 1 << 30) == in_order
            if slow.size:
                assert list(quick.items()) == list(slow.items())

    def play(self, rng: Random, rounds: int) -> None:
        """Run random commands of all kinds while time advances."""
        moment = 0
        for _ in range(rounds):
            moment += rng.choice((0, 0, 1, 400, 1100))
            commands = rng.choice((FAST_PATH_COMMANDS, FAST_PATH_COMMANDS, *GROUPS)).generate(rng, rng.randint(1, 30))
            proto = rng.choice((0, 2, 3))
            if proto and rng.random() < 0.3:
                size = rng.choice((1, 1, 3, 20))
                self.run_rows([commands[at : at + size] for at in range(0, len(commands), size)], proto, moment)
            if rng.random() < 0.3:
                self.run_scalars(commands, moment)
            if rng.random() < 0.4:
                self.run_sessions(commands, rng, moment)
            self.run(commands, proto, moment)


def damaged(data: bytes, rng: Random) -> bytes:
    """Return ``data`` with pieces removed, doubled or replaced."""
    buffer = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        start = rng.randrange(len(buffer) + 1)
        stop = min(len(buffer), start + rng.choice((0, 1, 1, 2, 8, 100)))
        piece = rng.choice(
            (
                b"",
                bytes(buffer[start:stop]) * 2,
                rng.randbytes(rng.randint(0, 3)),
                b"\r\n",
                b"$-1\r\n",
                b"*2\r\n",
                b"9" * rng.randint(1, 30),
            )
        )
        buffer[start:stop] = piece
    return bytes(buffer[: rng.choice((len(buffer), rng.randrange(len(buffer) + 1)))])


def play_bytes(twins: Twins, rng: Random) -> None:
    """Feed valid, damaged and random bytes to every function."""
    commands = rng.choice((FAST_PATH_COMMANDS, *GROUPS)).generate(rng, rng.randint(1, 20))
    data = rng.choice(
        (encode_commands(commands), damaged(encode_commands(commands), rng), rng.randbytes(rng.randint(0, 99)))
    )
    limits = rng.randint(0, 30), rng.choice((0, 1, 3, 1 << 20, 2**63 - 1)), rng.choice((0, 5, 1 << 20, 2**63 - 1))
    exact = array("B", list(data))  # exactly sized: a bytes object has a trailing zero, which would hide an overrun
    assert fast.parse(exact, 0, *limits) == plain.parse(data, 0, *limits)
    found = fast.scan(exact, limits[2], None, DATA_COMMANDS)
    if found is not None and found[1] != plain.LOCAL:
        assert found[0] == len(parse_commands(data))
    assert plain.scan(data, limits[2], None, DATA_COMMANDS) in (None, found)
    twins.run_bytes(exact, rng.choice((2, 3)), 0)
    play_groups(commands[: rng.randint(1, 3)], rng)
    play_replies(rng)


def exactly(data: bytes, rng: Random) -> array[int]:
    """Return ``data``, damaged half of the time, in a buffer without spare bytes."""
    return array("B", list(damaged(data, rng) if rng.random() < 0.5 else data))


def play_groups(commands: list[list[bytes]], rng: Random) -> None:
    """Scan transactions and session requests, and check the result against the parsed input."""
    shapes = ([[b"MULTI"], *commands, [b"EXEC"]], [[b"multi"], *commands, [*SESSION, b"exec"]], [SESSION + commands[0]])
    data = exactly(b"".join(map(encode_commands, rng.choices(shapes, k=rng.randint(1, 2)))), rng)
    groups = fast.scan_groups(data, 1 << 20, None, DATA_COMMANDS)
    assert groups is None or b"".join(group[0] for group in groups) == bytes(data)
    for source, raw, count, name, session in groups or ():
        sent = parse_commands(source)
        inner = sent[1:-1] if name is None else [sent[0][len(SESSION) :]]
        assert (parse_commands(raw), count) == (inner, len(inner))
        assert name in (None, inner[0][0].upper())
        last = sent[-1]
        assert session == (
            None if len(last) == 1 else (bytes.fromhex(last[2].decode())[:16], int(last[3]), int(last[4]))
        )


def play_entry(entry: bytes, rng: Random) -> None:
    """Decode a valid or damaged log entry with and without the C function."""
    data, outcomes = memoryview(exactly(entry[:2000], rng)), []
    for form in (fast, plain):
        with mock.patch.object(batch, "read_groups", form.read_groups):
            try:
                outcomes.append(batch.groups(data))
            except InvariantError as error:
                outcomes.append(error.message)
    assert outcomes[0] == outcomes[1]


def play_replies(rng: Random) -> None:
    """Take valid and damaged replies apart."""
    scalars = ("OK", -7, 2**63 - 1, None, b"", b"a\r\n$-1\r\n")
    values = rng.choices((*scalars, 1.5, [], [[1, None], b"x"], {b"k": [2]}), k=rng.randint(0, 6))
    data, counts = exactly(encode_many(values, rng.choice((2, 3))), rng), [len(values) // 2, -(-len(values) // 2)]
    assert fast.split_replies(data, counts) == plain.split_replies(data, counts)
    for items in (values, [value for value in values if type(value) is bytes]):
        assert fast.total_length(items) == plain.total_length(items)
    with contextlib.suppress(ValueError):
        fast.decode_scalars(data)
    values = rng.choices(scalars, k=rng.randint(0, 6))
    assert fast.decode_scalars(encode_many(values, 2)) == plain.decode_scalars(encode_many(values, 2)) == values


def play_sockets(rng: Random) -> None:
    """Fuzz the socket functions with clients that send arbitrary bytes, some of which disconnect before the reply."""
    pairs = [socket.socketpair() for _ in range(rng.randint(1, 12))]
    clients = {}
    for near, far in pairs:
        near.setblocking(False)
        client = clients[near.fileno()] = fast.ClientSocket()
        client.socket = near.fileno()
        client.lane = rng.choice((None, (0, 2), (0, 3), *range(12)))
        client.owner = client
        generated = rng.choice((FAST_PATH_COMMANDS, *GROUPS)).generate(rng, rng.randint(1, 2))
        commands = encode_commands([rng.choice(([], [], SESSION)) + argv for argv in generated])
        far.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            far.send(rng.choice((commands, damaged(commands, rng), b"")) or b"x")
    batches, others = fast.read_sockets([(client, 1) for client in clients], clients, 1 << 20, 1.0, DATA_COMMANDS)
    assert sum(len(crowd[1]) for crowd in batches) + len(others) == len(pairs)
    for _, far in pairs:
        if rng.random() < 0.2:
            far.close()
    for _, some, rows, *_ in batches:
        fast.write_replies(some, [b"+%r" % (row,) for row in rows])
    for client in clients.values():
        client.owner = None
    for near, far in pairs:
        near.close()
        far.close()


def main(seconds: float, seed: int) -> None:
    """Fuzz until ``seconds`` of CPU time have been used."""
    assert fast.FORM == "c"
    rounds, end = 0, time.process_time() + seconds
    while time.process_time() < end:
        rng, twins = Random(seed), Twins(counted=seed % 2 == 1)
        try:
            twins.play(rng, 30)
            for _ in range(60):
                play_bytes(twins, rng)
                play_sockets(rng)
        except BaseException:
            print(f"seed {seed}", flush=True)
            raise
        seed += 1
        rounds += 1
    print(f"{rounds} rounds, up to seed {seed - 1}")


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 0)
