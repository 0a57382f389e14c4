"""What all replicas know of memory: the settings that CONFIG SET has changed, and whether it is full.

Replicas differ in what their keys take and in which were read, so none goes by that while it applies an entry. The
leader decides before (:mod:`raftkv.server.memory`), and writes orders into the log (:mod:`raftkv.machine.parts`):

==================================  ====================================================================================
``SET name value ...``              settings for all nodes; an empty value gives each its own again
``EVICT revision ANY|EXPIRING key   remove these keys, or those of them that still have a deadline. Void when settings
...``                               have changed since they were chosen
``FULL 1|0``                        refuse commands that may take memory, or run them again
``CEILING revision [bytes NONE|ANY  the ceiling of :mod:`raftkv.machine.growth`, and which keys may be evicted above it;
|EXPIRING]``                        or no ceiling. Void like ``EVICT``
==================================  ====================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.forced_eviction import choose_victims
from raftkv.machine.parts import order
from raftkv.machine.runner import Runner
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace

MEMORY: Final = b"memory"
NONE: Final = b"NONE"
ANY: Final = b"ANY"
EXPIRING: Final = b"EXPIRING"


def setting(values: Mapping[str, str]) -> Group:
    """The order to change settings; its reply is the index of its entry."""
    return order(MEMORY, b"SET", *(word.encode() for pair in values.items() for word in pair))


def evicting(database: int, keys: Sequence[bytes], revision: int, *, expiring: bool) -> Group:
    """The order to evict; its reply is how many keys went."""
    return order(MEMORY, b"EVICT", b"%d" % revision, EXPIRING if expiring else ANY, *keys, database=database)


def filling(*, full: bool) -> Group:
    """The order to refuse what may take memory, or to do so no more."""
    return order(MEMORY, b"FULL", b"%d" % full)


def capping(revision: int, ceiling: int | None, evictable: bytes = NONE) -> Group:
    """The order to limit growth within entries, or to do so no more. ``evictable`` is NONE, ANY or EXPIRING."""
    words = () if ceiling is None else (b"%d" % ceiling, evictable)
    return order(MEMORY, b"CEILING", b"%d" % revision, *words)


class _Packed(msgspec.Struct, array_like=True):
    settings: dict[bytes, bytes]
    full: bool
    growth: tuple[int, int, bytes] | None = None
    """Ceiling, what has grown, and which keys may be evicted. Left out while there is no ceiling, as older nodes expect."""


class Memory:
    """Implements :class:`raftkv.machine.parts.Part`."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self.settings: dict[bytes, bytes] = {}
        self.revision = 0
        """Stands for the settings."""
        self.evictable = NONE
        """Which keys may be evicted above the ceiling."""
        self.evicted_keys = 0
        """By this process."""
        self.on_settings: Callable[[], None] = lambda: None

    @property
    def full(self) -> bool:
        """Commands that may take memory are refused."""
        return self._runner.full

    @property
    def headroom(self) -> int | None:
        """How much more commands may add before the ceiling is reached; None without one."""
        growth = self._runner.growth
        return None if growth.ceiling is None else growth.ceiling - growth.grown

    @property
    def sum(self) -> int:
        return self.revision + self._runner.full + abs(self.headroom or 0)

    def apply(self, context: Context, words: Argv) -> Reply:
        match words:
            case [b"EVICT", revision, b"ANY" | b"EXPIRING" as which, *keys]:
                if which == b"EXPIRING":
                    keys = list(filter(context.db.expiries.__contains__, keys))
                return self._evict(context, keys) if revision == b"%d" % self.revision else 0
            case [b"FULL", b"0" | b"1" as full]:
                context.full = full == b"1"
                self._runner.fill(full=context.full)
                return context.index
            case [b"CEILING", revision, ceiling, b"NONE" | b"ANY" | b"EXPIRING" as which]:
                if revision == b"%d" % self.revision:
                    self._cap(parse_int(ceiling), which)
                return context.index
            case [b"CEILING", revision]:
                if revision == b"%d" % self.revision:
                    self._cap(None)
                return context.index
            case [b"SET", *pairs] if len(pairs) % 2 == 0:
                revision_before = self.revision
                self._set(self.settings | dict(zip(pairs[::2], pairs[1::2], strict=True)))
                if self.revision != revision_before:
                    self._cap(None)  # it followed from the old limit and policy
                return context.index
        raise CommandError(f"no order about memory begins with {[word[:32] for word in words[:3]]}")

    def _set(self, settings: Mapping[bytes, bytes]) -> None:
        self.settings = {name: value for name, value in sorted(settings.items()) if value}
        self.revision = xxh3_64_intdigest(msgspec.msgpack.encode(self.settings)) if self.settings else 0
        self.on_settings()

    def _cap(self, ceiling: int | None, evictable: bytes = NONE) -> None:
        self.evictable = evictable
        self._runner.growth.set_ceiling(ceiling, None if evictable == NONE else self._evict_forced)

    def _evict_forced(self, context: Context, wanted: int) -> int:
        victims, freed = choose_victims(context, wanted, expiring=self.evictable == EXPIRING)
        selected = context.db_index
        for number, keys in victims.items():
            context.db_index = number
            self._evict(context, keys)
        context.db_index = selected
        return freed

    def _evict(self, context: Context, keys: list[bytes]) -> int:
        """To observers this is a command of the name EVICTED."""
        runner = self._runner
        for one in runner.observers:
            one.begin()
        gone = context.db.delete_all(keys)
        for one in runner.observers:
            one.end(context, [b"EVICTED"])
        if runner.serve is not None:
            runner.serve(context)
        self.evicted_keys += gone
        return gone

    def packed(self) -> bytes:
        growth = self._runner.growth
        if growth.ceiling is not None:
            return msgspec.msgpack.encode(
                _Packed(self.settings, self.full, (growth.ceiling, growth.grown, self.evictable))
            )
        return msgspec.msgpack.encode((self.settings, self.full)) if self.settings or self.full else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            state = msgspec.msgpack.decode(packed, type=_Packed) if packed else _Packed({}, full=False)
        except msgspec.DecodeError as error:
            msg = f"snapshot is damaged where it speaks of memory: {error}"
            raise InvariantError(msg) from error
        self._runner.fill(full=state.full)
        ceiling, self._runner.growth.grown, evictable = state.growth or (None, 0, NONE)
        self._cap(ceiling, evictable)
        self._set(state.settings)
