"""Lets observers see a command that ran across shards, in place of the commands that carry out its effects.

RENAME to another shard reaches the logs as DEL and RESTORE. Subscribers still get ``rename_from`` and ``rename_to``, and
a watcher gets the cause ``rename``. The coordinator has run the hooks, which have seen RENAME too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from raftkv.commands.registry import Argv
from raftkv.commands.traits import KeyRef


class Cause(Struct, frozen=True, array_like=True):
    """The command that an effect belongs to."""

    name: bytes
    events: list[tuple[str, bytes]] | None = None
    """Its keyspace events for the effect's key, each a class and a name. None if the effect has the same."""


class Effect(list[bytes]):
    """The arguments of a command that has a cause."""

    __slots__ = ("cause", "changed", "value")

    def __init__(self, argv: Argv, cause: Cause) -> None:
        super().__init__(argv)
        self.cause = cause
        self.value: Callable[[], Any] | None = None
        """For RESTORE, supplies the value in place of the payload."""
        self.changed: list[KeyRef] | None = None
        """If the coordinator runs the BEFORE and AFTER hooks, this receives the keys with hooks that have changed."""


def with_causes(commands: Sequence[Argv], causes: Mapping[int, Cause]) -> Sequence[Argv]:
    """Attach causes to commands, by position."""
    if not causes:
        return commands
    return [Effect(argv, causes[at]) if at in causes else argv for at, argv in enumerate(commands)]
