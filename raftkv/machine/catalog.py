"""The catalog: the users, loaded scripts, functions and JSON index definitions that all shards of a cluster share.

Shard 0 orders every change and numbers the results by revision. The other shards log copies, and never go back to an
older revision. The definitions themselves stay where an unsharded cluster keeps them, so this component holds little
more than the revision.

Scripts can be numerous, so they are copied apart from the rest, in pieces. Between two SCRIPT FLUSH commands (a
*generation*) their set only grows, which makes the pieces safe to repeat and reorder.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec
from msgspec import Struct
from xxhash import xxh3_64_intdigest

from raftkv.access.users import User
from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.scripts.runtime import digest_of
from raftkv.documents.indexes import Collections, Definition, definitions_of
from raftkv.documents.paths import parse_path
from raftkv.errors import CommandError, InvariantError, OutOfMemoryError
from raftkv.machine.alarms import takes_space
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.machine.runner import Runner
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.state import ShardState
from raftkv.machine.users import Users
from raftkv.protocol.replies import OK, Reply
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.rdb.functions import load_functions
from raftkv.store.value_types.json import JSON

CATALOG: Final = b"catalog"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
SCRIPT_BYTES: Final = 1 << 20
"""The size at which a piece of scripts ends."""
DELETED_MAX: Final = 256
"""How many names of deleted libraries are remembered, so that a repeated FUNCTION DELETE succeeds."""


class Run(Struct, frozen=True, tag=True):
    """Runs a cluster-wide command on shard 0. The result is its reply."""

    database: Natural
    argv: list[bytes]


class AddScripts(Struct, frozen=True, tag=True):
    """Loads scripts on another shard, after dropping those of an earlier generation. The result is as for ``Copy``."""

    generation: Natural
    scripts: list[bytes]


class Copy(Struct, frozen=True, tag=True):
    """Brings another shard to ``revision``, once it has the scripts. The result is the revision that it then has."""

    revision: Natural
    base: Natural | None
    """The revision that the shard must have, and whose content the missing fields keep. None for a full copy."""
    users: dict[str, User] | None = None
    functions: list[tuple[bytes, bytes]] | None = None
    indexes: list[list[Definition]] | None = None
    """The definitions of each database."""


Order: TypeAlias = Run | AddScripts | Copy
_DECODER: Final = msgspec.msgpack.Decoder(Order)


def catalog_group(order: Order) -> Group:
    """Build the log record of an order."""
    return control_group(CATALOG, msgspec.msgpack.encode(order))


class Content(NamedTuple):
    """The catalog at one revision."""

    revision: int
    generation: int
    scripts: dict[bytes, bytes]
    users: dict[str, User]
    functions: list[tuple[bytes, bytes]]
    indexes: list[list[Definition]]

    def orders_after(self, base: Content | None) -> Iterator[AddScripts | Copy]:
        """Yield the orders that bring a shard from ``base`` to this revision, or from any state if ``base`` is None."""
        known = base.scripts if base is not None and base.generation == self.generation else None
        piece: list[bytes] = []
        size = 0
        for name, text in self.scripts.items():
            if known is None or name not in known:
                if size >= SCRIPT_BYTES:
                    yield AddScripts(self.generation, piece)
                    piece, size = [], 0
                piece.append(text)
                size += len(text)
        if piece or known is None:
            yield AddScripts(self.generation, piece)
        if base is None:
            yield Copy(self.revision, None, self.users, self.functions, self.indexes)
            return
        yield Copy(
            self.revision,
            base.revision,
            None if self.users == base.users else self.users,
            None if self.functions == base.functions else self.functions,
            None if self.indexes == base.indexes else self.indexes,
        )


class _State(Struct, array_like=True):
    changes: Natural = 0
    """On shard 0, the number of commands that have run. Elsewhere, the revision of the copy."""
    generation: Natural = 0
    deleted: list[bytes] = []


class Host(Protocol):
    """The parts of the state machine that the catalog covers or consults."""

    keyspace: Keyspace
    runner: Runner
    users: Users
    shards: ShardState


class Catalog:
    """Implements :class:`raftkv.machine.components.Component`. It is empty in an unsharded cluster."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._state = _State()
        host.users.is_copy = lambda: bool(host.shards.number)

    @property
    def revision(self) -> int:
        """The revision that this shard has. It is 0 until a new shard has received its first copy."""
        host = self._host
        return 1 + self._state.changes + host.users.table.revision if host.shards.number == 0 else self._state.changes

    @property
    def generation(self) -> int:
        """The generation of the scripts. On shard 0 it is above that of a new shard, whose own scripts must go."""
        return self._state.generation + (self._host.shards.number == 0)

    def content(self) -> Content:
        """Return the current catalog. Later changes do not affect the result."""
        keyspace = self._host.keyspace
        scripts, functions = keyspace.library.state()
        return Content(
            self.revision,
            self.generation,
            {name: text for name, text, is_transient in scripts if not is_transient},
            self._host.users.table.users,
            functions,
            [definitions_of(database.collections) for database in keyspace.databases],
        )

    def forget_revision(self) -> None:
        """Make a restored shard accept a full copy, because shard 0 may have been restored to an earlier point."""
        if self._host.shards.number:
            self._state = _State()

    def apply(self, context: Context, args: Argv) -> Reply:
        try:
            order: Order = _DECODER.decode(args[0] if len(args) == 1 else b"")
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise CommandError("this change of the catalog cannot be read") from None
        number = self._host.shards.number
        if number is None or isinstance(order, Run) != (number == 0):
            raise CommandError("only shard 0 changes the catalog, and only other shards copy it")
        if isinstance(order, Run):
            return self._run(context, order)
        if isinstance(order, AddScripts):
            self._add_scripts(context.keyspace, order)
        elif self._is_next(order):
            self._copy(context.keyspace, order)
        return self.revision

    # ------------------------------------------------------------ shard 0
    def _run(self, context: Context, order: Run) -> Reply:
        argv, state, library = order.argv, self._state, context.keyspace.library
        command = lookup(argv or [b""])
        handler = cluster_wide_handler(command)
        if handler is None:
            raise CommandError(f"{command.full_name} is not a cluster-wide command")
        context.keyspace[order.database]  # raises for an invalid number
        if (reply := self._reply_to_repetition(command.full_name, argv, library.functions)) is not None:
            return reply
        runner = self._host.runner
        if runner.refusal is not None and takes_space(command):
            raise CommandError(runner.refusal.message, code=runner.refusal.code)
        if runner.full and "denyoom" in command.flags:
            raise OutOfMemoryError
        context.db_index = order.database
        reply = handler(context, argv)
        state.changes += 1
        if command.full_name == "SCRIPT FLUSH":
            state.generation += 1
        elif command.full_name == "FUNCTION DELETE":
            state.deleted = [*state.deleted, argv[2]][-DELETED_MAX:]
        return reply

    def _reply_to_repetition(self, name: str, argv: Argv, functions: dict[bytes, bytes]) -> Reply:
        """Return the reply to a command whose effect is already there, or None.

        Cluster clients send these commands to every shard, and expect each to succeed.
        """
        if name == "FUNCTION LOAD" and len(argv) == 3:
            return next((library for library, code in functions.items() if code == argv[2]), None)
        if name == "FUNCTION DELETE" and argv[2] in self._state.deleted and argv[2] not in functions:
            return OK
        if name == "FUNCTION RESTORE" and [word.upper() for word in argv[3:]] in ([], [b"APPEND"]):
            return OK if set(load_functions(argv[2])) <= set(functions.values()) else None
        return None

    # ------------------------------------------------------------ the other shards
    def _add_scripts(self, keyspace: Keyspace, order: AddScripts) -> None:
        if order.generation > self._state.generation:
            self._state.generation = order.generation
            keyspace.library.flush()
        if order.generation == self._state.generation:
            for text in order.scripts:
                keyspace.library.load(digest_of(text), text)

    def _is_next(self, order: Copy) -> bool:
        return order.revision > self.revision and order.base in {None, self.revision}

    def _copy(self, keyspace: Keyspace, order: Copy) -> None:
        for database, wanted in zip(keyspace.databases, order.indexes or (), strict=False):
            if wanted:
                keyspace.mark_used(JSON)
            _set_indexes(database, wanted)
        if order.functions is not None:
            keyspace.library.set_functions(dict(order.functions))
        self._state.changes = order.revision
        if order.users is not None:
            self._host.users.replace(order.users)

    # ------------------------------------------------------------ snapshots
    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(packed) if (packed := self.packed()) else 0

    def packed(self) -> bytes:
        return msgspec.msgpack.encode(self._state) if self._state.changes or self._state.generation else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            self._state = msgspec.msgpack.decode(packed, type=_State) if packed else _State()
        except msgspec.DecodeError as error:
            raise InvariantError(f"the catalog of the snapshot is damaged: {error}") from error


def _set_indexes(database: Database, wanted: list[Definition]) -> None:
    """Drop and build indexes until the database has those in ``wanted``. The others are not rebuilt."""
    present = definitions_of(database.collections)
    if present == wanted:
        return
    collections = database.collections = database.collections or Collections()
    try:
        for definition in present:
            if definition not in wanted:
                collections.remove(definition.collection, parse_path(definition.path))
        for definition in wanted:
            collections.add(definition, database.items())
    finally:
        if not collections.by_name:
            database.collections = None
