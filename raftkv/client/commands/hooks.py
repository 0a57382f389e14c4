# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Hooks: Lua functions that run with the writes to matching keys."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, Literal, TypeAlias

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Word, Words, flatten, is_ok, named, readable, text, to_datetime

Phase: TypeAlias = Literal["before", "check", "after"]


@dataclass(frozen=True)
class Hook(Generic[T]):
    """A function that is bound to a key pattern."""

    name: T
    """The name, which also orders the hooks of one phase."""
    pattern: T
    """The glob pattern of the keys."""
    phase: str
    """``before``, ``check`` or ``after``."""
    function: T
    """The name of the library function."""
    commands: list[str]
    """The commands for which it runs; empty for all."""
    rights: str | None
    """The ACL rules with which it runs, or None if it is unrestricted."""
    failures: int
    """How many failures it has recorded in ``hook_errors()``, including those that are no longer kept."""
    user: str | None = None
    """The user who added it, and whose current rights limit it. None if it was added below cluster version 11."""


@dataclass(frozen=True)
class HookFailure(Generic[T]):
    """An error in a hook that could not be reported to the writer."""

    index: int
    """The index of the log entry, in the log of the key's shard."""
    time: datetime
    """The time of the log entry, in UTC."""
    hook: T
    """The name of the hook."""
    key: T
    """The key for which it ran."""
    command: list[T]
    """The command for which it ran, shortened."""
    error: str
    """The error message."""


def _hook(reply: Mapping[Any, Any]) -> Hook[Any]:
    hook = named(reply)
    return Hook(
        name=hook["name"],
        pattern=hook["pattern"],
        phase=text(hook["phase"]).lower(),
        function=hook["function"],
        commands=readable(hook["commands"]),
        rights=readable(hook["rights"]),
        failures=hook["failures"],
        user=readable(hook.get("user")),
    )


def _failure(reply: Mapping[Any, Any]) -> HookFailure[Any]:
    failure = named(reply)
    return HookFailure(
        index=failure["index"],
        time=to_datetime(failure["time"]),
        hook=failure["hook"],
        key=failure["key"],
        command=failure["command"],
        error=text(failure["error"]),
    )


class HookCommands(Caller[T]):
    """Commands for the hooks of the selected database. A write that a hook refuses raises RejectedError."""

    def hook_add(
        self, name: Word, pattern: Word, phase: Phase, function: Word, *, on: Words | None = None, replace: bool = False
    ) -> bool:
        """Run a library function with the writes to keys that match ``pattern``, or only with the commands ``on``."""
        words = flags(replace=replace)
        if on is not None:
            words += flatten(["ON", on])
        return self._call("HOOK.ADD", name, pattern, phase, function, *words, shape=is_ok)

    def hook_del(self, name: Word) -> bool:
        """Remove a hook. Return whether it existed."""
        return self._call("HOOK.DEL", name, shape=bool)

    def hook_list(self) -> list[Hook[T]]:
        """Return the hooks, ordered by name."""
        return self._call("HOOK.LIST", shape=lambda reply: list(map(_hook, reply)))

    def hook_errors(self, count: int | None = None) -> list[HookFailure[T]]:
        """Return the latest failures of hooks, newest first."""
        return self._call("HOOK.ERRORS", *option("COUNT", count), shape=lambda reply: list(map(_failure, reply)))
