"""Lets observers see a command that ran across shards, in place of the commands that carry out its effects.

RENAME to another shard reaches the logs as DEL and RESTORE. Subscribers still get ``rename_from`` and ``rename_to``, and
a watcher gets the cause ``rename``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from raftkv.commands.registry import Argv


class Cause(Struct, frozen=True, array_like=True):
    """The command that an effect belongs to."""

    name: bytes
    events: list[tuple[str, bytes]] | None = None
    """Its keyspace events for the effect's key, each a class and a name. None if the effect has the same."""


class Effect(list[bytes]):
    """The arguments of a command that has a cause."""

    __slots__ = ("cause",)

    def __init__(self, argv: Argv, cause: Cause) -> None:
        super().__init__(argv)
        self.cause = cause


def with_causes(commands: Sequence[Argv], causes: Mapping[int, Cause]) -> Sequence[Argv]:
    """Attach causes to commands, by position."""
    if not causes:
        return commands
    return [Effect(argv, causes[at]) if at in causes else argv for at, argv in enumerate(commands)]
