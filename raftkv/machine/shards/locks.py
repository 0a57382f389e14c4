"""The locks that prepared transactions hold on a shard's keys.

A slot with any lock has the state LOCKED, which sends its commands from the fast path to the guard. There, a command
is refused only if its own claim conflicts with a lock. Locks go by key name, whatever the database.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftkv.access.scripts import unwrap_script
from raftkv.commands.cluster_wide import needs_transaction
from raftkv.commands.registry import Argv, Command
from raftkv.commands.slots import (
    data_command,
    slot_keys,
    slots_of,
    uses_only_first_key,
    writes_all_shards,
    writes_prefix,
)
from raftkv.errors import CommandError
from raftkv.machine.packed import is_packed, slots_in, writes_in
from raftkv.protocol.slots import SlotOf
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import LOCKED, OWNED, SLOTS
from raftkv.versions import LATEST

_LINKING_GROUPS: Final = frozenset({"scripting", "timeseries"})
"""The commands that may use other keys in the slots of their own, such as the compactions of a time series."""


class Claim(NamedTuple):
    """What a command or transaction may use. Claims that only read are compatible."""

    slots: frozenset[int]
    keys: frozenset[bytes] | None = None
    """None stands for all keys of the slots."""
    writes: bool = True

    def conflicts_with(self, other: Claim) -> bool:
        if not (self.writes or other.writes) or self.slots.isdisjoint(other.slots):
            return False
        return self.keys is None or other.keys is None or not self.keys.isdisjoint(other.keys)

    def union(self, other: Claim) -> Claim:
        keys = None if self.keys is None or other.keys is None else self.keys | other.keys
        return Claim(self.slots | other.slots, keys, self.writes or other.writes)

    def overlap(self, lock: Claim) -> Claim:
        """Return the part of ``lock`` that concerns this claim."""
        keys = lock.keys if self.keys is None or lock.keys is None else self.keys & lock.keys
        return Claim(self.slots & lock.slots, keys, lock.writes)

    @property
    def is_everything(self) -> bool:
        return len(self.slots) == SLOTS


EVERYTHING: Final = Claim(frozenset(range(SLOTS)))


def claim_of(
    keyspace: Keyspace,
    database: int,
    commands: Sequence[Argv],
    version: int,
    keys: Iterable[bytes] = (),
    *,
    writes: bool = False,
) -> Claim:
    """Return the claim of ``commands``, and of further ``keys``, which may be written if ``writes`` is set."""
    if is_packed(commands):
        return Claim(slots_in(commands[0], keyspace.placement, database), None, writes_in(commands[0]))
    names, is_exact, slot_of = {*keys}, True, keyspace.placement[database]
    slots = {*map(slot_of, names)}
    claimed: dict[bytes, Argv] = {}  # the last call of each command, as a script's loop repeats some many times
    for argv in map(unwrap_script, commands):
        if (last := claimed.get(argv[0])) is not None and len(last) == len(argv) and last[1] == argv[1]:
            continue
        if uses_only_first_key(command := data_command(argv, version)):
            claimed[argv[0]] = argv
        if command is not None and (
            writes_all_shards(command) or writes_prefix(command, argv) or needs_transaction(command, argv, version)
        ):
            return EVERYTHING
        try:
            names.update(own := slot_keys(command, argv))
        except CommandError:
            continue  # it will fail without using a key
        slots.update(slots_of(command, own, slot_of))
        if command is not None:
            writes |= command.write
            is_exact = is_exact and not _may_use_other_keys(command, argv)
    if writes and keyspace.write_gate is not None:  # a hook may use any key of the slot
        is_exact = False
    return Claim(frozenset(slots), frozenset(names) if is_exact else None, writes)


def claim_of_refused(
    keyspace: Keyspace, database: int, commands: Sequence[Argv], slots: Iterable[int], watched: Iterable[bytes]
) -> Claim:
    """Return what must be free of locks for commands that were refused for ``slots``. A script without declared keys
    may use any slot.
    """
    claim = claim_of(keyspace, database, commands, LATEST, watched, writes=True)
    return claim if claim.slots.issuperset(slots) else EVERYTHING


def _may_use_other_keys(command: Command, argv: Argv) -> bool:
    return command.group in _LINKING_GROUPS or command.key_prefixes is not None or command.reads_any_key(argv)


class Locks:
    """The claims that are held, by slot and holder."""

    def __init__(self) -> None:
        self.by_slot: dict[int, Mapping[Hashable, Claim]] = {}
        """The slots of a claim share one mapping where they can, because a pipeline locks thousands."""
        self.are_in_use = False
        """Whether this process has ever seen a lock. It is not replicated."""

    def acquire(self, keyspace: Keyspace, holder: Hashable, claim: Claim) -> None:
        """Lock a claim, which may extend an earlier one of the same holder."""
        states = keyspace.slot_states
        assert states is not None
        keyspace.locked_slots, keyspace.is_locked, self.are_in_use = self.by_slot.keys(), self.covers, True
        by_slot, before, after = self.by_slot, None, {holder: claim}
        for slot in claim.slots:
            if (held := by_slot.get(slot)) is not before:
                before, after = held, {**(held or {}), holder: claim}
            by_slot[slot] = after
            if states[slot] == OWNED:
                states[slot] = LOCKED

    def release(self, keyspace: Keyspace, holder: Hashable, claim: Claim) -> None:
        states = keyspace.slot_states
        assert states is not None
        by_slot = self.by_slot
        for slot in claim.slots:
            if len(by_slot[slot]) > 1:
                by_slot[slot] = {other: held for other, held in by_slot[slot].items() if other != holder}
            else:
                del by_slot[slot]
                if states[slot] == LOCKED:
                    states[slot] = OWNED

    def covers(self, slot_of: SlotOf, key: bytes) -> bool:
        """Return whether any holder has locked ``key``, by name or with its whole slot."""
        if holders := self.by_slot.get(slot_of(key)):
            for claim in holders.values():  # a generator would double the cost, which expiry pays for thousands of keys
                if claim.keys is None or key in claim.keys:
                    return True
        return False

    def blockers(self, claim: Claim) -> dict[Hashable, Claim]:
        """Return the locks that conflict with ``claim`` by their holders, in no particular order."""
        return {holder: held for holder, held in self._near(claim).items() if held.conflicts_with(claim)}

    def refuses(self, keyspace: Keyspace, claim: Claim, own: Hashable = None) -> bool:
        """Return whether ``claim`` must wait for a holder other than ``own``.

        A locked key does not expire for its transaction. So no reader may see it as expired either, and go on to
        write something that the transaction then reads on another shard.
        """
        near = [held for holder, held in self._near(claim).items() if holder != own]
        if not near or any(held.conflicts_with(claim) for held in near):
            return bool(near)
        as_write = claim._replace(writes=True)
        return any(held.conflicts_with(as_write) for held in near) and _has_expired_keys(keyspace, claim)

    def _near(self, claim: Claim) -> dict[Hashable, Claim]:
        found: dict[Hashable, Claim] = {}
        for slot in self.by_slot.keys() & claim.slots:
            found.update(self.by_slot[slot])
        return found


def _has_expired_keys(keyspace: Keyspace, claim: Claim) -> bool:
    never = keyspace.now_ms + 1
    for database in keyspace.overdue():
        if claim.keys is None and not claim.slots.isdisjoint(keyspace.placement.slots):
            return True  # placed keys may be in any bucket
        keys = (key for slot in claim.slots for key in database.bucket(slot)) if claim.keys is None else claim.keys
        if any(database.expiries.get(key, never) < never or database.has_expired_fields(key) for key in keys):
            return True
    return False
