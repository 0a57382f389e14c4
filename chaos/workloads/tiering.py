"""Makes the values of a workload cold, for runs with tiering.

A key that is used every few milliseconds never leaves memory. So the clients rotate together through several sets of
keys, while :class:`Ballast` pushes the idle sets out of memory and out of the engine's write buffer. At each turn,
readers and writers meet on the same cold keys. :class:`PaddingClient` makes strings large enough to be spilled.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Final

from chaos.clients import Arguments, Client, Decision, text_of
from chaos.workloads.base import Workload, ignore_reply
from raftkv.fast.plain_accounting import USES_MAX

KEY_SETS: Final = 24
TURN_S: Final = 0.125
"""How long the clients use one set of keys."""
PADDING_BYTES: Final = 400
BALLAST: Final = "ballast:"
BALLAST_BYTES: Final = 128 << 10
BALLAST_KEYS: Final = 32
BALLAST_INTERVAL_S: Final = 0.06
BACKLOG: Final = "backlog"
BACKLOG_JOBS: Final = 500
JOB_BYTES: Final = 16 << 10
_SEPARATOR: Final = "~"
_ADD_JOB: Final = """
redis.call('HSET', KEYS[2], ARGV[1], ARGV[2])
redis.call('SADD', KEYS[3], ARGV[2])
redis.call('ZADD', KEYS[4], redis.call('HINCRBY', KEYS[2], 'added', 1), ARGV[2])
return redis.call('RPUSH', KEYS[1], ARGV[1])"""
_TAKE_JOB: Final = """
local id = redis.call('LPOP', KEYS[1])
if not id then return false end
local job = redis.call('HGET', KEYS[2], id) or ''
local found = redis.call('HDEL', KEYS[2], id) + redis.call('SREM', KEYS[3], job)
return found == 2 and redis.call('ZPOPMIN', KEYS[4])[1] == job and job or id .. ' is not in every collection'"""


class Ballast(Workload):
    """Overwrites large registers in turn. Only the final reads load them."""

    name = "ballast"
    about = "large values that displace the others from memory"
    raftkv_client_only = True

    def step(self) -> None:
        value = self.unique_value()
        key = f"{BALLAST}{self.session.number}:{self.steps % BALLAST_KEYS}"
        # The tier spills rarely used values first. Without these uses, the ballast would displace only itself.
        commands: list[Arguments] = [("SET", key, value), *[("PERSIST", key)] * USES_MAX]
        client = self.session.client
        self.session.perform("register", "write", key, value, lambda: ignore_reply(client.batch(commands, atomic=True)))


class Backlog(Workload):
    """Keeps one queue long. With tiering, its padded jobs take four times ``maxmemory``, so most are in pages."""

    name = BACKLOG
    about = "a queue with a long backlog, which with --tier is larger than memory"
    _length = 0

    def step(self) -> None:
        key = self._key()
        if self.rng.random() < (0.95 if self._length < BACKLOG_JOBS else 0.3):
            value = self.unique_value()
            self.session.send("queue", "push", key, value, self._push(value), self._note_length)
        else:
            self.session.send("queue", "pop", key, None, self._pop(), lambda reply: text_of(unpad(reply)))

    def _key(self) -> str:
        return f"{self.prefix}{BACKLOG}"

    def _push(self, value: str) -> Arguments:
        return ("RPUSH", self._key(), value)

    def _pop(self) -> Arguments:
        return ("LPOP", self._key())

    def _note_length(self, reply: Any) -> None:
        self._length = int(reply)


class Jobs(Backlog):
    """Queues only the IDs. A pop returns the job if a hash, a set and a sorted set all still had it."""

    name = "jobs"
    about = "a queue whose jobs are in a hash, a set and a sorted set, which with --tier are larger than memory"

    def _key(self) -> str:
        return f"{self.prefix}{{jobs}}"

    def _call(self, script: str, *args: str) -> Arguments:
        return ("EVAL", script, "4", *[self._key() + end for end in ("", ":hash", ":set", ":zset")], *args)

    def _push(self, value: str) -> Arguments:
        return self._call(_ADD_JOB, value, pad(value, JOB_BYTES))

    def _pop(self) -> Arguments:
        return self._call(_TAKE_JOB)


def pad(value: str, size: int) -> str:
    """Append ``size`` bytes that are derived from ``value``."""
    return value + _SEPARATOR + hashlib.shake_128(value.encode()).hexdigest(size // 2)


def unpad(reply: Any) -> Any:
    """Remove the padding from the strings in a reply. A string with damaged padding matches no written value."""
    if isinstance(reply, list):
        return [unpad(item) for item in reply]
    text = reply.decode("latin-1") if isinstance(reply, bytes) else reply
    if not isinstance(text, str) or _SEPARATOR not in text:
        return reply
    value, _, padding = text.partition(_SEPARATOR)
    intact = len(padding) in {PADDING_BYTES, BALLAST_BYTES, JOB_BYTES} and text == pad(value, len(padding))
    return value if intact else f"{value} with damaged padding"


class PaddingClient:
    """Pads the values that a client sets or adds to a backlog, and restores them in replies and so in the history."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def connect(self) -> None:
        self._client.connect()

    def call(self, *args: str) -> Any:
        return unpad(self._client.call(*_padded(args)))

    def batch(self, commands: Sequence[Arguments], *, atomic: bool) -> list[Any]:
        return [unpad(reply) for reply in self._client.batch([_padded(args) for args in commands], atomic=atomic)]

    def watch(self, reads: Sequence[Arguments], decide: Decision) -> list[Any] | None:
        replies = self._client.watch(reads, lambda found: [_padded(args) for args in decide(unpad(found))])
        return replies and [unpad(reply) for reply in replies]

    def close(self) -> None:
        self._client.close()


def _padded(args: Arguments) -> Arguments:
    if args[0] == "RPUSH" and args[1].endswith(BACKLOG):
        return ("RPUSH", args[1], pad(args[2], JOB_BYTES))
    if args[0] != "SET":
        return args
    _, key, value, *options = args
    return ("SET", key, pad(value, BALLAST_BYTES if key.startswith(BALLAST) else PADDING_BYTES), *options)
