"""Finds what would make a part fail on this shard alone, while the other shards commit theirs.

Shards can differ in their number of databases, in how far their copy of the catalog has come, in their free disk
space and in their time. The checks raise CommandError, which refuses the whole transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.keys import check_swap
from raftkv.commands.registry import Context, lookup
from raftkv.commands.slots import data_command, writes_prefix
from raftkv.errors import CommandError, LimitError, MissingDatabaseError
from raftkv.machine.modes import EventualPlaceholder, RemoteDatabase
from raftkv.machine.shards.transaction_orders import Part
from raftkv.machine.transactions import discarded
from raftkv.rules import versioned
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import DATABASES_MAX, Keyspace

AHEAD_MS_MAX: Final = 10_000
"""How much later than this shard's time a part may use keys that have deadlines."""


def check_databases(keyspace: Keyspace, part: Part, *, has_keys: bool) -> None:
    """Check the databases that a part uses. After a failed SELECT, it would go on in the wrong one."""
    selected = [number for (number,) in _databases_named(keyspace, part, b"SELECT", 1)]
    if any(isinstance(keyspace[number], EventualPlaceholder) for number in selected):
        raise discarded(LimitError("an eventual database cannot be used together with a linearizable one"))
    try:
        for number in (*selected, *(watched.database for watched in part.watches)):
            keyspace.placement.check_together(part.database, number)
    except LimitError as error:
        raise discarded(error) from None
    for number in (part.database, *(watched.database for watched in part.watches)):
        if not 0 <= number < len(keyspace.databases):
            raise MissingDatabaseError(number)
        if isinstance(keyspace.databases[number], RemoteDatabase) and has_keys:
            raise RemoteDatabase.refusal()


def check_whole_databases(context: Context, part: Part) -> None:
    """Check the swaps of a part, or its write to a key prefix, which is then its only command."""
    for numbers in _databases_named(context.keyspace, part, b"SWAPDB", 2):
        try:
            check_swap(context, *numbers)
        except CommandError as error:
            raise discarded(error) from None
    for argv in part.commands:
        if (command := data_command(argv, context.version)) is not None and writes_prefix(command, argv):
            command.function(context, argv if len(argv) > -command.arity else [*argv, b"DRYRUN"])


def check_scripts(part: Part, alarm: CommandError) -> None:
    """Refuse a script that may write during a disk alarm, which would not stop it once its part is prepared."""
    for argv in map(unwrap_script, part.commands):
        if argv[0].upper() in SCRIPTS and lookup(argv).write:
            raise discarded(alarm)


def is_far_ahead(context: Context, time_ms: int) -> bool:
    """Return whether a part that runs at ``time_ms`` must neither find nor set deadlines."""
    return time_ms - context.now_ms > AHEAD_MS_MAX


@versioned
def check_time(context: Context, shard: int | None, keys: frozenset[bytes] | None, time_ms: int) -> None:
    """Refuse to run at the time of a shard that is far ahead, at which live keys could seem expired, and new TTLs
    would last too long. ``keys`` is None if the part may use any key of its slots.

    A key counts in every database, because only the coordinator knows in which ones it has read the key.
    """
    if not is_far_ahead(context, time_ms):
        return
    for database in context.keyspace.databases:
        if database.next_expiry_ms is not None and (
            keys is None or any(key in database.expiries or type(database.stored(key)) is ExpiringHash for key in keys)
        ):
            raise LimitError(
                f"another shard's time is {(time_ms - context.now_ms) / 1000:.0f} s ahead of that of shard {shard}, whose "
                "keys would expire at the wrong time; nothing was done. Synchronize the clocks of all hosts. If they "
                "agree, one was ahead earlier: move the slots off that other shard"
            )


def _databases_named(keyspace: Keyspace, part: Part, name: bytes, count: int) -> Iterator[list[int]]:
    """Yield the ``count`` arguments of each SELECT or SWAPDB, except of those that are invalid on every shard."""
    for args in (argv[1:] for argv in part.commands if argv[0].upper() == name):
        numbers = [int(arg) for arg in args if len(arg) <= 3 and arg.isdigit() and int(arg) < DATABASES_MAX]
        if len(numbers) == len(args) == count:
            if max(numbers) >= len(keyspace.databases):
                raise MissingDatabaseError(max(numbers))
            yield numbers
