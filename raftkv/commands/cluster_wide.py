"""Marks the commands that change scripts, functions, index definitions or rules, which all shards of a cluster share.

In a sharded cluster, such a command runs only as an order of shard 0 (:mod:`raftkv.machine.catalog`). Anywhere else in a
log, it would change one shard alone, so it is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply

Handler: TypeAlias = Callable[[Context, Argv], Reply]
_UNGUARDED: Final[dict[Handler, Handler]] = {}


def cluster_wide(handler: Handler, version: int = 0) -> Handler:
    """Decorate the handler of a command that changes what all shards share."""

    @wraps(handler)
    def guarded(ctx: Context, argv: Argv) -> Reply:
        if ctx.keyspace.slot_states is not None and ctx.version >= version:
            raise not_alone_error(lookup(argv))
        return handler(ctx, argv)

    _UNGUARDED[guarded] = handler
    return guarded


def cluster_wide_from(version: int) -> Callable[[Handler], Handler]:
    """Return :func:`cluster_wide` for a handler that itself refuses a shard's entries of earlier cluster versions."""
    return partial(cluster_wide, version=version)


def cluster_wide_handler(command: Command) -> Handler | None:
    """Return the handler with which shard 0 runs ``command``, or None if the command is not cluster-wide."""
    return _UNGUARDED.get(command.function)


def not_alone_error(command: Command) -> CommandError:
    """Return the error for a cluster-wide command in a transaction or script."""
    return CommandError(
        f"{command.full_name} changes every shard, so it cannot be part of a transaction or script; send it on its own"
    )
