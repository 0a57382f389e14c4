"""The rules that keep a command within one hash slot on a sharded cluster (:mod:`raftkv.machine.shards.guard`)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from raftkv.commands.registry import TABLE, Argv, Command, lookup
from raftkv.commands.routing import ANY_SHARD, BUSY_SHARD, Route
from raftkv.commands.traits import Removes, never
from raftkv.commands.unlocked_reads import UNLOCKED_GROUPS
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.slots import PlacedPrefixes, SlotOf, slot_function
from raftkv.rules import versioned
from raftkv.store.extensions import copied_databases
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import FOREIGN, OWNED, key_slot
from raftkv.versions import LATEST

_GLOB_SYNTAX: Final = re.compile(rb"[*?[\\]")
HASH_TAG_ADVICE: Final = "give them a common hash tag, as in {user:1}:name and {user:1}:email"
READS_ALL_KEYS: Final = frozenset({"KEYS", "SCAN", "DBSIZE", "RANDOMKEY"})
"""The commands that list the keys of a database."""


def is_served(keyspace: Keyspace, slot: int) -> bool:
    """Return whether this shard may run a command for ``slot`` now.

    A logged read is refused with the writes around it, or it would overtake those that the client sends again.
    """
    assert keyspace.slot_states is not None
    state = keyspace.slot_states[slot]
    return state == OWNED or (state != FOREIGN and keyspace.local)


@versioned
def data_command(argv: Argv, _version: int = LATEST) -> Command | None:
    """Return the data command that ``argv`` calls in a cluster version, or None if it is malformed or calls
    something else.

    Other commands are not registered during offline replay, so nothing replicated may depend on their declarations.
    """
    command = TABLE.get(argv[0])
    if command is None or command.subcommands or command.arity != len(argv):
        try:
            command = lookup(argv)
        except CommandError:
            return None
    return command if command.scope == "data" else None


def single_key_commands() -> frozenset[bytes]:
    """Return the common spellings of the data commands whose only key is their first argument."""
    return frozenset(
        name
        for name, command in TABLE.items()
        if command.scope == "data" and command.keys == (1, 1, 1) and not (command.key_finder or command.subcommands)
    )


def uses_only_first_key(command: Command | None) -> bool:
    """Return whether every call of a command uses only the value at its first argument, and in the same way."""
    return (
        command is not None
        and command.keys == (1, 1, 1)
        and not (command.key_finder or command.call_key_flags or command.key_prefixes)
        and command.cross_database is command.reads_any_key is never
        and command.group not in UNLOCKED_GROUPS
    )


def slot_keys(command: Command | None, argv: Argv) -> list[bytes]:
    """Return the arguments that must share a slot: the keys of a data command, or the channel of SPUBLISH."""
    if command is not None:
        return command.keys_of(argv)
    return argv[1:2] if len(argv) == 3 and argv[0].upper() == b"SPUBLISH" else []


def slots_of(command: Command | None, keys: Iterable[bytes], slot_of: SlotOf) -> list[int]:
    """Return the slots of a command's keys. A channel belongs to no database, so it is never placed."""
    return [*map(key_slot if command is None or command.group == "pubsub" else slot_of, keys)]


def writes_all_shards(command: Command) -> bool:
    """Return whether a data command changes whole databases, as FLUSHDB does."""
    return command.write and command.routing is not None and command.routing.route is Route.ALL_SHARDS


def reads_all_shards(command: Command) -> bool:
    """Return whether a data command reads any keys, and a transaction can merge the replies of all shards to it."""
    if command.routing is None or command.routing is BUSY_SHARD or command.scope != "data" or command.write:
        return False
    return command.routing.route in {Route.ALL_SHARDS, Route.QUERY} or command.name == "SCAN"


def is_flush(command: Command | None) -> bool:
    """Return whether a command empties one database or all."""
    return command is not None and command.removes in {Removes.DATABASE, Removes.ALL_DATABASES}


def writes_prefix(command: Command | None, argv: Argv) -> bool:
    """Return whether a call changes the keys with some prefix, which may be on any shard."""
    if command is None or command.routing is None or command.routing.route is not Route.PREFIX:
        return False
    return command.key_prefixes is not None and bool(command.key_prefixes(argv))


@versioned
def check_prefix(command: Command | None, argv: Argv, _version: int) -> None:
    """Refuse a write to a key prefix that would run on this shard alone."""
    if writes_prefix(command, argv):
        raise LimitError(
            f"{argv[0].upper().decode()} with a prefix needs every shard, so send it to the proxy port, outside "
            "transactions and scripts"
        )


def check_flush(keyspace: Keyspace, command: Command | None, code: str) -> None:
    """Refuse, with the error ``code``, a command that would miss or be undone by keys on their way between shards."""
    if keyspace.locked_slots and command is not None and writes_all_shards(command):
        raise LimitError(f"{command.name} cannot run in a script while transactions across shards hold locks")
    if keyspace.rebalancing and command is not None and writes_all_shards(command):
        raise LimitError(f"{command.name} cannot run while slots are moving; wait for the rebalance to end", code=code)
    if command is not None and command.removes is Removes.ALL_DATABASES and copied_databases(keyspace):
        raise LimitError(
            f"{command.name} would drop the branches on this shard alone; send it to the proxy port, or drop them first"
        )


def check_sees_all_keys(keyspace: Keyspace, command: Command, argv: Argv, slot: int | None, database: int) -> None:
    """Refuse a call without keys, by a script in ``slot``, unless the keys of other shards cannot matter to it."""
    assert keyspace.slot_states is not None
    if command.routing is ANY_SHARD or command.key_finder is not None or "noscript" in command.flags:
        return  # the last two fail by themselves
    placed = keyspace.placement.prefixes_in(database) if command.name in READS_ALL_KEYS else ()
    if FOREIGN not in keyspace.slot_states or _is_confined(_matched_prefix(command, argv), slot, placed):
        return
    raise LimitError(
        f"{command.full_name} in a script would miss the keys of other shards; send it outside transactions and "
        "scripts. KEYS and SCAN may use a pattern that begins with the hash tag of a declared key, as in {user:1}:*"
    )


def check_sees_all_documents(keyspace: Keyspace, name: bytes) -> None:
    """Refuse a search query, or a diff, that this shard cannot answer alone.

    A read may have passed the proxy port just before the cluster became sharded, so it runs while no slot has left.
    """
    states = keyspace.slot_states
    if states is not None and (FOREIGN in states or not keyspace.local):
        raise LimitError(
            f"{name.upper().decode()} needs every shard, so send it to the proxy port, outside transactions and scripts"
        )


def _matched_prefix(command: Command, argv: Argv) -> bytes:
    """Return the literal start of the pattern of KEYS or SCAN, if there is one."""
    pattern = b""
    if command.name == "KEYS":
        pattern = argv[1]
    elif command.name == "SCAN":
        pattern = dict(zip(map(bytes.upper, argv[2::2]), argv[3::2], strict=False)).get(b"MATCH", b"")
    return _GLOB_SYNTAX.split(pattern, 1)[0]


def _is_confined(prefix: bytes, slot: int | None, placed: PlacedPrefixes) -> bool:
    """Return whether every key that begins with ``prefix`` is in ``slot``."""
    for start, own in placed:
        if prefix.startswith(start) or start.startswith(prefix):
            return own == slot and prefix.startswith(start)
    has_tag = 0 < prefix.find(b"{") + 1 < prefix.find(b"}", prefix.find(b"{") + 1)
    return has_tag and key_slot(prefix) == slot


def leaves_slot(pattern: bytes, key: bytes, placed: PlacedPrefixes) -> bool:
    """Return whether a pattern of SORT can form a key outside the slot of ``key``."""
    prefix, star, _ = pattern.partition(b"\0")[0].partition(b"*")
    return bool(star) and not _is_confined(prefix, slot_function(placed, key_slot)(key), placed)


def check_pattern(option: str, pattern: bytes, key: bytes, placed: PlacedPrefixes) -> None:
    """Refuse a pattern of SORT unless every key that it can form is in the slot of ``key``."""
    if leaves_slot(pattern, key, placed):
        raise CommandError(
            f"{option} option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots; "
            "begin the pattern with the hash tag of the sorted key, as in {user:1}:weight:*"
        )
