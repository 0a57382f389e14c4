"""Turns a blocking pop with keys in several slots into the pop of its first key that exists.

That is an ordinary pop in one slot, so its element is delivered or put back like any other. The earlier keys must be
empty at that moment. So a transaction locks them and the popped key, and hands its locks over to the pop, which runs only
while the transaction is prepared on its shard. That shard is the decider, and no other releases a lock before it has.

A hook may use the keys of other shards. So the transaction runs a pop that has hooks, and the pop's entry only decides it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import compress
from typing import Any, Final, NamedTuple

from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.errors import BusyError, UnknownOutcomeError
from raftkv.machine.blocked_clients import NO_LOCK
from raftkv.server.connections import ConnectionHost, caller_of, transact
from raftkv.server.proxy.router import decode
from raftkv.server.shards import PATIENCE_MS, Done, Finding, Pop
from raftkv.store.keyspace import Keyspace
from raftkv.util.callbacks import ignore


class PopLock(NamedTuple):
    """What lets a pop run."""

    name: bytes
    release: Callable[[bool], None] = ignore
    """Takes whether the pop is known to be in the log."""
    committing: asyncio.Future[bytes] | None = None
    """If the pop has hooks, it ends when all shards have their writes."""


NOT_LOCKED: Final = PopLock(b"not locked")
"""A pop with this lock takes nothing. In a session, it still gets the reply to an earlier attempt."""


def is_plain_pop(command: Command, argv: Argv) -> bool:
    """Return whether a blocking command takes from the first of its keys that exists, and uses no other."""
    blocking = command.blocking
    return blocking is not None and blocking.value_type != "stream" and blocking.keys(argv) == command.keys_of(argv)


async def find_first_key(
    node: ConnectionHost, user: str, database: int, argv: Argv, found: Finding | None = None
) -> bytes | None:
    """Return the first key that seems to exist, or None if all were empty at some instant. Raises RaftKVError.

    ``found`` is the result of a probe that has just been made.
    """
    command, found = lookup(argv), found or await node.shards.probe(database, argv, caller_of(node, user))
    keys = command.keys_of(argv)
    if found.is_empty or found.filled:
        return min(found.filled, key=keys.index, default=None)
    if found.must_run:
        command.function(Context(Keyspace()), argv)  # without its keys, a pop only checks its arguments
    try:
        counts = decode(await transact(node, user, database, 2, [[b"EXISTS", key] for key in keys], is_multi=True))
    except UnknownOutcomeError:
        raise BusyError("a shard did not answer a read of the keys; nothing was done, try again") from None
    return next(compress(keys, counts), None)


async def lock_for_pop(
    node: ConnectionHost, user: str, database: int, argv: Argv, key: bytes, *, runs_hooks: bool = False
) -> PopLock:
    """Return the lock for a pop of ``key``, or NOT_LOCKED if it is not the first that exists. Raises RaftKVError."""
    keys = lookup(argv).keys_of(argv)
    if key == keys[0] and not runs_hooks:
        return PopLock(NO_LOCK)
    loop = asyncio.get_running_loop()
    locked: asyncio.Future[PopLock] = loop.create_future()

    def hand_over(name: bytes, done: Done) -> None:
        def release(is_logged: bool) -> None:
            if not timer.cancelled():
                timer.cancel()
                done(is_logged, None)

        timer = loop.call_later(0 if locked.cancelled() else PATIENCE_MS / 1000, release, False)
        if not locked.cancelled():
            locked.set_result(PopLock(name, release, ended if runs_hooks else None))

    pop, commands = Pop(keys[: keys.index(key) + 1], hand_over), [argv] if runs_hooks else []
    ended = transact(node, user, database, 3, commands, has_left_slots=runs_hooks, pop=pop)
    try:
        either: list[asyncio.Future[Any]] = [locked, ended]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if locked.done():
            return locked.result()
        if refusal := ended.result():
            decode(refusal)
        return NOT_LOCKED
    finally:
        if locked.cancel():
            ended.cancel()
