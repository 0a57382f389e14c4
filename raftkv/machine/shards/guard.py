"""Refuses commands for slots that this shard does not serve, before they change anything.

The check runs where a command runs: in apply, or after the read barrier. A check on arrival could be out of date by
then. The fast path reads the same state bytes, and leaves every command that it would refuse to this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, Context
from raftkv.commands.slots import HASH_TAG_ADVICE, check_flush, data_command, is_served, slot_keys
from raftkv.errors import CommandError
from raftkv.machine.modes import RemoteDatabase
from raftkv.store.slots import key_slot


class SlotError(CommandError):
    """The slot is frozen or belongs to another shard. The client's node turns this into a redirect."""

    code = "WRONGSHARD"

    def __init__(self, slot: int) -> None:
        super().__init__(str(slot))


class CrossSlotError(CommandError):
    """A command or transaction has keys in several slots, even if one shard happens to own them all."""

    code = "CROSSSLOT"

    def __init__(self) -> None:
        super().__init__(f"Keys in request don't hash to the same slot; {HASH_TAG_ADVICE}")


class SlotGuard:
    """Checks the keys of commands against the state of their slot. The checks raise CommandError."""

    def __init__(self, thaw: Callable[[int], None]) -> None:
        self.thaw = thaw
        """Aborts the move that has frozen the given slot, if any, for a write that can neither wait nor be refused."""

    def check(self, context: Context, argv: Argv) -> None:
        """Check one command. A malformed one passes, and fails when it runs."""
        self.check_keys(context, _checked_keys(context, argv))

    def check_transaction(self, context: Context, commands: Sequence[Argv], watched: Iterable[bytes]) -> None:
        """Check a transaction as a whole."""
        self.check_keys(context, [*watched, *(key for argv in commands for key in _checked_keys(context, argv))])

    def check_keys(self, context: Context, keys: Sequence[bytes]) -> None:
        """Check that the keys share a slot, and that this shard serves it."""
        if not keys:
            return
        if type(context.db) is RemoteDatabase:
            raise RemoteDatabase.refusal()
        slot = key_slot(keys[0])
        if len(keys) > 1 and any(key_slot(key) != slot for key in keys):
            raise CrossSlotError
        if not is_served(context.keyspace, slot):
            raise SlotError(slot)


def _checked_keys(context: Context, argv: Argv) -> list[bytes]:
    argv = unwrap_script(argv)
    command = data_command(argv)
    check_flush(context.keyspace, command, "TRYAGAIN")
    return slot_keys(command, argv)
