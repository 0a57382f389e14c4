"""A small load of SET and GET, so that a fault has a visible effect on a cluster that is otherwise idle.

Every member gets one client, which stays with that member and sends an equal share. A client that is waiting for
replies sends nothing more, and does not make up for it later.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from itertools import count, cycle, islice
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.http_api.routes.faults import require_faults
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import QueryParams, Strict

KEY_PREFIX: Final = "raftkv:load:"
KEYS: Final = 100
TTL_S: Final = 30
TICK_S: Final = 0.05
"""The shortest interval between one client's pipelines, which are alternately writes and reads."""
REPORT_S: Final = 1.0
LOADS_MAX: Final = 4
"""The most loads that one node runs at a time."""

_running: Final[set[str]] = set()
"""The key prefixes of the loads that this process is running."""


class Load(Strict):
    """The size of a load."""

    rate: Annotated[int, Meta(ge=10, le=1000, description="Commands per second, for the whole cluster.")] = 300
    seconds: Annotated[int, Meta(ge=1, le=900)] = 300


class LoadClient(Struct):
    """The totals of one member's client."""

    node: str
    succeeded: int = 0
    failed: int = 0
    error: Annotated[str | None, Meta(description="The error of its last pipeline, if that failed.")] = None


class LoadProgress(Struct):
    """The state of a load."""

    prefix: Annotated[str, Meta(description=f"The prefix of its {KEYS} keys, which expire after {TTL_S} seconds.")]
    remaining_s: Annotated[int, Meta(description="0 in the last event.")]
    clients: list[LoadClient]


@route("POST", "/faults/load")
async def run_load(caller: Caller, query: QueryParams, body: Load) -> AsyncIterator[LoadProgress]:
    """Write and read temporary keys through every member, until the time is up or the response is closed."""
    require_faults(caller)
    prefix = f"{KEY_PREFIX}{secrets.token_hex(4)}:"
    keys = [f"{prefix}{number}".encode() for number in range(KEYS)]
    caller.require(_set(keys[0]), _get(keys[0]))
    await caller.shared(db=query.db)  # an unknown database fails the request, rather than every client
    if len(_running) >= LOADS_MAX:
        raise ProblemError("TRYAGAIN", f"this node is already running {LOADS_MAX} loads; stop one of them")
    clients = [LoadClient(member) for member in caller.members()]
    tasks = [asyncio.create_task(_send(caller, client, query.db, keys, body.rate / len(clients))) for client in clients]
    _running.add(prefix)
    try:
        now = asyncio.get_running_loop().time
        deadline = now() + body.seconds
        while (remaining_s := round(deadline - now())) > 0:
            yield LoadProgress(prefix, remaining_s, clients)
            crashed, _ = await asyncio.wait(tasks, timeout=REPORT_S)
            for task in crashed:
                task.result()
    finally:
        _running.discard(prefix)
        for task in tasks:
            task.cancel()
    yield LoadProgress(prefix, 0, clients)


async def _send(caller: Caller, client: LoadClient, db: str, keys: list[bytes], rate: float) -> None:
    now = asyncio.get_running_loop().time
    size = max(1, round(rate * TICK_S))
    names = cycle(keys)
    for tick in count():
        began = now()
        if tick % 2 == 0:
            batch = list(islice(names, size))
        commands = [*map(_get if tick % 2 else _set, batch)]
        pause_s = size / rate
        try:
            replies = await (await caller.shared(client.node, db)).pipeline(*commands, writes=tick % 2 == 0)
            errors = [to_problem(reply) for reply in replies if isinstance(reply, RaftKVError)]
        except ProblemError as error:
            errors, pause_s = [error] * size, REPORT_S  # the member is down; do not keep dialing it
        client.succeeded += size - len(errors)
        client.failed += len(errors)
        client.error = f"{errors[0].code} {errors[0].document().detail}" if errors else None
        await asyncio.sleep(max(0.0, began + pause_s - now()))


def _set(key: bytes) -> Argv:
    return [b"SET", key, b"load", b"EX", b"%d" % TTL_S]


def _get(key: bytes) -> Argv:
    return [b"GET", key]
