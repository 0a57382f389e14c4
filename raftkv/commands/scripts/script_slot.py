"""Confines a script on a sharded cluster to the hash slots of its declared keys, or else to the first that it touches.

The guard lets a script declare keys of several slots only in a transaction across slots.

A script that touches another slot is rolled back, and its error ends with :data:`NEEDS_OTHER_SLOTS`. That is no redirect,
since running it on another shard would not help. Only a script that finds its first slot locked is repeated by its node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftkv.commands.registry import Argv, Command, Context
from raftkv.commands.slots import (
    HASH_TAG_ADVICE,
    check_flush,
    check_prefix,
    check_sees_all_keys,
    data_command,
    is_flush,
    is_served,
    reads_all_shards,
    single_key_commands,
    slot_keys,
    slots_of,
)
from raftkv.commands.sorting import reads_other_slots
from raftkv.commands.unlocked_reads import UnlockedReads
from raftkv.errors import NEEDS_OTHER_SLOTS, RESENT, CommandError, LimitError, RefusedError, ScriptEndError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply
from raftkv.protocol.slots import PlacedPrefixes
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace
from raftkv.store.placement import Placement
from raftkv.store.slots import FOREIGN, LOCKED, OWNED, SLOTS

_REDIRECTS: Final = (b"-WRONGSHARD", b"-MOVED ", b"-ASK ", b"-TRYAGAIN the replies before ")
NEEDS_OTHER_SLOTS_END: Final = f"{NEEDS_OTHER_SLOTS}\r\n".encode()
_ROLLED_BACK: Final = f". The script was rolled back. {NEEDS_OTHER_SLOTS}"
_LOCKED: Final = (
    "Script attempted to access a slot that a transaction across shards has locked; declare the key in KEYS, so that "
    "the script waits for it"
)


class ScriptSlot:
    """The slots of the running script."""

    def __init__(self) -> None:
        self._slots: list[int] = []
        self._database, self._slot_of = 0, Placement()[0]
        self._via_proxy = self._may_refuse = self._is_hook = self._has_other_parts = self._is_eventual = False
        self.refused: int | None = None
        """The locked slot that the script has tried to use first. All its further calls fail."""
        self.left: str | None = None
        """The first error for a key outside its slots."""
        self._single_key = single_key_commands()
        self.states = bytearray([FOREIGN]) * SLOTS
        """Slot states in which only those slots are served, so that the fast path leaves all others to :meth:`check`."""

    def begin(self, ctx: Context, keys: Sequence[bytes], *, is_hook: bool) -> None:
        """Start a script whose declared keys the shard has accepted."""
        self._via_proxy, self._may_refuse = ctx.via_proxy, not ctx.in_transaction
        self.refused, states = None, self.states
        self._database, self._slot_of = ctx.db_index, ctx.keyspace.placement[ctx.db_index]  # SELECT keeps the slots
        self.left, self._is_hook, self._has_other_parts = None, is_hook, ctx.has_other_parts
        self._is_eventual = ctx.keyspace.local and ctx.db.eventual
        for slot in self._slots:
            states[slot] = FOREIGN
        self._slots = [*map(self._slot_of, keys)]
        for slot in self._slots:
            states[slot] = OWNED

    def check(self, keyspace: Keyspace, argv: Argv, version: int, reads: UnlockedReads | None) -> None:
        """Raise CommandError unless the script may call ``argv`` in cluster version ``version``."""
        if argv[0] in self._single_key and len(argv) > 1 and self.states[self._slot_of(argv[1])] == OWNED:
            return
        if self.refused is not None:
            raise LimitError(_LOCKED)
        command = data_command(argv, version)
        if argv[0].upper() == b"PUBLISH":
            self._may_refuse = False
            if self._has_other_parts:  # only the coordinator can put the messages of all parts in order
                raise self._leave("Script attempted to publish in a transaction across shards", version)
        if reads is None:  # a trial refuses every flush, and the locks in its way would be its own
            try:
                check_flush(keyspace, command, CommandError.code)
            except LimitError as error:  # a coordinator can wait
                raise self._leave(error.message, version) if self._via_proxy and is_flush(command) else error from None
        check_prefix(command, argv, version)
        slots = {*slots_of(command, slot_keys(command, argv), self._slot_of)}
        if not slots:
            if command is not None and (self._via_proxy or (self._is_hook and _hooks_see_all_keys(version))):
                check = partial(self._check_sees_all_keys, keyspace, command, argv, version)
                if reads is None:
                    check()
                else:  # other slots may move before the commit
                    reads.read(b"all slots", check)
            return
        if not self._slots and len(slots) == 1:
            slot = min(slots)
            if reads is None:
                self._check_free(keyspace, slot, version)
            elif slot not in reads.slots:
                reads.read(b"slot %d" % slot, partial(self._check_free, keyspace, slot, version))
                reads.slots.add(slot)
            self._slots, self.states[slot] = [slot], OWNED
        is_outside = any(self.states[slot] != OWNED for slot in slots)
        if is_outside and reads is None and _is_still_whole(keyspace, slots, version):
            return
        if is_outside or _sorts_by_other_slots(command, argv, keyspace.placement.prefixes_in(self._database), version):
            can_span = self._via_proxy and not self._is_eventual
            remedy = f"declare every key in KEYS, or {HASH_TAG_ADVICE}" if can_span else HASH_TAG_ADVICE
            raise self._leave(f"Script attempted to access keys that do not hash to the same slot; {remedy}", version)

    @versioned
    def final_reply(self, reply: Reply, _version: int) -> Reply:
        """Return the refusal of a script that has left its slots, even if it has caught the error."""
        if self.left is None:
            return reply
        return LimitError(self.left + (". The script was rolled back" if self._is_eventual else _ROLLED_BACK))

    @versioned
    def _leave(self, message: str, _version: int) -> LimitError:
        self.left = self.left or message
        return LimitError(message) if self._is_hook else ScriptEndError(message)

    @versioned
    def leave_with_hook(self, error: CommandError, version: int) -> CommandError:
        """Return what a command's error means for the script, which has left its slots if a hook of the command has."""
        is_left = isinstance(error, RefusedError) and error.message.endswith(_ROLLED_BACK)
        return self._leave(error.message.removesuffix(_ROLLED_BACK), version) if is_left else error

    def _check_sees_all_keys(self, keyspace: Keyspace, command: Command, argv: Argv, version: int) -> None:
        try:
            check_sees_all_keys(keyspace, command, argv, self._slots[0] if self._slots else None, self._database)
        except LimitError as error:
            can_span = reads_all_shards(command) or is_flush(command)
            raise self._leave(error.message, version) if can_span else error from None

    def _check_free(self, keyspace: Keyspace, slot: int, version: int) -> None:
        if keyspace.slot_states is not None and keyspace.slot_states[slot] == LOCKED:
            self.refused = slot if self._may_refuse else None
            raise self._leave(_LOCKED, version)
        if not is_served(keyspace, slot):
            raise self._leave(
                "Script attempted to access a non local key in a cluster node; declare the key in KEYS, so that "
                "the script is sent to its shard",
                version,
            )


@versioned
def _is_still_whole(keyspace: Keyspace, slots: set[int], _version: int) -> bool:
    """Allow any free slot until the only shard gives up its first. As with commands in several slots, scripts that were
    sent while the cluster was unsharded are still arriving then, and the proxy does not retry them.
    """
    states = keyspace.slot_states
    assert states is not None
    return keyspace.rebalancing and FOREIGN not in states and all(states[slot] == OWNED for slot in slots)


@versioned
def _hooks_see_all_keys(_version: int) -> bool:
    return True


@versioned
def _sorts_by_other_slots(command: Command | None, argv: Argv, placed: PlacedPrefixes, _version: int) -> bool:
    return reads_other_slots(command, argv, placed)


def needs_other_slots(reply: bytes) -> bool:
    """Return whether the encoded reply to a script says that it was rolled back for leaving its slots."""
    return reply.endswith(NEEDS_OTHER_SLOTS_END) and reply.startswith(b"-")


@versioned
def unlike_refusal(error: CommandError, _version: int) -> CommandError:
    """Return a script's own error, which must not end like that refusal on any cluster, or the script would run twice."""
    if isinstance(error, RefusedError) or not needs_other_slots(line := encode(error, 2)):
        return error
    code, _, message = line[1:-2].decode(errors="replace").partition(" ")
    return CommandError(f"{message}.", code=code)


@versioned
def without_retry(error: CommandError, _version: int) -> CommandError:
    """Return a script's error, but as an ordinary one if its sender would take it for the node's and run the script again."""
    line = encode(error, 2)[1:-2].decode(errors="replace")
    return CommandError(line) if line.partition(" ")[0] in RESENT and not isinstance(error, RefusedError) else error


def without_redirect(error: CommandError) -> CommandError:
    """Return a script's error, but as an ordinary one if it looks like a redirect."""
    line = encode(error, 2)
    return CommandError(line[1:-2].decode(errors="replace")) if line.startswith(_REDIRECTS) else error
