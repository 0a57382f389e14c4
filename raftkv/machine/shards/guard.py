"""Refuses commands for slots that this shard does not serve, or for locked keys, before they change anything.

The check runs where a command runs: in apply, or after the read barrier. A check on arrival could be out of date by
then. The fast path reads the same state bytes, and leaves every command that it would refuse to this module.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from typing import Protocol

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.args import parse_int
from raftkv.commands.blocking import PUT_BACK
from raftkv.commands.registry import Argv, Context
from raftkv.commands.slots import (
    HASH_TAG_ADVICE,
    check_flush,
    check_prefix,
    data_command,
    is_served,
    single_key_commands,
    slot_keys,
    slots_of,
    writes_all_shards,
)
from raftkv.errors import NEEDS_OTHER_SLOTS, CommandError
from raftkv.machine.modes import RemoteDatabase
from raftkv.machine.shards.locks import Locks, claim_of
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.slots import FOREIGN, LOCKED, OWNED


class SlotError(CommandError):
    """The slot is frozen, locked or on another shard. The client's node waits, and then retries or redirects."""

    code = "WRONGSHARD"

    def __init__(self, slot: int) -> None:
        super().__init__(str(slot))


class CrossSlotError(CommandError):
    """A command or transaction has keys in several slots, even if one shard happens to own them all."""

    code = "CROSSSLOT"

    def __init__(self, end: str = "") -> None:
        super().__init__(f"Keys in request don't hash to the same slot; {HASH_TAG_ADVICE}{end}")


@versioned
def cross_slot_refusal(_version: int) -> CrossSlotError:
    """Return the guard's refusal. A sender with outdated placement rules tells it by its end, which no script can forge."""
    return CrossSlotError(f". {NEEDS_OTHER_SLOTS}")


def runs_again(reply: Reply) -> bool:
    """Return whether a reply refuses a command that is to be repeated: later, elsewhere or across shards."""
    return isinstance(reply, CommandError) and (
        reply.code == SlotError.code or reply.message.endswith(NEEDS_OTHER_SLOTS)
    )


class LockHolders(Protocol):
    """The prepared transactions of a shard."""

    locks: Locks

    def uses(self, slots: range) -> bool: ...
    def defer_put_back(self, database: int, undo: Sequence[Argv]) -> bool: ...
    def hand_over(self, context: Context, lock: bytes) -> bool: ...
    def decide_pop(self, context: Context, lock: bytes) -> Reply: ...


class SlotGuard:
    """Checks the keys of commands against the state of their slot. The checks raise CommandError."""

    def __init__(
        self, states: bytearray, remote: Container[int], thaw: Callable[[int], None], holders: LockHolders
    ) -> None:
        """``remote`` holds the numbers of the databases that exist only on shard 0."""
        self._states = states
        self._remote = remote
        self._single_key = single_key_commands()
        self.thaw = thaw
        """Aborts the move that has frozen the given slot, if any, for a write that can neither wait nor be refused."""
        self.defer_put_back, self.hand_over = holders.defer_put_back, holders.hand_over
        self.decide_pop = holders.decide_pop
        self._locks = holders.locks

    def check(self, context: Context, argv: Argv) -> None:
        """Check one command. A malformed one passes, and fails when it runs. The common cases pass without a look-up."""
        name, count = argv[0], len(argv)
        if name in self._single_key and count > 1:
            key = argv[1]
        elif name in SCRIPTS and count > 3 and argv[2] == b"1":
            key = argv[3]
        else:
            slots = _checked_slots(context, argv)
            # A move waits for the element that this command puts back, and a lock keeps it for later.
            if name != PUT_BACK or any(self._states[slot] == FOREIGN for slot in slots):
                self._check_slots(context, slots, (argv,))
            return
        if self._states[context.keyspace.placement[context.db_index](key)] != OWNED or context.db_index in self._remote:
            self._check_slots(context, _checked_slots(context, argv), (argv,))

    def check_transaction(self, context: Context, commands: Sequence[Argv], watched: Iterable[bytes]) -> None:
        """Check a transaction as a whole."""
        keys, slot_of = [*watched], context.keyspace.placement[context.db_index]
        slots = [*map(slot_of, keys)]
        for argv in commands:
            slots += map(slot_of, argv[1:2]) if argv[0] in self._single_key else _checked_slots(context, argv)
        self._check_slots(context, slots, commands, keys)

    def is_locked(self, context: Context, database: int, argv: Argv) -> bool:
        """Return whether a lock is in the way of a command."""
        return self._locks.refuses(context.keyspace, claim_of(context.keyspace, database, (argv,), context.version))

    def check_keys(self, context: Context, keys: Sequence[bytes]) -> None:
        """Check that the keys share a slot, and that this shard serves it."""
        self._check_slots(context, [*map(context.keyspace.placement[context.db_index], keys)])

    def _check_slots(
        self, context: Context, slots: Sequence[int], commands: Sequence[Argv] = (), watched: Sequence[bytes] = ()
    ) -> None:
        """Check that the slots are all the same, that this shard serves it, and that no lock is in the way of the
        ``commands`` that use it, or of the keys that are ``watched``.
        """
        if not slots:
            return
        if context.db_index in self._remote:
            raise RemoteDatabase.refusal()
        if slots.count(slot := slots[0]) < len(slots):
            self._check_several_slots(context, slots)
            return
        if self._states[slot] != LOCKED:
            if not is_served(context.keyspace, slot):
                raise SlotError(slot)
        elif commands and (
            # A command for another key of the slot must not overtake a refused one, which may be its client's.
            slot in context.refused_slots
            or self._locks.refuses(
                context.keyspace, claim_of(context.keyspace, context.db_index, commands, context.version, watched)
            )
        ):
            context.refused_slots.add(slot)
            raise SlotError(slot)

    @versioned
    def _check_several_slots(self, context: Context, slots: Sequence[int]) -> None:
        """Accept several slots only from the start of a plan until the only shard gives up its first slot. Commands that
        were sent while the cluster was unsharded are still arriving then.
        """
        if not context.keyspace.rebalancing or FOREIGN in self._states:
            raise cross_slot_refusal(context.version)
        for slot in slots:
            if self._states[slot] != OWNED:
                raise SlotError(slot)


def _checked_slots(context: Context, argv: Argv) -> list[int]:
    argv = unwrap_script(argv)
    command = data_command(argv, context.version)
    if (locked := context.keyspace.locked_slots) and command is not None and writes_all_shards(command):
        raise SlotError(min(locked))
    check_flush(context.keyspace, command, "TRYAGAIN")
    check_prefix(command, argv, context.version)
    placement = context.keyspace.placement
    if placement.databases and len(argv) == 2 and argv[0].upper() == b"SELECT":
        placement.check_together(context.db_index, parse_int(argv[1]))
    return slots_of(command, slot_keys(command, argv), placement[context.db_index])
