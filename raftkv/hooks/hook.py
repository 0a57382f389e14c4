"""The definition of a hook, and the lookup of the hooks for a key."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Final, Literal, TypeAlias

from msgspec import Struct

from raftkv.commands.args import printable_arg
from raftkv.commands.glob import Matcher, compile_glob, literal_prefix
from raftkv.commands.registry import Command
from raftkv.errors import RefusedError
from raftkv.store.key_filter import shortest_prefixes

Phase: TypeAlias = Literal["BEFORE", "CHECK", "AFTER"]
BEFORE: Final = "BEFORE"
CHECK: Final = "CHECK"
AFTER: Final = "AFTER"
LUA: Final = "hook"
"""The kind of the hooks that call a Lua function. All other kinds are built-in checks (:mod:`.checks`)."""


class Hook(Struct, frozen=True, array_like=True, dict=True, weakref=True):
    """A function or built-in check that is bound to the keys of one database that match a glob pattern."""

    kind: str
    """Each kind has its own names, and error messages call the hook by this word."""
    name: bytes
    pattern: bytes
    phase: Phase
    source: bytes
    """The name of the Lua function, or the text from which a built-in check is compiled."""
    library: bytes | None = None
    """The library of the Lua function, which cannot change while the hook exists."""
    commands: tuple[str, ...] = ()
    """The commands for which the hook runs, or none for all."""
    rules: bytes | None = None
    """The ACL rules that its creator had, or None for an unrestricted user."""
    user: str = ""
    """The name of its creator, from cluster version 11."""

    def __str__(self) -> str:
        return f"{self.kind} '{printable_arg(self.name)}'"

    @cached_property
    def matches(self) -> Matcher:
        """A function that tests whether a key matches the pattern. As in KEYS, ``*`` matches the empty key too."""
        prefix = literal_prefix(self.pattern)
        return (lambda key: key.startswith(prefix)) if self.pattern == prefix + b"*" else compile_glob(self.pattern)

    def runs_on(self, command: Command) -> bool:
        """Return whether the hook runs for a command. A name covers the command's subcommands and aliases."""
        names = self.commands
        return not names or (command.parent or command.name) in names or command.alias_of in names


class HookIndex:
    """The hooks of one phase, by database."""

    def __init__(self, hooks: Iterable[tuple[int, Hook]] = ()) -> None:
        self._hooks: dict[int, list[Hook]] = {}
        for database, hook in hooks:
            self._hooks.setdefault(database, []).append(hook)
        self.prefixes = {
            database: shortest_prefixes(literal_prefix(hook.pattern) for hook in found)
            for database, found in self._hooks.items()
        }
        """The literal prefixes of the patterns, for each database that has hooks."""

    def find(self, database: int, key: bytes) -> list[Hook]:
        """Return the hooks whose patterns match a key, in the order in which they run."""
        if not key.startswith(self.prefixes.get(database, ())):
            return []
        return [hook for hook in self._hooks[database] if hook.matches(key)]


class RejectedError(RefusedError):
    """A hook has refused a write."""

    code = "REJECTED"

    def __init__(self, hook: Hook, key: bytes, reason: str) -> None:
        super().__init__(f"{hook} refused key '{printable_arg(key)}': {reason}")
        self.hook, self.key = hook, key
