"""Decides which commands of a transaction the coordinator must run itself, and which values it needs for them.

These are the commands that span shards, and the earlier writes on which they depend. All others run where their keys are.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.commands.registry import Context
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.commands.traits import KeyRef
from raftkv.hooks.arguments import destination, key_modes
from raftkv.server.shards.transactions.calls import Call, UnsupportedError
from raftkv.server.shards.transactions.shortcuts import SHORTCUTS
from raftkv.server.shards.transactions.values import Detail, Need
from raftkv.store.keyspace import Keyspace


def check_computable(call: Call) -> None:
    """Raise UnsupportedError if a call needs more than the present values of the keys that it names."""
    command = call.command
    assert command is not None
    if call.reads_all_shards:
        raise UnsupportedError(
            f"{command.name} can be part of a transaction only when every shard has cluster version 11; nothing was "
            "done. Send it on its own"
        )
    if command.group in {"history", "search"} or command.reads_any_key(call.unwrapped):
        raise UnsupportedError(
            f"this {command.full_name} needs more than the values of its keys, so it cannot be used together with keys "
            f"of other shards; nothing was done. To use them together, {HASH_TAG_ADVICE}"
        )


def used_keys(call: Call, keyspace: Keyspace) -> list[tuple[KeyRef, str]]:
    """Return the keys of a call with their databases, each with RO, RW, OW or RM (:mod:`raftkv.commands.key_specs`)."""
    assert call.command is not None
    if call.used is None:
        command, argv = call.command, call.unwrapped
        call.used = [((call.database, key), mode) for key, mode in key_modes(command, argv)]
        if command.cross_database(argv) and (target := destination(Context(keyspace), command, argv)) is not None:
            call.used[1:] = [(target, "OW")]
    return call.used


def needs_of(call: Call, keyspace: Keyspace) -> dict[KeyRef, Need]:
    """Return how much of each value the coordinator needs in order to run a call."""
    command = call.command
    assert command is not None
    used = used_keys(call, keyspace)
    if call.spans_shards and (shortcut := SHORTCUTS.get(command.name)) is not None:
        details = shortcut.details(call)
    else:
        ignored = {"OW", "RM"} if command.ignores_values(call.unwrapped) else {"OW"}
        if command.name in {"EXISTS", "TOUCH"}:
            ignored.add("RO")
        details = [(Detail.EXISTENCE if mode in ignored else Detail.WHOLE, b"") for _, mode in used]
        if command.name == "SINTERSTORE":  # Redis declares its destination RW
            details[0] = Detail.EXISTENCE, b""
    needs: dict[KeyRef, Need] = {}
    for (key_ref, _), detail in zip(used, details, strict=True):
        need = Need(*key_ref, *detail)
        needs[key_ref] = need if needs.get(key_ref, need) == need else Need(*key_ref)
    return needs


def check_may_precede(call: Call) -> None:
    """Raise UnsupportedError for a write that changes more than the keys that it names."""
    if call.command is not None and call.command.write and not call.keys and call.shards:
        raise UnsupportedError(
            f"{call.command.name} cannot precede a command that needs values from several shards in one "
            "transaction; nothing was done. Send it on its own"
        )


class Gathering:
    """The values that one transaction brings together. The constructor raises UnsupportedError."""

    def __init__(self, calls: Sequence[Call | bytes], keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.computed: set[int] = set()
        """The positions of the calls that the coordinator runs."""
        self.needs: dict[KeyRef, Need] = {}
        self.written: set[bytes] = set()
        """The keys that those calls may change."""
        self._slots: set[int] = set()
        for at, call in reversed([*enumerate(calls)]):
            if isinstance(call, Call) and (call.spans_shards or self._may_change_needed(call)):
                check_computable(call)
                self.computed.add(at)
                self._add(call)

    def _may_change_needed(self, call: Call) -> bool:
        if not self.needs or call.command is None or not call.command.write:
            return False
        if call.is_script:  # it may use any key in the slots of its keys, or choose a slot if it has none
            return not call.keys or not self._slots.isdisjoint(map(self._keyspace.placement[call.database], call.keys))
        check_may_precede(call)
        return any(mode != "RO" and key_ref in self.needs for key_ref, mode in used_keys(call, self._keyspace))

    def _add(self, call: Call) -> None:
        assert call.command is not None
        for (_, key), mode in used_keys(call, self._keyspace):
            self._slots.add(self._keyspace.placement[call.database](key))
            if call.command.write and mode != "RO":
                self.written.add(key)
        own = needs_of(call, self._keyspace)
        for key_ref, need in own.items():  # a stand-in is good for one command, unless none looks into it
            later = self.needs.get(key_ref)
            suffices = later is None or need.detail is later.detail is Detail.EXISTENCE
            self.needs[key_ref] = need if suffices else Need(*key_ref)
