"""The replicated component that stores the last time that TIME returned to a script."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace

SCRIPT_CLOCK: Final = b"script_clock"
_BYTES: Final = 8


class ScriptClock:
    """Includes the last time that TIME returned to a script (:attr:`raftkv.store.library.Library.time_us`) in snapshots
    and state digests. Scripts advance that time; this class only saves and restores it.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        self._library = keyspace.library

    @property
    def checksum(self) -> int:
        """The time in microseconds, or 0 until a script of cluster version 4 calls TIME."""
        return self._library.time_us

    def apply(self, _context: Context, _args: Argv, /) -> Reply:
        """Raise CommandError: only scripts that call TIME change this clock, never a logged command addressed to it."""
        raise CommandError("the script clock takes no orders")

    def packed(self) -> bytes:
        """Serialize the time for a snapshot."""
        return self.checksum.to_bytes(_BYTES) if self.checksum else b""

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        """Load the time from a snapshot. Raise InvariantError if the data is damaged."""
        if len(packed) not in {0, _BYTES}:
            raise InvariantError(f"the script clock in the snapshot has {len(packed)} bytes, expected {_BYTES}")
        self._library = keyspace.library
        self._library.time_us = int.from_bytes(packed)
