"""The catalog: the users, loaded scripts, functions, plugins, index definitions, rules and settings of all shards.

Shard 0 orders every change and numbers the results by revision. The other shards log copies, and never go back to an
older revision. The definitions themselves stay where an unsharded cluster keeps them, so this component holds little
more than the revision.

Scripts can be numerous, so they are copied apart from the rest, in pieces. Between two SCRIPT FLUSH commands (a
*generation*) their set only grows, which makes the pieces safe to repeat and reorder.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, astuple
from xxhash import xxh3_64_intdigest

from raftkv.access.scripts import RestrictedCaller, unwrap_script
from raftkv.access.users import User
from raftkv.branches.shards import adopt_branches, shared_headers
from raftkv.branches.table import BranchHeader, check_headers, headers_of
from raftkv.commands.cluster_wide import changes_branches, cluster_wide_handler
from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.commands.scripts.runtime import digest_of, get_runtime
from raftkv.documents.paths import parse_index_path
from raftkv.errors import CommandError, InvariantError, LimitError, OutOfMemoryError
from raftkv.history.state import History
from raftkv.indexes.definitions import AnyDefinition, Definition, definitions_of
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.machine.alarms import needs_free_memory, takes_space
from raftkv.machine.batch import Group, SessionRequest
from raftkv.machine.components import control_group
from raftkv.machine.plugins import Plugin, Plugins
from raftkv.machine.runner import Runner
from raftkv.machine.sessions import SessionError
from raftkv.machine.settings import KeyspaceSettings, Setting
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.state import ShardState
from raftkv.machine.shards.transactions import TransactionState
from raftkv.machine.users import Users
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import OK, Raw, Reply
from raftkv.rules import versioned
from raftkv.schemas.commands import has_version_10_schema
from raftkv.serialization import encode_msgpack
from raftkv.store.extensions import set_shared_definitions, shared_definitions
from raftkv.store.index_builds import add_index, redefine_index
from raftkv.store.jobs import table_bytes_max
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.rdb.functions import load_functions
from raftkv.versions import V9

CATALOG: Final = b"catalog"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
SCRIPT_BYTES: Final = 1 << 20
"""The size at which a piece of scripts ends."""
DELETED_MAX: Final = 256
"""How many names of deleted libraries are remembered, so that a repeated FUNCTION DELETE succeeds."""
REPLIES_MAX: Final = 1024
"""How many replies to session requests are kept for a retry."""
LOCKS_HELD: Final = (
    "this definition cannot change while a transaction across shards is prepared; nothing was done. "
    "RAFT.SHARDS STATUS lists those in doubt"
)
_SHARD_BYTES: Final = 2
_LOG_BYTES: Final = 4
"""A request's name begins with its shard and that shard's number of recoveries, which together identify a log."""
_UNREADABLE: Final = "this change of the catalog cannot be read"


class Run(Struct, frozen=True, tag=True, omit_defaults=True):
    """Runs a cluster-wide command on shard 0. The result is its reply."""

    database: Natural
    argv: list[bytes]
    as_version_9: bool = False
    """Whether to run it as under cluster version 9, so that a shard of that version can copy the result."""
    is_strict: bool = False
    """Whether the client sees one keyspace, and so does not repeat the command on every shard."""
    request: bytes = b""
    """Identifies a session request, which is to run only once. Like ``is_strict``, it needs cluster version 11."""


class ChangePlugins(Struct, frozen=True, tag=True):
    """Loads or deletes a plugin on shard 0. It needs cluster version 11."""

    args: list[bytes]
    """Those of :meth:`Plugins.change`."""
    request: bytes = b""
    """As in :class:`Run`, but an error is kept too, so that a late attempt cannot succeed after it."""
    refusal: bytes = b""
    """An encoded error to keep for the request, in place of a change."""


class AddScripts(Struct, frozen=True, tag=True):
    """Loads scripts on another shard, after dropping those of an earlier generation. The result is as for ``Copy``."""

    generation: Natural
    scripts: list[bytes]


class CacheScript(Struct, frozen=True, tag=True):
    """Caches a script on any shard as EVAL would, outside the catalog. It needs cluster version 10."""

    text: bytes
    generation: Natural | None = None
    """That of the shard from which it was copied. A shard that has seen a later SCRIPT FLUSH ignores the order."""


class Copy(Struct, frozen=True, tag=True):
    """Brings another shard to ``revision``, once it has the scripts. The result is the revision that it then has."""

    revision: Natural
    base: Natural | None
    """The revision that the shard must have, and whose content the missing fields keep. None for a full copy."""
    users: dict[str, User] | None = None
    functions: list[tuple[bytes, bytes]] | None = None
    indexes: list[list[AnyDefinition]] | None = None
    """The definitions of each database. A shard adds databases to match, so a longer list than 16 is always sent."""


class ExtendedCopy(Copy, frozen=True, tag=True):
    """A copy that also sets the definitions of extensions, of which a full ``Copy`` has none.

    It is a type of its own so that earlier releases refuse it, as they would ignore an unknown field.
    """

    extensions: dict[bytes, bytes] = {}


class Version10Copy(ExtendedCopy, frozen=True, tag=True):
    """A copy with definitions that earlier releases would misread. They refuse this type."""


class Version11Copy(Version10Copy, frozen=True, tag=True):
    """A copy that also sets the settings of the keyspace, of which any other full copy has none."""

    settings: dict[str, Setting] = {}


class TablesCopy(Version11Copy, frozen=True, tag=True):
    """A copy that also sets the plugins and the branches, of which any other full copy has none."""

    plugins: dict[bytes, Plugin | None] = {}
    """Those that the base has too are None, because modules are large."""
    branches: list[BranchHeader] = []

    def __post_init__(self) -> None:
        check_headers(self.branches)


AnyCopy: TypeAlias = Copy | ExtendedCopy | Version10Copy | Version11Copy | TablesCopy
Order: TypeAlias = Run | ChangePlugins | AddScripts | CacheScript | AnyCopy
_DECODER: Final = msgspec.msgpack.Decoder(Order)


def request_name(shard: int, request: SessionRequest, recoveries: int = 0) -> bytes:
    """Name a session request. The names from one log sort by the index of their session, and then by sequence."""
    return shard.to_bytes(_SHARD_BYTES) + recoveries.to_bytes(2) + request.session + request.sequence.to_bytes(8)


def catalog_group(order: Order) -> Group:
    """Build the log record of an order."""
    return control_group(CATALOG, encode_msgpack(order))


@versioned
def _decode_order(_context: Context, args: Argv) -> Order:
    try:
        order: Order = _DECODER.decode(args[0] if len(args) == 1 else b"")
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise CommandError(_UNREADABLE) from None
    return order


class Content(NamedTuple):
    """The catalog at one revision."""

    revision: int
    generation: int
    scripts: dict[bytes, bytes]
    users: dict[str, User]
    functions: list[tuple[bytes, bytes]]
    indexes: list[list[AnyDefinition]]
    extensions: dict[bytes, bytes]
    settings: dict[str, Setting]
    plugins: dict[bytes, Plugin]
    branches: list[BranchHeader]
    needs_version_10: bool = False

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
        copy, old_plugins = self._copy_after(base), {} if base is None else base.plugins
        if self.plugins != old_plugins or self.branches != ([] if base is None else base.branches):
            plugins = {name: None if old_plugins.get(name) == item else item for name, item in self.plugins.items()}
            fields = asdict(copy) | {"indexes": self.indexes}  # each shard has added or dropped those of the branches
            yield TablesCopy(
                **fields, extensions=self.extensions, settings=self.settings, plugins=plugins, branches=self.branches
            )
            return
        if self.settings != ({} if base is None else base.settings):
            yield Version11Copy(**asdict(copy), extensions=self.extensions, settings=self.settings)
            return
        has_more_databases = len(self.indexes) > DATABASES
        is_new = has_more_databases or _has_version_10_index(copy)
        is_extended = is_new or self.extensions != ({} if base is None else base.extensions)
        extended = Version10Copy if is_new or self.needs_version_10 else ExtendedCopy
        yield extended(**asdict(copy), extensions=self.extensions) if is_extended else copy

    def _copy_after(self, base: Content | None) -> Copy:
        if base is None:
            return Copy(self.revision, None, self.users, self.functions, self.indexes)
        return Copy(
            self.revision,
            base.revision,
            None if self.users == base.users else self.users,
            None if self.functions == base.functions else self.functions,
            None if self.indexes == base.indexes and len(self.indexes) <= DATABASES else self.indexes,
        )


@versioned
def _check_command(_command: Command, _entry_version: int, _version: int) -> None:
    """Refuse a command that is newer than the version under which it would run. None is newer than the latest."""


def _changes_verdicts(order: Order) -> bool:
    """Return whether an order could make a hook refuse a write that it has already accepted in a prepared part."""
    if isinstance(order, Run):
        return unwrap_script(order.argv or [b""])[0].upper().startswith((b"HOOK.", b"SCHEMA.", b"FUNCTION"))
    return isinstance(order, ExtendedCopy) or (isinstance(order, Copy) and order.functions is not None)


def _changes_databases(order: Order) -> bool:
    """Return whether an order could make a prepared SWAPDB or HISTORY.REVERT fail, or a write cost more."""
    if isinstance(order, Run):
        return unwrap_script(order.argv or [b""])[0].upper().startswith((b"FT.", b"JSON.", b"HISTORY."))
    return isinstance(order, Copy) and order.indexes is not None


def _has_version_10_index(copy: Copy) -> bool:
    return any(isinstance(item, SearchDefinition) and item.needs_version_10 for item in chain(*copy.indexes or ()))


class _State(Struct, array_like=True):
    changes: Natural = 0
    """On shard 0, the number of changes. Elsewhere, the revision of the copy."""
    generation: Natural = 0
    deleted: list[bytes] = []
    replies: dict[bytes, bytes] = {}
    """By request, oldest first. The sessions cannot keep them, because they are in the logs of other shards."""
    forgotten: dict[bytes, bytes] = {}
    """By log, the highest request whose reply was dropped. Any request up to it may have run."""


class Host(Protocol):
    """The parts of the state machine that the catalog covers or consults."""

    keyspace: Keyspace
    runner: Runner
    users: Users
    plugins: Plugins
    settings: KeyspaceSettings
    shards: ShardState
    transactions: TransactionState


class Catalog:
    """Implements :class:`raftkv.machine.components.Component`. It is empty until a cluster is sharded."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._state = _State()
        host.users.is_copy = lambda: bool(host.shards.number)
        host.transactions.around_order = self._in_transaction

    @property
    def revision(self) -> int:
        """The revision that this shard has. It is 0 until a new shard has received its first copy."""
        host = self._host
        if host.shards.directory_number != 0:
            return self._state.changes
        return 1 + self._state.changes + host.users.table.revision + host.settings.revision

    @property
    def generation(self) -> int:
        """The generation of the scripts. On shard 0 it is above that of a new shard, whose own scripts must go."""
        return self._state.generation + (self._host.shards.directory_number == 0)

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
            _indexes_of(keyspace),
            shared_definitions(keyspace),
            self._host.settings.table,
            {**self._host.plugins.by_name},
            shared_headers(keyspace),
            has_version_10_schema(keyspace) or History.find(keyspace) is not None,
        )

    def forget_revision(self) -> None:
        """Make a restored shard accept a full copy, because shard 0 may have been restored to an earlier point."""
        if self._host.shards.number:
            self._state = _State()
        self._state.replies, self._state.forgotten = {}, {}  # a restore ends all sessions, and reuses log indexes

    def apply(self, context: Context, args: Argv) -> Reply:
        order = _decode_order(context, args)
        if isinstance(order, CacheScript):
            return self._cache_script(context, order)
        number = self._host.shards.directory_number
        if number is None or isinstance(order, Run | ChangePlugins) != (number == 0):
            raise CommandError("only shard 0 changes the catalog, and only other shards copy it")
        writers = [part for part in self._host.transactions.prepared.values() if part.writes]
        has_trials = bool(self._host.transactions.trials)
        covers_databases = has_trials or any(part.slots is None for part in writers)
        if ((writers or has_trials) and _changes_verdicts(order)) or (covers_databases and _changes_databases(order)):
            raise LimitError(LOCKS_HELD, code="TRYAGAIN")
        if isinstance(order, Run):
            return self._run(context, order)
        if isinstance(order, ChangePlugins):
            return self._change_plugins(context, order)
        if isinstance(order, AddScripts):
            self._add_scripts(context.keyspace, order)
        elif self._is_next(order):
            self._copy(context, order)
        return self.revision

    @contextmanager
    def _in_transaction(self, context: Context) -> Iterator[None]:
        """Let a part of a transaction across shards drop or move indexes, as its commands would on a node.

        On shard 0, that makes a new revision, as does a change of the branches. Another shard returns to the indexes of its
        own revision until the copy arrives, because a copy may hold only the differences from that.
        """
        keyspace, before = context.keyspace, list[list[AnyDefinition]]()

        def remember() -> None:
            before[:] = before or _indexes_of(keyspace)

        context.before_redefining, branches = remember, headers_of(keyspace)
        try:
            yield
        finally:
            context.before_redefining = None
        if before and self._host.shards.number:
            for database, wanted in zip(keyspace.databases, before, strict=False):
                _set_indexes(keyspace, database, wanted)
        elif (before and before != _indexes_of(keyspace)) or (
            branches != headers_of(keyspace) and not self._host.shards.number
        ):
            self._state.changes += 1

    @versioned
    def _cache_script(self, context: Context, order: CacheScript) -> Reply:
        if (refusal := self._host.runner.refusal) is not None:
            raise CommandError(refusal.message, code=refusal.code)
        library = context.keyspace.library
        if order.generation is None or order.generation >= self.generation:
            script = get_runtime(library, context.version).compiled(context, order.text)  # may raise
            library.cache_transient(script.program.digest, order.text, table_bytes_max(context.keyspace.job_limits))
        return OK

    # ------------------------------------------------------------ shard 0
    def _run(self, context: Context, order: Run) -> Reply:
        argv, state, library = unwrap_script(order.argv or [b""]), self._state, context.keyspace.library
        command = lookup(argv)
        handler = cluster_wide_handler(command)
        if handler is None or changes_branches(command):
            raise CommandError(f"{command.full_name} is not a cluster-wide command")
        version = min(context.version, V9) if order.as_version_9 else context.version
        _check_command(command, context.version, version)
        context.keyspace[order.database]  # raises for an invalid number
        if (kept := self._kept_reply(order.request)) is not None:
            return Raw(kept)
        if not order.is_strict and (reply := self._reply_to_repetition(command.full_name, argv, library.functions)):
            return reply
        runner = self._host.runner
        if runner.refusal is not None and takes_space(command):
            raise CommandError(runner.refusal.message, code=runner.refusal.code)
        if runner.full and needs_free_memory(command, argv, context.version):
            raise OutOfMemoryError
        context.db_index = order.database
        if argv is not order.argv:
            context.caller = RestrictedCaller.of(order.argv[1], order.argv[2])
        entry_version, context.version = context.version, version
        try:
            reply = handler(context, argv)
        finally:
            context.caller, context.version = None, entry_version
        state.changes += 1
        self._keep_reply(order.request, reply)
        if command.full_name == "SCRIPT FLUSH":
            state.generation += 1
        elif command.full_name == "FUNCTION DELETE":
            state.deleted = [*state.deleted, argv[2]][-DELETED_MAX:]
        return reply

    def _change_plugins(self, context: Context, order: ChangePlugins) -> Reply:
        if (reply := self._kept_reply(order.request)) is None:
            try:
                reply = order.refusal or encode(self._host.plugins.change(context, order.args), 2)
            except CommandError as error:
                reply = encode(error, 2)
            self._state.changes += 1
            self._keep_reply(order.request, Raw(reply))
        return Raw(reply)

    def _kept_reply(self, request: bytes) -> bytes | None:
        """Return the reply to an earlier attempt, or None if there was none. Raises SessionError if that is unknown."""
        replies, shard = self._state.replies, request[:_SHARD_BYTES]
        recoveries = range(self._host.shards.directory.recoveries(int.from_bytes(shard)))  # a session can outlast them
        names = request, *(shard + count.to_bytes(2) + request[_LOG_BYTES:] for count in recoveries)
        reply = next((replies[name] for name in names if name in replies), None)
        if request and reply is None and request <= self._state.forgotten.get(request[:_LOG_BYTES], b""):
            raise SessionError(
                "the session is too old to change definitions: open a new one; a request in doubt may have been applied"
            )
        return reply

    def _keep_reply(self, request: bytes, reply: Reply) -> None:
        if request:
            replies, forgotten = self._state.replies, self._state.forgotten
            replies[request] = bytes(encode(reply, 2))
            if len(replies) > REPLIES_MAX:
                del replies[oldest := next(iter(replies))]
                log = oldest[:_LOG_BYTES]
                forgotten[log] = max(oldest, forgotten.get(log, b""))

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

    @versioned
    def _copy(self, context: Context, order: Copy) -> None:
        keyspace = context.keyspace
        if isinstance(order, TablesCopy) or order.base is None:
            adopt_branches(context, order.branches if isinstance(order, TablesCopy) else ())
        if isinstance(order, ExtendedCopy):
            if isinstance(order, Version10Copy):
                keyspace.grow(len(order.indexes or ()))
            set_shared_definitions(keyspace, order.extensions)
        elif order.base is None:
            set_shared_definitions(keyspace, {})
        for database, wanted in zip(keyspace.databases, order.indexes or (), strict=False):
            _set_indexes(keyspace, database, wanted)
        if order.functions is not None:
            keyspace.library.set_functions(dict(order.functions))
        if isinstance(order, Version11Copy) or order.base is None:
            self._host.settings.replace(keyspace, order.settings if isinstance(order, Version11Copy) else {})
        if isinstance(order, TablesCopy) or order.base is None:
            self._host.plugins.adopt(order.plugins if isinstance(order, TablesCopy) else {})
        self._state.changes = order.revision
        if order.users is not None:
            self._host.users.replace(keyspace, order.users)

    # ------------------------------------------------------------ snapshots
    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(packed) if (packed := self.packed()) else 0

    def packed(self) -> bytes:
        state = self._state
        # Leaving out the empty tables gives the digests of cluster version 10.
        fields = astuple(state)[: 3 + bool(state.replies) + bool(state.forgotten)]
        return encode_msgpack(fields) if state.changes or state.generation else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            self._state = msgspec.msgpack.decode(packed, type=_State) if packed else _State()
        except msgspec.DecodeError as error:
            raise InvariantError(f"the catalog of the snapshot is damaged: {error}") from error


def _indexes_of(keyspace: Keyspace) -> list[list[AnyDefinition]]:
    return [definitions_of(database.collections) for database in keyspace.databases]


def _set_indexes(keyspace: Keyspace, database: Database, wanted: list[AnyDefinition]) -> None:
    """Drop, change and add indexes until the database has those in ``wanted``. The others are not rebuilt."""
    searches = {item.name: item for item in wanted if isinstance(item, SearchDefinition)}
    if (collections := database.collections) is not None:
        for definition in definitions_of(collections):
            if definition in wanted:
                continue
            if isinstance(definition, Definition):
                collections.remove(definition.collection, parse_index_path(definition.path))
            elif (successor := searches.get(definition.name)) is not None:
                redefine_index(keyspace, database, successor)
            else:
                collections.remove_search_index(definition.name)
        if not collections.all:
            database.collections = None
    for definition in wanted:
        add_index(keyspace, database, definition)
