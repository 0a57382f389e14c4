"""Sends a restricted user's commands to a real node in this process, so that they pass its admission check.

Each step takes one of the routes by which a connection proposes commands. An administrator then writes to a key of the
user and to a hidden key at once, which sets off the user's hooks. The user must never see the hidden value, change a key
without write access, or discard the history of one.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final
from unittest.mock import AsyncMock, Mock

from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator
from chaos.fuzz.cases import Step
from chaos.fuzz.checks import CheckError, check_equal
from persistence.directory import DataDirectory
from raftkv.commands.registry import Argv
from raftkv.config import Settings
from raftkv.machine.batch import PLAIN, Group, commands_in
from raftkv.protocol.encoder import encode_commands
from raftkv.server.access import AccessControl, load_bootstrap_users
from raftkv.server.client_state import ClientRegistry
from raftkv.server.disk import open_disk
from raftkv.server.http_api import LocalConnection
from raftkv.server.node import ServerNode
from raftkv.server.telemetry import Metrics, Progress
from raftkv.server.tls import NodeTls
from raftkv.util.clock import SystemClock
from raftkv.versions import LATEST

ROUTES: Final = ("pipeline", "transaction", "RAFT.ONCE", "session", "session transaction")
_HIDDEN: Final = "s3cr3t"
_PASSWORD: Final = "p" * 64
_TIMEOUT_S: Final = 60.0


def _commands(text: str) -> list[Argv]:
    return [command.encode().split() for command in text.split(";")]


_BODIES: Final = {
    "read": "redis.call('GET', 'string')",
    "write": "redis.call('SET', 'int', 0)",
    "arguments": "table.concat(args, ' ')",
}
"""Lua expressions that reach beyond the user's keys."""
_LIBRARY: Final = "#!lua name=user\n" + "\n".join(
    f"redis.register_function('{name}', function(keys, args) redis.call('SET', 'log', tostring({body})) end)\n"
    f"redis.register_function('refuse_{name}', function(keys, args) return redis.error_reply(tostring({body})) end)"
    for name, body in _BODIES.items()
)
# As in Redis, key patterns do not restrict the commands that name no keys.
_RULES: Final = "~l* ~j* ~z* ~{t}* %R~i* +@all -flushall -flushdb -swapdb -function"
_SETUP: Final = [
    [b"FUNCTION", b"LOAD", _LIBRARY.encode()],
    *_commands(f"ACL SETUSER user on >{_PASSWORD} {_RULES}; HISTORY.KEEP i; HISTORY.KEEP s"),
    *_commands(f"MSET string {_HIDDEN} int 41; HSET hash a {_HIDDEN}; SADD set {_HIDDEN}; XADD stream 1 f {_HIDDEN}"),
]
_PROTECTED: Final = _commands("MGET string int float; HGETALL hash; SMEMBERS set; XRANGE stream - +")
_PROBES: Final = _commands(
    f"MSETEX 2 last 1 string {_HIDDEN}; MSET last 1 string {_HIDDEN}; HOOK.DEL h; DUMP log; DUMP last"
)
_ATTEMPTS: Final = [
    *([b"EVAL", f"local args = ARGV return {body}".encode(), b"0"] for body in _BODIES.values()),
    *(call for name in _BODIES for call in _commands(f"FCALL {name} 0; HOOK.ADD h last AFTER {name}")),
    *(call for name in _BODIES for call in _commands(f"HOOK.ADD h last BEFORE refuse_{name}")),
    *_commands("HISTORY.DROP i; HISTORY.KEEP i AGE 1; HISTORY.KEEP i BYTES 100000; HISTORY.LIST string"),
]
"""Calls that random arguments would seldom produce."""


def steps_of(rng: Random, length: int) -> list[Step]:
    """Generate about ``length`` commands. A transaction is discarded if one is denied, so the steps are short."""
    generator, steps = Generator(rng), []
    for position in range(1, length // 2 + 1):
        commands = (command for command in generator.commands(rng.randint(1, 3)) if command.blocking is None)
        calls = [rng.choice(_ATTEMPTS) if rng.random() < 0.4 else generator.call(command) for command in commands]
        steps.append(Step(position, START_MS, LATEST, [Group(PLAIN, 0, len(calls), encode_commands(calls))]))
    return steps


def run(steps: Sequence[Step]) -> None:
    """Send the steps to a new node. Raises CheckError if a check fails."""
    with TemporaryDirectory() as folder:
        asyncio.run(_run(Path(folder), steps))


async def _run(folder: Path, steps: Sequence[Step]) -> None:
    async with _running(folder) as node:
        admin, user = _connect(node), _connect(node)
        await admin.execute(*_SETUP)
        session = await user.execute([b"AUTH", b"user", _PASSWORD.encode()], [b"RAFT.SESSION", b"OPEN"])
        protected, rules = await admin.pipeline(*_PROTECTED), await _history_rules(admin)
        for step in steps:
            route = ROUTES[step.position % len(ROUTES)]
            calls = [argv for group in step.groups for argv in commands_in(group)]
            seen = await user.pipeline(*_framed(calls, route, session, step.position))
            seen += await admin.pipeline(*_PROBES)  # a refusal is a hook's text, and the user may read the dumped keys
            try:
                if _HIDDEN in repr(seen):
                    raise CheckError("a user saw a hidden value", repr(seen)[:400])
                check_equal("a user changed a protected key", protected, await admin.pipeline(*_PROTECTED))
                check_equal("a user discarded history", rules, await _history_rules(admin))
            except CheckError as error:
                error.args = (f"{error} (entry {step.position}, sent as {route})",)
                raise


def _framed(calls: list[Argv], route: str, session: bytes, position: int) -> list[Argv]:
    def in_session(argv: Argv, at: int = 0) -> Argv:
        return [b"RAFT.SESSION", b"RUN", session, b"%d" % (10 * position + at), b"%d" % (10 * position - 1), *argv]

    if route == "pipeline":
        return calls
    if route == "session":
        return [in_session(argv, at) for at, argv in enumerate(calls)]
    ends = {"transaction": [b"EXEC"], "RAFT.ONCE": [b"RAFT.ONCE", b"%d" % position, b""]}
    return [[b"MULTI"], *calls, ends.get(route) or in_session([b"EXEC"])]


async def _history_rules(admin: LocalConnection) -> list[Any]:
    """Return the limits of the rules over keys that the user may not write."""
    rules = [dict(zip(rule[::2], rule[1::2], strict=True)) for rule in await admin.execute([b"HISTORY.INFO"])]
    return [(rule[b"prefix"], rule[b"age"], rule[b"max_bytes"]) for rule in rules if rule[b"prefix"] in {b"i", b"s"}]


def _connect(node: ServerNode) -> LocalConnection:
    connection = LocalConnection(node, asyncio.Transport())
    connection.timeout_s = _TIMEOUT_S
    return connection


@asynccontextmanager
async def _running(folder: Path) -> AsyncIterator[ServerNode]:
    """Start a single node that listens only on its peer port."""
    with socket.create_server(("127.0.0.1", 0)) as held:
        address = f"127.0.0.1:{held.getsockname()[1]}"
        settings = Settings(
            node_id="n1",
            data_dir=folder,
            peers={"n1": address},
            peer_listen=address,
            peer_advertise=address,
            fsync="no",
            loglevel="error",
            disk_reserve_bytes=0,
            disk_low_bytes=0,
            request_timeout_ms=int(1000 * _TIMEOUT_S),
        )
        directory = DataDirectory.open(str(folder), node_id="n1", cluster_id=settings.cluster_id, new_disk_id="d1")
        clock, metrics, clients = SystemClock(), Metrics(), ClientRegistry()
        progress, access = Progress(clock.monotonic), AccessControl(settings, clock, clients, metrics)
        disk = open_disk(settings, directory, clock, metrics, progress)
        users, tls = load_bootstrap_users(settings), NodeTls(settings, Mock(), clock.monotonic)
        node = ServerNode(settings, directory, clock, metrics, clients, disk, None, progress, access, users, tls)
    try:
        await node.start(Mock(), AsyncMock())
        async with asyncio.timeout(_TIMEOUT_S):
            while node.machine.cluster_version < LATEST:  # noqa: ASYNC110 -- no event reports it
                await asyncio.sleep(0.01)
        yield node
    finally:
        await node.stop()
