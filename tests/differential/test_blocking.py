"""With several clients in blocking commands, the same clients get the same elements at the same step as in Redis."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path

import pytest

from chaos.fuzz.spilling import EagerTier
from raftkv.commands.registry import lookup
from raftkv.errors import CommandError
from raftkv.machine import blocked_clients
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.blocked_clients import BlockedCommand
from raftkv.machine.machine import StateMachine
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.versions import V1, V8
from tests.differential.blocking_scenarios import STREAMS_ONLY, compare
from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_8
from tests.differential.resp import WireReply, read
from tests.repetition import scaled

SEEDS = {2: range(12), 3: range(12, 24)}
"""By protocol: the seeds for CI."""
SOAK_SEEDS = range(scaled(60))
SNAPSHOTS_EVERY = 16
ORIGIN = b"n1/a"
VALIDATOR = StateMachine()
"""Stays empty, because whether a group is valid must not depend on the state."""

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")


@dataclass
class MachineSide:
    """A state machine driven by the log entries that a node would propose for its clients' commands."""

    proto: int
    machine: StateMachine = field(default_factory=StateMachine)
    answers: dict[int, list[WireReply]] = field(default_factory=dict)
    turn: int = 0
    tier: EagerTier | None = None
    """If set, every value is spilled before every entry."""
    version: int = V1

    def __post_init__(self) -> None:
        self.machine.blocked.listener = self

    def on_reply(self, blocked: BlockedCommand) -> None:
        assert blocked.reply is not None
        self.answers[blocked.client] = [read(BytesIO(blocked.reply[self.proto - 2]))]

    def on_origin_dropped(self, origin: bytes) -> None:
        raise AssertionError(origin)

    def step(self, client: int, commands: list[list[bytes]], expected: AbstractSet[int]) -> dict[int, list[WireReply]]:
        self.answers = {}
        replies = self._replies(client, commands)
        if replies is not None:
            self.answers[client] = [read(BytesIO(encode(reply, self.proto))) for reply in replies]
        return self.answers

    def _replies(self, client: int, commands: list[list[bytes]]) -> list[object] | None:
        if commands[0] == [b"MULTI"]:
            queued = commands[1:-1]
            (reply,) = self._propose(Group(TXN, 0, len(queued), encode_commands(queued)))
            return ["OK", *("QUEUED" for _ in queued), reply]
        (argv,) = commands
        if argv[:2] == [b"CLIENT", b"UNBLOCK"]:
            waits = self.machine.blocked.by_origin.get(ORIGIN, {}).get(int(argv[2]))
            turn = 0 if waits is None else waits.sequence
            return list(
                self._propose(blocked_clients.unblock_group(ORIGIN, int(argv[2]), turn, error=argv[-1] == b"ERROR"))
            )
        command = lookup(argv)
        if command.blocking is None:
            (replies,) = self._propose(Group(PLAIN, 0, 1, encode_commands(commands)))
            return replies
        try:
            timeout_ms = command.blocking.timeout_ms(argv) or 0
        except CommandError as error:
            return [error]
        self.turn += 1
        self._propose(blocked_clients.block_group(ORIGIN, client, self.turn, timeout_ms, 0, argv))
        return None

    def _propose(self, group: Group) -> list[object]:
        validate_group(group, VALIDATOR.components, VALIDATOR.database_count)
        if self.tier is not None:
            self.tier.spill(self.machine.keyspace)
        if self.tier is not None or self.machine.index % SNAPSHOTS_EVERY:
            return self.machine.apply(self.machine.index + 1, header(1, self.version) + encode_group(group))
        before = b"".join(self.machine.dump())
        loaded = StateMachine()
        loaded.load([before])
        assert loaded.blocked.checksum == self.machine.blocked.checksum
        entry = header(1, self.version) + encode_group(group)
        loaded.apply(self.machine.index + 1, entry)
        results = self.machine.apply(self.machine.index + 1, entry)
        assert b"".join(loaded.dump()) == b"".join(self.machine.dump()), "a snapshot loses blocked clients"
        assert loaded.blocked.checksum == self.machine.blocked.checksum
        return results


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with redis_server(tmp_path_factory.mktemp("redis")) as found:
        yield found


@pytest.mark.parametrize(("proto", "tiered"), [(2, False), (3, False), (3, True)])
def test_blocked_clients_are_served_as_in_redis(port: int, proto: int, tiered: bool) -> None:
    chosen = os.environ.get("RAFTKV_DIFFERENTIAL_SEED")
    for seed in [int(chosen)] if chosen else SEEDS[proto]:
        compare(port, MachineSide(proto, tier=EagerTier() if tiered else None), seed, proto)


@REDIS_8.required
def test_blocked_stream_reads_are_served_as_in_redis_8(tmp_path: Path) -> None:
    with redis_server(tmp_path, REDIS_8) as port:
        for seed in SEEDS[3]:
            compare(port, MachineSide(3, version=V8), seed, 3, STREAMS_ONLY)


@pytest.mark.soak
@pytest.mark.parametrize(("proto", "tiered"), [(2, False), (3, False), (3, True)])
def test_blocked_clients_are_served_as_in_redis_soak(port: int, proto: int, tiered: bool) -> None:
    for seed in SOAK_SEEDS:
        compare(port, MachineSide(proto, tier=EagerTier() if tiered else None), seed, proto)
