"""Guards the commands that change scripts, functions, index definitions or rules, which all shards of a cluster share.

In a sharded cluster, such a command runs only as an order of shard 0 (:mod:`raftkv.machine.catalog`). Anywhere else in a
log, it would change one shard alone, so it is refused. Commands that change keys too, such as those for branches, are the
exception: they run on all shards as one transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, Protocol, TypeAlias

from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.versions import LATEST

Handler: TypeAlias = Callable[[Any, list[bytes]], Reply]
_UNGUARDED: Final[dict[Handler, Handler]] = {}
_DROPS: Final = frozenset({"FT.DROP", "FT.DROPINDEX"})
_OF_BRANCHES: Final = frozenset({"BRANCH.CREATE", "BRANCH.MERGE", "BRANCH.DROP"})


class _Declared(Protocol):
    """The part of a command's declaration that is needed here. The command table imports this module."""

    @property
    def full_name(self) -> str: ...

    @property
    def function(self) -> Handler: ...

    @property
    def key_prefixes(self) -> Callable[[list[bytes]], Any] | None: ...


def _is_on_shard(ctx: Any) -> bool:
    """Return whether a command runs in a linearizable database of a shard. An eventual one has its own refusals."""
    return ctx.keyspace.slot_states is not None and not (ctx.keyspace.local and ctx.db.eventual)


def guarded_handler(command: _Declared) -> Handler:
    """Return the handler of a command routed to the catalog, which a shard refuses."""
    handler = command.function

    @wraps(handler)
    def guarded(ctx: Any, argv: list[bytes]) -> Reply:
        if _is_on_shard(ctx) and not (
            deletes_documents(command, argv) and not ctx.in_script and may_redefine_indexes(ctx)
        ):
            _refuse_on_shard(ctx, command)
        ctx.keyspace.save_catalog(ctx.db_index)
        return handler(ctx, argv)

    @wraps(handler)
    def on_all_or_none(ctx: Any, argv: list[bytes]) -> Reply:
        if not _is_on_shard(ctx) or not changes_branches(command, ctx.version):
            return handler(ctx, argv)
        if ctx.before_redefining is None:  # it is not the part of a transaction across shards
            raise not_alone_error(command)
        try:
            return handler(ctx, argv)
        except CommandError as error:  # an ordinary error would not keep the other shards from committing
            raise RefusedError(error.message, code=error.code) from None

    chosen = on_all_or_none if changes_branches(command) else guarded
    _UNGUARDED[chosen] = handler
    return chosen


@versioned
def _refuse_on_shard(_ctx: Any, command: _Declared) -> None:
    raise not_alone_error(command)


def cluster_wide_handler(command: _Declared) -> Handler | None:
    """Return the handler with which shard 0 runs ``command``, or None if the command is not cluster-wide."""
    return _UNGUARDED.get(command.function)


def deletes_documents(command: _Declared, argv: list[bytes]) -> bool:
    """Return whether a call of a cluster-wide command also deletes keys, which may be on any shard."""
    return command.full_name in _DROPS and command.key_prefixes is not None and bool(command.key_prefixes(argv))


@versioned
def changes_branches(command: _Declared, _version: int = LATEST) -> bool:
    """Return whether a command creates, merges or drops a branch on all shards."""
    return command.full_name in _OF_BRANCHES


def needs_transaction(command: _Declared, argv: list[bytes], version: int = LATEST) -> bool:
    """Return whether a call of a cluster-wide command runs on all shards, instead of on shard 0."""
    return command.function in _UNGUARDED and (deletes_documents(command, argv) or changes_branches(command, version))


@versioned
def may_redefine_indexes(ctx: Any) -> bool:
    """Return whether a command may drop or move indexes along with their keys. One shard alone must not."""
    if ctx.keyspace.slot_states is None:
        return True
    if ctx.before_redefining is not None:
        ctx.before_redefining()
    return ctx.before_redefining is not None


def not_alone_error(command: _Declared) -> LimitError:
    """Return the error for a cluster-wide command in a transaction or script."""
    return LimitError(
        f"{command.full_name} changes every shard, so it cannot be part of a transaction or script; send it on its own"
    )
