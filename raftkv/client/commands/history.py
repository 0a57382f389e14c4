# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Key history: retention rules, versions, reads of the past, and reverts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Generic, TypeAlias

from raftkv.client.commands.caller import Caller, T, flags, option
from raftkv.client.conversion import Duration, Word, at_millisecond, in_seconds, is_ok, named, text, to_datetime
from raftkv.errors import CommandError

Point: TypeAlias = "int | str | datetime"
"""A point in the past: a datetime, a version's ``index`` or, without shards, a log index such as ``token()``."""


@dataclass(frozen=True)
class HistoryRule(Generic[T]):
    """A prefix whose history is kept."""

    prefix: T
    """The prefix of the keys."""
    age: timedelta
    """How long a version is kept after it was replaced."""
    max_bytes: int
    """The size beyond which the oldest versions are trimmed."""
    bytes: int
    """The current size of the history."""
    versions: int
    """The number of versions of all keys."""
    state: str
    """``baseline`` while the existing keys are read, then ``recording``; ``overflow`` if they exceed ``max_bytes``,
    and ``paused`` while they do not fit in ``maxmemory``.
    """
    oldest_index: int | None
    """The earliest log index that can be read, or None unless the rule is recording."""
    oldest_time: datetime | None
    """The earliest time that can be read, or None unless the rule is recording."""


@dataclass(frozen=True, slots=True)
class Version:
    """The state in which one log entry left a key."""

    index: int
    """The index of the log entry. Pass it to ``at()`` to read the value."""
    time: datetime
    """The time of the log entry, in UTC."""
    cause: str
    """The name of the command in lower case, or ``baseline``, ``expired``, ``hexpired``, ``evicted`` or ``moved``."""
    type: str
    """The key's type as TYPE reports it; ``none`` if the key was removed."""
    bytes: int
    """The size of the stored value."""
    expires_ms: int | None
    """The key's expiry time in milliseconds since the epoch, if any."""
    gap: bool
    """Whether the value was not recorded, so that reading it raises TooOldError."""


@dataclass(frozen=True, slots=True)
class RevertResult:
    """What a revert changed, or would change in a dry run."""

    restored: int
    """The number of keys that got their earlier value."""
    deleted: int
    """The number of keys that were deleted, because they did not exist then or have expired since."""


def point_words(point: Point) -> list[Word]:
    """Return the arguments that name ``point`` in a command."""
    return ["TIME", at_millisecond(point)] if isinstance(point, datetime) else ["INDEX", point]


def _rule(reply: Mapping[Any, Any]) -> HistoryRule[Any]:
    rule = named(reply)
    return HistoryRule(
        prefix=rule["prefix"],
        age=timedelta(seconds=rule["age"]),
        max_bytes=rule["max_bytes"],
        bytes=rule["bytes"],
        versions=rule["versions"],
        state=text(rule["state"]),
        oldest_index=rule["oldest_index"],
        oldest_time=None if rule["oldest_time"] is None else to_datetime(rule["oldest_time"]),
    )


def _version(reply: Mapping[Any, Any]) -> Version:
    version = named(reply)
    return Version(
        index=version["index"],
        time=to_datetime(version["time"]),
        cause=text(version["cause"]),
        type=text(version["type"]),
        bytes=version["bytes"],
        expires_ms=version["expires_at"],
        gap=bool(version["gap"]),
    )


def _revert_result(reply: Mapping[Any, Any]) -> RevertResult:
    counts = named(reply)
    return RevertResult(counts["restored"], counts["deleted"])


class HistoryCommands(Caller[T]):
    """Commands for the history of keys in the selected database. ``RaftKV.at()`` reads earlier values."""

    def history_keep(self, prefix: Word, *, age: Duration | None = None, max_bytes: int | None = None) -> bool:
        """Record the versions of the keys that start with ``prefix``, or change the limits. ``age`` is in seconds."""
        limits = [*option("AGE", None if age is None else in_seconds(age)), *option("BYTES", max_bytes)]
        return self._call("HISTORY.KEEP", prefix, *limits, shape=is_ok)

    def history_drop(self, prefix: Word) -> bool:
        """Stop recording ``prefix`` and discard its history. Return whether it was recorded."""
        return self._call("HISTORY.DROP", prefix, shape=bool)

    def history_info(self) -> list[HistoryRule[T]]:
        """Return the recorded prefixes, with their limits and sizes."""
        return self._call("HISTORY.INFO", shape=lambda reply: list(map(_rule, reply)))

    def history_list(self, key: Word, *, count: int | None = None, before: int | None = None) -> list[Version]:
        """Return a key's versions, newest first. For the next page, pass the last ``index`` as ``before``."""
        words = [*option("COUNT", count), *option("BEFORE", before)]
        return self._call("HISTORY.LIST", key, *words, shape=lambda reply: list(map(_version, reply)))

    def history_at(self, point: Point, *words: Word) -> Any:
        """Run a read command, given as its name and arguments, at a log index or a datetime. Return the raw reply."""
        return self._call("HISTORY.AT", *point_words(point), *words)

    def history_revert(
        self, point: Point, *, key: Word | None = None, prefix: Word | None = None, dry_run: bool = False
    ) -> RevertResult:
        """Atomically return one ``key``, or all keys with a ``prefix``, to their state at a log index or a datetime."""
        if (key is None) == (prefix is None):
            raise CommandError("give either key or prefix")
        words = [*point_words(point), *option("KEY", key), *option("PREFIX", prefix), *flags(dryrun=dry_run)]
        return self._call("HISTORY.REVERT", *words, shape=_revert_result)
