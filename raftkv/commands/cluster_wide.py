"""Guards the commands that change scripts, functions, index definitions or rules, which all shards of a cluster share.

In a sharded cluster, such a command runs only as an order of shard 0 (:mod:`raftkv.machine.catalog`). Anywhere else in a
log, it would change one shard alone, so it is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, Protocol, TypeAlias

from raftkv.errors import LimitError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned

Handler: TypeAlias = Callable[[Any, list[bytes]], Reply]
_UNGUARDED: Final[dict[Handler, Handler]] = {}


class _Declared(Protocol):
    """The part of a command's declaration that is needed here. The command table imports this module."""

    @property
    def full_name(self) -> str: ...

    @property
    def function(self) -> Handler: ...


def guarded_handler(command: _Declared) -> Handler:
    """Return the handler of a command routed to the catalog, which a shard refuses."""
    handler = command.function

    @wraps(handler)
    def guarded(ctx: Any, argv: list[bytes]) -> Reply:
        if ctx.keyspace.slot_states is not None:
            _refuse_on_shard(ctx, command)
        ctx.keyspace.save_catalog(ctx.db_index)
        return handler(ctx, argv)

    _UNGUARDED[guarded] = handler
    return guarded


@versioned
def _refuse_on_shard(_ctx: Any, command: _Declared) -> None:
    raise not_alone_error(command)


def cluster_wide_handler(command: _Declared) -> Handler | None:
    """Return the handler with which shard 0 runs ``command``, or None if the command is not cluster-wide."""
    return _UNGUARDED.get(command.function)


def not_alone_error(command: _Declared) -> LimitError:
    """Return the error for a cluster-wide command in a transaction or script."""
    return LimitError(
        f"{command.full_name} changes every shard, so it cannot be part of a transaction or script; send it on its own"
    )
