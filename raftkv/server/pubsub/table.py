"""A table of subscription names. Channels, patterns and shard channels have separate namespaces."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Generic, TypeVar

from raftkv.commands.glob import Matcher, compile_glob
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, SubscriptionType

T = TypeVar("T")

KINDS: Final[tuple[SubscriptionType, ...]] = (CHANNEL, PATTERN, SHARD)


class SubscriptionTable(Generic[T]):
    """Maps each subscribed channel or pattern to a value."""

    def __init__(self) -> None:
        self.by_type: tuple[dict[bytes, T], ...] = tuple({} for _ in KINDS)
        """One mapping per subscription type."""
        self._matchers: dict[bytes, Matcher] = {}

    def put(self, kind: SubscriptionType, name: bytes, value: T) -> None:
        """Store ``value`` under a channel name or pattern. Raises CommandError, without changing anything, if a pattern
        is too long.
        """
        if kind == PATTERN and name not in self._matchers:
            self._matchers[name] = compile_glob(name)
        self.by_type[kind][name] = value

    def drop(self, kind: SubscriptionType, name: bytes) -> None:
        """Remove a name if it is present."""
        self.by_type[kind].pop(name, None)
        if kind == PATTERN:
            self._matchers.pop(name, None)

    def matching(self, kind: SubscriptionType, channel: bytes) -> list[T]:
        """Return the value stored for ``channel``, plus the values stored for all patterns that match it. Patterns do
        not apply to shard channels.
        """
        found = [self.by_type[kind][channel]] if channel in self.by_type[kind] else []
        if kind == CHANNEL and self._matchers:
            found += [value for _, value in self.patterns_of(channel)]
        return found

    def patterns_of(self, channel: bytes) -> Iterator[tuple[bytes, T]]:
        """Yield (pattern, value) for the patterns that match ``channel``."""
        for pattern, matches in self._matchers.items():
            if matches(channel):
                yield pattern, self.by_type[PATTERN][pattern]
