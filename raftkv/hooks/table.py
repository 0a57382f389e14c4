"""The replicated table of hooks, and the functions with which commands change it.

A hook belongs to a database number. In a snapshot, the first record holds the hooks and the second their failures. The
first is also what the shards of a cluster share.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import astuple
from xxhash import xxh3_64_intdigest

from raftkv.commands.glob import literal_prefix
from raftkv.commands.registry import Context
from raftkv.commands.request_memory import check_definitions
from raftkv.errors import CommandError, LimitError
from raftkv.hooks.checks import is_built_in, validator_of
from raftkv.hooks.failures import FailureLog, HookId
from raftkv.hooks.gate import HookGate
from raftkv.hooks.hook import CHECK, LUA, Hook
from raftkv.serialization import encode_msgpack
from raftkv.store.extensions import Extension, register
from raftkv.store.keyspace import Keyspace

HOOKS_MAX: Final = 64
"""The most hooks of one kind in a database. A write to a key with hooks tries the pattern of each."""
NAME_BYTES_MAX: Final = 128
PATTERN_BYTES_MAX: Final = 1024
TABLE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most bytes of all definitions together, which are loaded and copied to other shards in one piece."""

_decode: Final = msgspec.msgpack.Decoder(list[tuple[int, Hook]]).decode


def _is_valid(hook: Hook) -> bool:
    is_known = hook.library is not None if hook.kind == LUA else is_built_in(hook.kind) and hook.phase == CHECK
    return is_known and len(hook.pattern) <= PATTERN_BYTES_MAX


@register
class HookTable(Extension):
    """The hooks of all databases."""

    name = b"hooks"

    def __init__(self, keyspace: Keyspace) -> None:
        super().__init__(keyspace)
        self.hooks: dict[HookId, Hook] = {}
        """In the order in which they run. Change this only by replacing it with :meth:`set_hooks`."""
        self.failures = FailureLog()
        self.gate = HookGate(keyspace, self.failures)
        self._packed = b""
        self.definitions_checksum = 0

    def set_hooks(self, hooks: dict[HookId, Hook]) -> None:
        """Replace all hooks, with effect from the next command. Raises CommandError if they are too large."""
        ordered = {hook_id: hooks[hook_id] for hook_id in sorted(hooks)}
        rows = [(hook_id[0], hook) for hook_id, hook in ordered.items()]
        # A hook without a user keeps the form, and so the checksum, of cluster version 10.
        packed = encode_msgpack([(database, hook if hook.user else astuple(hook)[:-1]) for database, hook in rows])
        if len(packed) > TABLE_BYTES_MAX:
            if not self.hooks:
                self.detach()
            raise LimitError(f"all hooks and schemas together can have at most {TABLE_BYTES_MAX} bytes")
        self.keyspace.on_rollback(self._restore, self.hooks, self.failures.pack())
        self.hooks, self._packed, self.definitions_checksum = ordered, packed, xxh3_64_intdigest(packed)
        self.failures.keep_only(ordered)
        self.gate.set_hooks(rows)
        prefixes: dict[int, list[bytes]] = {}
        for database, hook in rows:
            prefixes.setdefault(database, []).append(literal_prefix(hook.pattern))
        self.keyspace.filter_keys(self.name, prefixes, self.gate.key_changed)
        self.keyspace.write_gate = self.gate if rows else None
        if not rows:
            self.detach()

    def _restore(self, hooks: dict[HookId, Hook], failures: bytes) -> None:
        self.keyspace.extensions[self.name] = self
        self.failures.load(failures)
        self.set_hooks(hooks)

    def drop_database(self, database: int, /) -> None:
        self.set_hooks({hook_id: hook for hook_id, hook in self.hooks.items() if hook_id[0] != database})

    # ------------------------------------------------------------ snapshots, digests and shards
    def definitions(self) -> bytes:
        return self._packed

    def set_definitions(self, definitions: bytes | None, /) -> None:
        try:
            rows = [] if definitions is None else _decode(definitions)
            self.check_databases(*(database for database, _ in rows))
            if not all(_is_valid(hook) for _, hook in rows) or len(definitions or b"") > TABLE_BYTES_MAX:
                raise ValueError("a hook is invalid, or of a kind that this release does not know")
            self.set_hooks({(database, hook.kind, hook.name): hook for database, hook in rows})
        finally:
            if not self.hooks and self.find(self.keyspace) is self:
                self.detach()

    def records(self) -> Iterator[bytes]:
        yield self._packed
        yield self.failures.pack()

    def load_record(self, record: bytes, /) -> None:
        if self.hooks:
            self.failures.load(record)
            return
        self.set_definitions(record)
        if not self.hooks:
            raise ValueError("the table of hooks is empty")

    def release(self) -> None:
        self.keyspace.write_gate = None

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(self.failures.pack(), seed=self.definitions_checksum)

    # ------------------------------------------------------------ monitoring and vetoes
    @property
    def memory_bytes(self) -> int:
        return 2 * len(self._packed) + self.failures.memory_bytes

    def info(self) -> dict[str, int]:
        return {"count": len(self.hooks), "failures": self.failures.counts.total()}

    def in_use_reason(self, database: int, /) -> str | None:
        hook = next((hook for hook_id, hook in self.hooks.items() if hook_id[0] == database), None)
        return None if hook is None else f"it has the {hook}; remove that with {hook.kind.upper()}.DEL"

    def swap_veto(self, database: int, /) -> str | None:
        return self.in_use_reason(database)

    def library_veto(self, library: bytes, /) -> str | None:
        for (database, _, _), hook in self.hooks.items():
            if hook.library == library:  # new code would run with the rights of the user who added the hook
                return (
                    f"the {hook} of database {database} calls it. Load the new code under other names and switch with "
                    "HOOK.ADD ... REPLACE, or remove the hook with HOOK.DEL"
                )
        return None


def hooks_checksum(keyspace: Keyspace) -> bytes:
    """Return a value that is equal on the shards that have the same hooks."""
    table = HookTable.find(keyspace)
    return b"" if table is None else b"%x" % table.definitions_checksum


def find_table(ctx: Context) -> HookTable | None:
    """Return the table, or None if there is no hook. Raises CommandError if the selected database is eventual."""
    if ctx.db.eventual:
        raise LimitError(
            f"database {ctx.db_index} is eventual and has no hooks or schemas, because concurrent writes merge "
            "unchecked. Use a linearizable database"
        )
    ctx.db.get_or_stub(b"")  # raises for the placeholder of an eventual database
    return HookTable.find(ctx.keyspace)


def list_hooks(ctx: Context, kind: str) -> list[Hook]:
    """Return the hooks of a kind in the selected database, by name."""
    table = find_table(ctx)
    return [] if table is None else [hook for at, hook in table.hooks.items() if at[:2] == (ctx.db_index, kind)]


def find_hook(ctx: Context, kind: str, name: bytes) -> Hook | None:
    """Return a hook of the selected database."""
    table = find_table(ctx)
    return None if table is None else table.hooks.get((ctx.db_index, kind, name))


def check_limits(ctx: Context, hook: Hook) -> None:
    """Raise CommandError if the selected database cannot take a hook of this kind, name and pattern."""
    others = [other for other in list_hooks(ctx, hook.kind) if other.name != hook.name]
    if not 0 < len(hook.name) <= NAME_BYTES_MAX:
        raise CommandError(f"the name of a {hook.kind} must have 1 to {NAME_BYTES_MAX} bytes")
    if len(hook.pattern) > PATTERN_BYTES_MAX:
        raise LimitError(f"the pattern of a {hook.kind} can have at most {PATTERN_BYTES_MAX} bytes")
    if len(others) >= HOOKS_MAX:
        raise LimitError(f"a database can have at most {HOOKS_MAX} {hook.kind}s; use patterns that cover more keys")


def put_hook(ctx: Context, hook: Hook) -> None:
    """Add a hook to the selected database, in place of any with its kind and name. Raises CommandError."""
    check_limits(ctx, hook)
    table = find_table(ctx)
    hooks = {**({} if table is None else table.hooks), (ctx.db_index, hook.kind, hook.name): hook}
    if hook.kind != LUA:
        validator_of(hook)
        sizes = (validator_of(other).memory_bytes for other in hooks.values() if other.kind != LUA)
        check_definitions(ctx, f"{hook.kind}s", partial(sum, sizes))
    HookTable.attach(ctx.keyspace).set_hooks(hooks)


def remove_hook(ctx: Context, kind: str, name: bytes) -> bool:
    """Remove a hook of the selected database, and its failures. Return whether there was one."""
    table, wanted = find_table(ctx), (ctx.db_index, kind, name)
    if table is None or wanted not in table.hooks:
        return False
    table.set_hooks({hook_id: hook for hook_id, hook in table.hooks.items() if hook_id != wanted})
    return True
