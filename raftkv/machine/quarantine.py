"""Temporarily refuses commands that resemble a command that had to be aborted.

Every abort pauses the cluster, so a client that repeats its command must not cause another one. Each abort counts as a
strike against the exact command and against ever wider classes of it. A class is refused once it has enough strikes:

==============================================  =======
class                                           strikes
==============================================  =======
the same arguments                              1
the same command (and script) on the same keys  2
the same command (and script)                   3
the same command with any script                4
==============================================  =======

The quarantine is replicated state, because the repeated commands may already be in the log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import msgspec
from xxhash import xxh3_64, xxh3_64_intdigest

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace

QUARANTINE: Final = b"quarantine"
DURATION_MS: Final = 5 * 60 * 1000
"""How long a class of similar commands stays on record after the last abort of a command in it."""
CLASSES: Final = ("same arguments", "same keys", "any arguments", "any script")
"""Ever wider classes of commands that resemble an aborted one. The class at index ``n`` is refused after ``n + 1``
aborts.
"""
NAME_BYTES_MAX: Final = 64


class Strikes(msgspec.Struct, array_like=True):
    """The number of aborted commands in one class of similar commands (see :data:`CLASSES`), and when that count
    expires.
    """

    name: bytes
    width: int
    """Index into CLASSES."""
    count: int = 0
    until_ms: int = 0

    @property
    def refuses(self) -> bool:
        return self.count > self.width


def clear_group() -> Group:
    """Build the log record that ends the quarantine of all commands.

    Applying it returns how many classes of similar commands were being refused.
    """
    return control_group(QUARANTINE, b"CLEAR")


class Quarantine:
    """Counts the commands that were aborted because they failed during apply, and refuses similar commands for a while.

    Implements :class:`raftkv.machine.components.Component`.
    """

    def __init__(self) -> None:
        self.strikes: dict[int, Strikes] = {}
        """The abort count of each class of similar commands, by the hash of the class."""
        self._unconfirmed: dict[int, int] = {}
        """By log index: how many commands of that entry were skipped as aborted, with their abort records still to be
        applied.
        """
        self._names: re.Pattern[bytes] | None = None
        self.checksum = 0

    def strike(self, argv: Argv, now_ms: int) -> None:
        """Record that the command ``argv`` was aborted because it failed during apply.

        This raises the abort count of each class of similar commands (:data:`CLASSES`), such as "same command on the
        same keys". A class with too many aborts is refused for a while.
        """
        name, hashes = _classes(argv)
        for width, key in enumerate(hashes):
            strikes = self.strikes.setdefault(key, Strikes(name, width))
            strikes.count += 1
            strikes.until_ms = now_ms + DURATION_MS
        self._changed()

    def refuses(self, argv: Argv) -> bool:
        """Return whether ``argv`` is quarantined."""
        return bool(self.strikes) and any(
            key in self.strikes and self.strikes[key].refuses for key in _classes(argv)[1]
        )

    def may_concern(self, entry: bytes) -> bool:
        """Return False only if ``entry`` certainly holds no quarantined command, so that it can take the fast path."""
        return self._names is not None and self._names.search(entry) is not None

    def collect(self, now_ms: int) -> None:
        """Forget the abort counts that have expired, so that the commands they covered may run again."""
        if (due := self.next_expiry_ms) is not None and due <= now_ms:
            self.strikes = {key: strikes for key, strikes in self.strikes.items() if strikes.until_ms > now_ms}
            self._changed()

    @property
    def next_expiry_ms(self) -> int | None:
        return min((strikes.until_ms for strikes in self.strikes.values()), default=None)

    def expect_records(self, index: int, count: int) -> None:
        """Record that this replica skipped ``count`` commands of log entry ``index``, because the cluster had aborted
        them after they failed to apply.

        For each aborted command, a later log entry holds an abort record. :meth:`confirm` checks those records off as
        they are applied.
        """
        self._unconfirmed[index] = count
        self._changed()

    def confirm(self, index: int) -> bool:
        """Check off one abort record. An abort record is a log record that orders all replicas to skip a failing
        command in the earlier log entry ``index``.

        Return True if this replica has already skipped a command of that entry and was waiting for the record (see
        :meth:`expect_records`).
        """
        left = self._unconfirmed.pop(index, 0)
        if left > 1:
            self._unconfirmed[index] = left - 1
        self._changed()
        return left > 0

    def _changed(self) -> None:
        names = {strikes.name for strikes in self.strikes.values()}
        self._names = re.compile(b"|".join(map(re.escape, sorted(names))), re.IGNORECASE) if names else None
        packed = self.packed()
        self.checksum = xxh3_64_intdigest(packed) if packed else 0

    def apply(self, _context: Context, args: Argv) -> Reply:
        if args != [b"CLEAR"]:
            raise CommandError("the quarantine can only be cleared")
        refused = sum(strikes.refuses for strikes in self.strikes.values())
        self.strikes = {}
        self._changed()
        return refused

    def packed(self) -> bytes:
        return encode_msgpack((self.strikes, self._unconfirmed)) if self.strikes or self._unconfirmed else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            self.strikes, self._unconfirmed = (
                msgspec.msgpack.decode(packed, type=tuple[dict[int, Strikes], dict[int, int]]) if packed else ({}, {})
            )
        except msgspec.DecodeError as error:
            raise InvariantError(f"the quarantine in a snapshot is damaged: {error}") from error
        self._changed()


def _classes(argv: Argv) -> tuple[bytes, list[int]]:
    """Return a command's name, and a hash for each class of similar commands (:data:`CLASSES`), narrowest
    class first.
    """
    argv = unwrap_script(argv)
    name = argv[0][:NAME_BYTES_MAX].upper()
    script = argv[1:2] if name in SCRIPTS else []
    try:
        keys = lookup(argv).keys_of(argv)
    except Exception:  # noqa: BLE001 -- the bug that is being contained may be in the code that finds the keys
        keys = []
    classes = [argv[1:], script + keys, script, *([[]] if script else [])]
    return name, [_hash(width, [name, *args]) for width, args in enumerate(classes)]


def _hash(width: int, args: Sequence[bytes]) -> int:
    hasher = xxh3_64(seed=width)
    for word in args:
        hasher.update(b"%d:" % len(word))
        hasher.update(word)
    return hasher.intdigest()
