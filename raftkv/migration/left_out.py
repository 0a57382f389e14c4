"""Placeholders for the keys that an import leaves out.

Later commands must not rebuild such a key: an increment would start from zero, and the wrong total would look like
imported data. So the replay holds a placeholder there. Being an ordinary string, it is renamed, moved, overwritten and
flushed just as the real value is in Redis. It is never sent to the cluster.
"""

from __future__ import annotations

import secrets
from typing import Final

from raftkv.commands.key_specs import key_flags_for_call
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError
from raftkv.store.keyspace import Database
from raftkv.store.rdb.reader import Skipped

PLACEHOLDER: Final = secrets.token_bytes(16)
_TRIPLES: Final = frozenset({"TS.MADD", "JSON.MSET"})
"""The commands that write independent keys, with three arguments for each."""


def is_left_out(database: Database, key: bytes) -> bool:
    """Return whether ``key`` holds a placeholder."""
    return bool(database.get(key) == PLACEHOLDER)


def leave_out(key: bytes) -> Argv:
    """Return the command that puts a placeholder at ``key``."""
    return [b"SET", key, PLACEHOLDER, b"KEEPTTL"]


def key_name(key: bytes) -> str:
    """Return a key's whole name, as the report lists it."""
    return key.decode(errors="backslashreplace")


def dependent_key(key: bytes) -> Skipped:
    """Return the report of a key whose value is unknown because another key or a command was skipped."""
    return Skipped("key that depends on skipped data", key_name(key))


def _uses(command: Command, argv: Argv) -> list[tuple[bytes, list[str]]]:
    keys = command.keys_of(argv)
    return list(zip(keys, key_flags_for_call(command, argv, len(keys)), strict=True))


def around_placeholders(argv: Argv, database: Database) -> list[Argv]:
    """Return the commands to run for ``argv``, so that nothing is computed from a placeholder. Raises CommandError."""
    command = lookup(argv)
    uses = _uses(command, argv)
    unknown = {key for key, flags in uses if "OW" not in flags and is_left_out(database, key)}
    if not unknown or command.name == "SET" or (command.group == "generic" and command.name != "SORT"):
        return [argv]
    if command.name in _TRIPLES:
        return [[argv[0], *argv[at : at + 3]] for at in range(1, len(argv), 3) if argv[at] not in unknown]
    key, is_root = argv[1], argv[2:3] in ([], [b"$"], [b"."])
    if is_root and command.name in {"JSON.DEL", "JSON.FORGET"}:
        return [[b"DEL", key]]
    if is_root and command.name == "JSON.SET":
        expiry = [[b"PEXPIREAT", key, b"%d" % database.expiries[key]]] if key in database.expiries else []
        return [[b"DEL", key], argv[:4], *expiry]
    return [leave_out(key) for key, flags in uses if "RO" not in flags and key not in unknown]


def created_keys(argv: Argv, database: Database) -> list[bytes]:
    """Return the keys that Redis created or replaced with a command that has failed here."""
    try:
        command = lookup(argv)
        uses = _uses(command, argv)
    except CommandError:
        return []  # the command belongs to an unknown type, so later writes to its key are skipped too
    creates = "denyoom" in command.flags and command.growth is not Growth.SCRIPT
    return [key for key, flags in uses if "OW" in flags or (creates and "RO" not in flags and key not in database)]
