"""Refuses commands for slots that this shard does not serve, before they change anything.

The check runs where a command runs: in apply, or after the read barrier. A check on arrival could be out of date by
then. The fast path reads the same state bytes, and leaves every command that it would refuse to this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.errors import CommandError
from raftkv.store.slots import FOREIGN, OWNED, key_slot

_WHOLE_DATABASES: Final = frozenset({"FLUSHDB", "FLUSHALL", "SWAPDB"})
"""The commands that would miss, or be undone by, keys on their way between shards."""


class SlotError(CommandError):
    """The slot is frozen or belongs to another shard. The client's node turns this into a redirect."""

    code = "WRONGSHARD"

    def __init__(self, slot: int) -> None:
        super().__init__(str(slot))


class CrossSlotError(CommandError):
    """A command or transaction has keys in several slots, even if one shard happens to own them all."""

    code = "CROSSSLOT"

    def __init__(self) -> None:
        super().__init__(
            "Keys in request don't hash to the same slot; give them a common hash tag, as in {user:1}:name and "
            "{user:1}:email"
        )


class SlotGuard:
    """Checks the keys of commands against the state of their slot. Its methods raise CommandError."""

    def __init__(self, states: bytearray, is_rebalancing: Callable[[], bool]) -> None:
        self._states = states
        self._is_rebalancing = is_rebalancing

    def check(self, context: Context, argv: Argv) -> None:
        """Check one command."""
        self.check_keys(context, self._keys_of(argv))

    def check_transaction(self, context: Context, commands: Sequence[Argv], watched: Iterable[bytes]) -> None:
        """Check a transaction as a whole."""
        keys = [*watched]
        for argv in commands:
            try:
                keys += self._keys_of(argv)
            except CommandError as error:
                if error.code == "TRYAGAIN":
                    raise
                # A malformed command fails alone, when it is checked in its turn.
        self.check_keys(context, keys)

    def check_keys(self, context: Context, keys: Sequence[bytes]) -> None:
        """Check that the keys share a slot, and that this shard serves it."""
        if not keys:
            return
        slot = key_slot(keys[0])
        if len(keys) > 1 and any(key_slot(key) != slot for key in keys):
            raise CrossSlotError
        state = self._states[slot]
        # A logged read is refused with the writes around it, or it would overtake those that the client sends again.
        if state != OWNED and (state == FOREIGN or not context.keyspace.local):
            raise SlotError(slot)

    def _keys_of(self, argv: Argv) -> list[bytes]:
        argv = unwrap_script(argv)
        command = lookup(argv)
        if (command.alias_of or command.name) in _WHOLE_DATABASES and self._is_rebalancing():
            raise CommandError(
                f"{command.name} cannot run while slots are moving; wait for the rebalance to end", code="TRYAGAIN"
            )
        return command.keys_of(argv)
