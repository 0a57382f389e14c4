"""Finds the requests whose keys are in several slots, which would span shards, and groups them by key prefix.

Commands and transactions come from the sampler. The keys that a script uses are known only while it runs, and following
its calls takes it off the fast path. So scripts have a token bucket of their own.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final, Literal, TypeAlias

from msgspec import Struct

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.store.import_keys import is_import_key
from raftkv.store.placement import Placement
from raftkv.store.slots import key_slot

Kind: TypeAlias = Literal["command", "transaction", "script", "script with undeclared keys"]

SPANS_MAX: Final = 256
PREFIXES_MAX: Final = 4
KEYS_MAX: Final = 32
"""How many keys of a request are examined, and how many commands of a transaction or script."""
FORGET_S: Final = 24 * 3600.0
CALLS_PER_S: Final = 100
CALLS_MAX: Final = 1000
"""The rate and the burst of the calls of scripts that are followed."""
_PREFIX: Final = re.compile(rb"(?::[^:]{1,8}:|[^:./|0-9]{0,48}[:./|]?)")
"""A name up to its first separator or digit, after which it tends to vary. Django's keys begin with ``:1:``."""


def prefix_of(key: bytes) -> bytes:
    """Return the part of a key that names its application or its kind of data."""
    found = _PREFIX.match(key)
    assert found is not None
    return found[0]


class Span(Struct, array_like=True):
    """The sampled requests that have used these prefixes of a database together."""

    database: int
    prefixes: tuple[bytes, ...]
    kinds: set[Kind] = set()
    samples: int = 0
    seen_at: float = 0.0

    def is_placed(self, placement: Placement) -> bool:
        """Return whether one rule keeps the keys of all its prefixes together."""
        rules = placement.prefixes_in(self.database)
        slots = {next((slot for start, slot in rules if prefix.startswith(start)), None) for prefix in self.prefixes}
        return len(slots) == 1 and None not in slots


def merged(spans: Iterable[Span]) -> list[Span]:
    """Add up the spans of several nodes, and return the most frequent first."""
    totals: dict[object, Span] = {}
    for span in spans:
        total = totals.setdefault((span.database, span.prefixes), Span(span.database, span.prefixes))
        total.kinds |= span.kinds
        total.samples += span.samples
    return sorted(totals.values(), key=lambda span: (-span.samples, span.database, span.prefixes))


class SlotSpans:
    """One node's spans. Implements :class:`raftkv.commands.registry.ScriptSampler`."""

    def __init__(self, now: float) -> None:
        self._now = now
        self.calls_max = KEYS_MAX
        self.reset(is_enabled=True)

    def reset(self, *, is_enabled: bool) -> None:
        self._spans: dict[tuple[int, tuple[bytes, ...]], Span] = {}
        self._is_enabled = self.wants_script = is_enabled
        self._credit = float(CALLS_MAX)

    def step(self, now: float) -> None:
        self._credit = min(CALLS_MAX, self._credit + (now - self._now) * CALLS_PER_S)
        self._now, self.wants_script = now, self._is_enabled and self._credit > 0

    def recent(self) -> list[Span]:
        return [span for span in self._spans.values() if self._now - span.seen_at < FORGET_S]

    def record_transaction(self, database: int, commands: Sequence[Argv]) -> None:
        # A live import's batch can be longer than what is examined, but it ends with one of the import's own keys.
        if not any(map(is_import_key, _keys_of(commands[-1:]))):
            self.record(database, _keys_of(commands), "transaction")

    def record_script(self, database: int, declared: Sequence[bytes], calls: Sequence[Argv]) -> None:
        self._credit -= 1 + len(calls)
        self.wants_script = self._credit > 0
        keys = _keys_of(calls)
        if not {*keys} <= {*declared}:  # the sampler sees the others as commands
            self.record(database, [*keys, *declared[:KEYS_MAX]], "script with undeclared keys")

    def record(self, database: int, keys: Sequence[bytes], kind: Kind) -> None:
        """Count a request if its keys are in several slots. A live import needs no placement rule, so it is left out."""
        keys = keys[: 2 * KEYS_MAX]
        if len({*map(key_slot, keys)}) < 2 or any(map(is_import_key, keys)):
            return
        prefixes = tuple(sorted({*map(prefix_of, keys)})[:PREFIXES_MAX])
        if (span := self._spans.get(name := (database, prefixes))) is None:
            if len(self._spans) >= SPANS_MAX:
                del self._spans[min(self._spans, key=self._worth)]
            span = self._spans[name] = Span(*name)
        span.kinds.add(kind)
        span.samples, span.seen_at = span.samples + 1, self._now

    def _worth(self, name: tuple[int, tuple[bytes, ...]]) -> int:
        span = self._spans[name]
        return span.samples if self._now - span.seen_at < FORGET_S else 0


def _keys_of(commands: Sequence[Argv]) -> list[bytes]:
    return [*islice(chain.from_iterable(map(_keys_in, commands[:KEYS_MAX])), KEYS_MAX)]


def _keys_in(argv: Argv) -> list[bytes]:
    with suppress(CommandError):
        argv = unwrap_script(argv)
        return lookup(argv).keys_of(argv)
    return []
