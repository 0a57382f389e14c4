"""SLOWLOG: the most recent slow commands.

Arguments are truncated as in Redis, so a slow one-gigabyte MSET takes only a few kilobytes here:
https://redis.io/docs/latest/commands/slowlog-get/. Passwords are never stored (:func:`redacted`).
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from heapq import merge
from itertools import islice
from typing import Final

from msgspec import Struct

from raftkv.commands.registry import Argv

ARGUMENTS_MAX: Final = 32
"""Maximum arguments stored per command. If there are more, the last one states how many were omitted."""
ARGUMENT_BYTES_MAX: Final = 128
"""Maximum bytes stored per argument. A longer one is truncated, with a note of how many bytes were omitted."""
CONSOLE_ENTRIES_MAX: Final = 16
"""Maximum entries of the web console, so that its polling and its test load cannot push out all others."""

_REDACTED: Final = b"(redacted)"
_WRAPPERS: Final[dict[tuple[bytes, ...], int]] = {(b"acl", b"dryrun"): 3, (b"raft.session", b"run"): 5}
"""Commands that wrap another command, with the position at which the wrapped command starts."""
_MAY_HOLD_SECRETS: Final = frozenset({b"acl", b"auth", b"config", b"hello", b"migrate", b"raft.session"})
_PLAIN_RULE: Final = re.compile(
    rb"(?i)[-+~%&(][^<>]*|\)|(on|off|nopass|role:\w+|(all|no|reset|clear)(pass|keys|channels|commands|selectors)?)\)?"
)
"""ACL rules that are safe to show. Anything else may be a password that lacks its ``>`` prefix."""
_SECRET_SETTINGS: Final = frozenset(
    {b"requirepass", b"masterauth", b"peer_secret", b"peer-secret", b"admin_password", b"admin-password"}
)


class SlowEntry(Struct, frozen=True):
    """One slow command."""

    id: int
    """Grows by one with each entry; not reset by SLOWLOG RESET, as in Redis."""
    wall_s: int
    """When the entry was recorded, in seconds since the epoch."""
    micros: int
    """The command's duration."""
    argv: tuple[bytes, ...]
    """The command, truncated and with secrets redacted."""
    address: str
    """host:port of the client."""
    name: str
    """The name set with CLIENT SETNAME, or empty."""


class Slowlog:
    """The newest ``max_len`` commands that took at least ``threshold_us`` microseconds.

    A threshold of 0 logs every command, a negative one none. Older entries are dropped when it is full.
    """

    __slots__ = ("_console", "_entries", "_next_id", "threshold_us")

    def __init__(self, max_len: int, threshold_us: int) -> None:
        self._entries: deque[SlowEntry] = deque(maxlen=max(0, max_len))
        self._console: deque[SlowEntry] = deque(maxlen=CONSOLE_ENTRIES_MAX)
        self._next_id = 0
        self.threshold_us = threshold_us

    @property
    def max_len(self) -> int:
        """The number of entries kept. Lowering it drops the oldest (CONFIG SET slowlog-max-len)."""
        return self._entries.maxlen or 0

    @max_len.setter
    def max_len(self, value: int) -> None:
        self._entries = deque(self._entries, maxlen=max(0, value))

    def record(self, argv: Argv, micros: int, address: str, name: str, wall_s: int, *, console: bool = False) -> None:
        """Record the command if it was slow enough. ``argv`` is copied, never kept."""
        if not 0 <= self.threshold_us <= micros:
            return
        entry = SlowEntry(self._next_id, wall_s, micros, shortened(redacted(argv)), address, name)
        self._next_id += 1
        (self._console if console else self._entries).append(entry)

    def get(self, count: int = -1) -> list[SlowEntry]:
        """The newest ``count`` entries, newest first; all of them when ``count`` is negative."""
        newest_first = merge(reversed(self._entries), reversed(self._console), key=lambda entry: -entry.id)
        return list(islice(newest_first, self.max_len if count < 0 else min(count, self.max_len)))

    def __len__(self) -> int:
        return min(self.max_len, len(self._entries) + len(self._console))

    def reset(self) -> None:
        self._entries.clear()
        self._console.clear()


def redacted(argv: Sequence[bytes]) -> Sequence[bytes]:
    """Return ``argv`` with the passwords of AUTH, ACL SETUSER, HELLO, MIGRATE and CONFIG SET redacted."""
    if argv[0].lower() not in _MAY_HOLD_SECRETS:
        return argv
    start = 0
    while (more := _WRAPPERS.get(tuple(map(bytes.lower, argv[start : start + 2])))) and start + more < len(argv):
        start += more
    if start:
        return [*argv[:start], *redacted(argv[start:])]
    words = [word.lower() for word in argv[:2]]
    if words[0] == b"auth":
        return [argv[0], *([_REDACTED] * (len(argv) - 1))]
    if words[0] == b"migrate":
        lengths = ((at, {b"AUTH": 1, b"AUTH2": 2}.get(word.upper(), 0)) for at, word in enumerate(argv[6:], 7))
        secret = {at + step for at, length in lengths for step in range(length)}
        return [_REDACTED if at in secret else word for at, word in enumerate(argv)]
    if words[0] == b"hello":
        secret = {at + step for at, word in enumerate(argv) if word.lower() == b"auth" for step in (1, 2)}
        return [_REDACTED if at in secret else word for at, word in enumerate(argv)]
    if words == [b"acl", b"setuser"]:
        return [*argv[:3], *(word if _PLAIN_RULE.fullmatch(word) else _REDACTED for word in argv[3:])]
    if words == [b"config", b"set"]:
        return [_REDACTED if i > 2 and argv[i - 1].lower() in _SECRET_SETTINGS else w for i, w in enumerate(argv)]
    return argv


def shortened(argv: Sequence[bytes]) -> tuple[bytes, ...]:
    """Truncate to ARGUMENTS_MAX arguments of ARGUMENT_BYTES_MAX bytes, noting the omissions as Redis does."""
    if len(argv) <= ARGUMENTS_MAX:
        return tuple([bytes(word) if len(word) <= ARGUMENT_BYTES_MAX else _cut(word) for word in argv])
    kept = ARGUMENTS_MAX - 1
    return (*shortened(argv[:kept]), b"... (%d more arguments)" % (len(argv) - kept))


def _cut(word: bytes) -> bytes:
    return bytes(word[:ARGUMENT_BYTES_MAX]) + b"... (%d more bytes)" % (len(word) - ARGUMENT_BYTES_MAX)
