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
        key = f"{self.prefix}{BACKLOG}"
        if self.rng.random() < (0.95 if self._length < BACKLOG_JOBS else 0.3):
            value = self.unique_value()
            self.session.send("queue", "push", key, value, ("RPUSH", key, value), self._note_length)
        else:
            self.session.send("queue", "pop", key, None, ("LPOP", key), text_of)

    def _note_length(self, reply: Any) -> None:
        self._length = int(reply)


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
