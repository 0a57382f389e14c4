"""Confines a script to one hash slot on a sharded cluster: that of its declared keys, or else the first that it touches.

A script may already have written when it touches another slot. So it gets an ordinary error, and never one that makes
a node or client run the script again.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv
from raftkv.commands.slots import (
    HASH_TAG_ADVICE,
    check_flush,
    check_sees_all_keys,
    data_command,
    is_served,
    single_key_commands,
    slot_keys,
)
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import FOREIGN, OWNED, SLOTS, key_slot

_REDIRECTS: Final = (b"-WRONGSHARD", b"-MOVED ", b"-ASK ")


class ScriptSlot:
    """The slot of the running script."""

    def __init__(self) -> None:
        self._slot: int | None = None
        self._via_proxy = False
        self._single_key = single_key_commands()
        self.states = bytearray([FOREIGN]) * SLOTS
        """Slot states in which only that slot is served, so that the fast path leaves all others to :meth:`check`."""

    def begin(self, key: bytes | None, *, via_proxy: bool) -> None:
        """Start a script whose declared keys the shard has accepted. ``key`` is the first of them, if any."""
        self._via_proxy = via_proxy
        if self._slot is not None:
            self.states[self._slot], self._slot = FOREIGN, None
        if key is not None:
            self._slot = slot = key_slot(key)
            self.states[slot] = OWNED

    def check(self, keyspace: Keyspace, argv: Argv, version: int) -> None:
        """Raise CommandError unless the script may call ``argv`` in cluster version ``version``."""
        if argv[0] in self._single_key and len(argv) > 1 and key_slot(argv[1]) == self._slot:
            return
        command = data_command(argv, version)
        check_flush(keyspace, command, CommandError.code)
        slots = [key_slot(key) for key in slot_keys(command, argv)]
        if not slots:
            if self._via_proxy and command is not None:
                check_sees_all_keys(keyspace, command, argv, self._slot)
            return
        wanted = slots[0] if self._slot is None else self._slot
        if slots.count(wanted) != len(slots):
            raise CommandError(f"Script attempted to access keys that do not hash to the same slot; {HASH_TAG_ADVICE}")
        if self._slot is None:
            if not is_served(keyspace, wanted):
                raise CommandError(
                    "Script attempted to access a non local key in a cluster node; declare the key in KEYS, so that "
                    "the script is sent to its shard"
                )
            self._slot, self.states[wanted] = wanted, OWNED


def without_redirect(error: CommandError) -> CommandError:
    """Return a script's error, but as an ordinary one if it looks like a redirect."""
    line = encode(error, 2)
    return CommandError(line[1:-2].decode(errors="replace")) if line.startswith(_REDIRECTS) else error
