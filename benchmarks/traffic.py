"""What applications send, and a load generator for it. Each client waits for its replies before it sends more."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias, cast

import hiredis

from benchmarks import tools
from benchmarks.systems import LoadedSystem
from benchmarks.tools import SLACK_S, BenchError, Routing
from benchmarks.turns import verified
from raftkv.admin.topology import LOOPBACK
from raftkv.client import RaftKVError

KEYS: Final = 20_000
_RANDOM: Final = random.Random(0)  # noqa: S311 -- not for security
PAGE: Final = _RANDOM.randbytes(2_000)
BLOB: Final = _RANDOM.randbytes(100_000)
UNLOCK: Final = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end"

Command: TypeAlias = tuple[str | bytes | int, ...]
Workload: TypeAlias = Callable[[int], list[list[Command]]]
"""Returns the round trips of one operation of the client with this number. An empty one opens a new connection."""
Operation: TypeAlias = Callable[[], Awaitable[object]]


def _key(prefix: str, count: int = KEYS) -> str:
    return f"{prefix}:{_RANDOM.randrange(count):012d}"  # as loadgen writes them


def _multi(*commands: Command) -> list[Command]:
    return [("MULTI",), *commands, ("EXEC",)]


def cache_command() -> Command:
    return ("GET", _key("page")) if _RANDOM.randrange(10) else ("SETEX", _key("page"), 600, PAGE)


CACHE: Final = "Cache, 90% reads"
WORKLOADS: Final[dict[str, Workload]] = {
    CACHE: lambda _: [[cache_command()]],
    "Values of 100 KB": lambda _: [[("SET", key := _key("blob", 200), BLOB)], [("GET", key)]],
    "MGET of 20": lambda _: [[("MGET", *(_key("short") for _ in range(20)))]],
    "MSET of 5, DEL of 2": lambda client: [
        [("MSET", *(word for _ in range(5) for word in (_key("short"), client)))],
        [("DEL", _key("short"), _key("short"))],
    ],
    "Session in MULTI": lambda client: [
        [("HGETALL", key := _key("session"))],
        _multi(("HSET", key, "seen", client), ("EXPIRE", key, 600)),
    ],
    "WATCH and EXEC": lambda client: [[("WATCH", key := _key("stock"))], [("GET", key)], _multi(("SET", key, client))],
    "Lock and unlock": lambda client: [
        [("SET", key := _key("lock"), client, "NX", "PX", 9000)],
        [("EVAL", UNLOCK, 1, key, client)],
    ],
    "Job on a shared queue": lambda client: [
        _multi(("SADD", "queues", "high"), ("HSET", _key("job"), "args", client), ("LPUSH", "queue:high", client)),
        [("BRPOP", "queue:high", "queue:low", 5)],
    ],
    "Connection per request": lambda _: [[], [("CLIENT", "SETNAME", "web")], [("GET", _key("page"))]],
}


def fill(system: LoadedSystem, routing: Routing) -> None:
    """Write the keys that the workloads read, and wait for the background work that this causes."""
    load = partial(
        tools.resp, system.port, "fill", clients=10, pipeline=100, seconds=SLACK_S, keys=KEYS, routing=routing
    )
    verified(system, load(command=("SET", "page:__key__", "__random__"), value_bytes=len(PAGE)))
    verified(system, load(command=("SET", "short:__key__", "1")))
    system.wait_quiet()


class _Connection(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._reader = cast("asyncio.Transport", transport), hiredis.Reader()
        self._count = 0

    def send(self, commands: Sequence[Command]) -> asyncio.Future[list[object]]:
        self._count, self._replies = len(commands), list[object]()
        self._answered: asyncio.Future[list[object]] = asyncio.get_running_loop().create_future()
        self.transport.write(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]  # its stub takes one word
        return self._answered

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
        if len(self._replies) == self._count and not self._answered.done():
            self._answered.set_result(self._replies)

    def connection_lost(self, _exc: Exception | None) -> None:
        if self._count and not self._answered.done():
            self._answered.set_exception(BenchError("the server closed a connection"))


class Client:
    """Runs a workload on one port."""

    def __init__(self, port: int, number: int, workload: Workload) -> None:
        self._port, self._number, self._workload = port, number, workload

    async def connect(self) -> None:
        _, self.connection = await asyncio.get_running_loop().create_connection(_Connection, LOOPBACK, self._port)

    async def __call__(self) -> None:
        """Run one operation. Raises the first error reply, also from within the reply to EXEC."""
        for commands in self._workload(self._number):
            if not commands:
                self.connection.transport.close()
                await self.connect()
                continue
            replies = await self.connection.send(commands)
            for reply in replies + replies[-1] if isinstance(replies[-1], list) else replies:
                if isinstance(reply, hiredis.ReplyError):
                    raise reply


@asynccontextmanager
async def connected(workload: Workload, ports: Sequence[int], count: int) -> AsyncIterator[list[Client]]:
    """Yield clients that are spread over ``ports``, as by a load balancer, once the servers have accepted them."""
    clients: list[Client] = []
    try:
        for number in range(count):
            await (client := Client(ports[number % len(ports)], number, workload)).connect()
            clients.append(client)
        await asyncio.wait_for(asyncio.gather(*(client.connection.send([("PING",)]) for client in clients)), SLACK_S)
        yield clients
    finally:
        for client in clients:
            client.connection.transport.close()


@dataclass(slots=True)
class Outcome:
    """The operations of a load."""

    succeeded: list[float] = field(default_factory=list)
    """When each ended, in seconds since the start of the load."""
    errors: list[str] = field(default_factory=list)

    def checked(self) -> Outcome:
        """Raises BenchError unless there were operations, and all succeeded."""
        if self.errors or not self.succeeded:
            raise BenchError(
                f"{len(self.succeeded)} operations succeeded, {len(self.errors)} failed: {self.errors[:1]}"
            )
        return self


async def drive(clients: Sequence[Operation], seconds: float, arrivals: Iterator[float] | None = None) -> Outcome:
    """Let each client repeat its operation for ``seconds``. With ``arrivals``, operations start at those times instead,
    and an arrival that finds all clients busy is dropped.
    """
    outcome, start = Outcome(), time.monotonic()

    async def repeat(operation: Operation) -> None:
        while (now := time.monotonic() - start) < seconds:
            if arrivals is not None:
                if (due := next((at for at in arrivals if at >= now), None)) is None:
                    return
                await asyncio.sleep(due - now)
            try:
                await operation()
            except (hiredis.ReplyError, RaftKVError) as error:
                outcome.errors.append(str(error))
            else:
                outcome.succeeded.append(time.monotonic() - start)

    await asyncio.wait_for(asyncio.gather(*map(repeat, clients)), seconds + SLACK_S)
    return outcome
