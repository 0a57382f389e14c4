"""The recent changes to the keys that are watched on any member, so that a watch can resume without a replay.

Members tell each other what their clients watch. The backlog is only a cache. Wherever it could miss something, it
gives up all entries until then, and a watch from before that point replays the log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from itertools import groupby, takewhile
from operator import itemgetter
from typing import Final

from raftkv.machine.changes import (
    FILTERED_MAX,
    Change,
    ChangeCollector,
    Entry,
    Interest,
    InterestIndex,
    Marker,
    known_markers,
)
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import ContainedObserver
from raftkv.store.keyspace import type_name

BYTES_MAX: Final = 32 * 1024 * 1024
LINGER_S: Final = 30.0
"""How long an interest lasts after a member has last reported it."""
ITEM_BYTES: Final = 320
"""The memory of a change, without its key and value."""
ENTRY_CHANGES_MAX: Final = 20_000
"""More would delay every member, as when a database is flushed."""
_ENTRIES_PER_TURN: Final = 64


class Backlog(ChangeCollector[None]):
    """A ring of changes, and the entry after which it is complete for each interest."""

    def __init__(self, machine: StateMachine) -> None:
        super().__init__(machine, InterestIndex(), on_gap=self.clear)
        self.bytes_max = BYTES_MAX
        self._observer = ContainedObserver(self, self.clear)
        self._since: dict[Interest, int] = {}
        self._reported_at: dict[Interest, float] = {}
        self._items: deque[tuple[int, Change, int]] = deque()
        """Each with its log index and its size."""
        self._bytes = 0
        self._lost_index = 0
        """The last entry of which something may be missing."""
        self._entry_index = self._entry_changes = self._entry_bytes = 0
        self._layout: tuple[int | None, list[Marker]] = None, []
        """The shard's number and its slot map, which have held since that entry."""
        machine.shards.handover_listeners.append(lambda _handover: self.clear())

    def clear(self) -> None:
        """Give up the entries so far, including the one that is being applied."""
        self._items.clear()
        self._bytes, self._lost_index = 0, self._machine.index

    def follow(self, interests: Iterable[Interest], now: float) -> None:
        """Add or renew interests, and drop the expired ones."""
        machine, before = self._machine, {*self._since}
        for interest in interests:
            if len(self._since) < FILTERED_MAX and 0 <= interest.database < len(machine.keyspace.databases):
                self._since.setdefault(interest, machine.index)
            if interest in self._since:
                self._reported_at[interest] = now
        for interest in [interest for interest, at in self._reported_at.items() if now - at > LINGER_S]:
            del self._since[interest], self._reported_at[interest]
        if self._since.keys() != before:
            self._interests.add(None, self._since.keys() - before)
            self._interests.remove(None, before - self._since.keys())
            machine.observe(self._observer, wanted=bool(self._since))
        if self._since:
            self._check_layout()
        else:
            self.clear()

    def _check_layout(self) -> None:
        if (layout := (self._machine.shards.number, known_markers(self._machine))) != self._layout:
            self._layout = layout
            self.clear()

    # ------------------------------------------------------------ resuming
    def covers(self, interests: Iterable[Interest], after: int) -> bool:
        """Return whether all changes to ``interests`` that follow the entry ``after`` are here."""
        self._check_layout()
        return self._lost_index <= after and all(self._since.get(item, after + 1) <= after for item in interests)

    async def changes(self, first: int, last: int) -> AsyncGenerator[tuple[int, Entry], None]:
        """Like :meth:`LogReplayer.changes`, for all interests. Start it in the same turn as :meth:`covers`."""
        items, (shard, known) = [item for item in self._items if first <= item[0] <= last], self._layout
        if shard is not None:
            yield first - 1, Entry([], known)
        for count, (index, own) in enumerate(groupby(items, itemgetter(0)), 1):
            yield index, Entry([change for _, change, _ in own], [])
            if not count % _ENTRIES_PER_TURN:
                await asyncio.sleep(0)

    # ------------------------------------------------------------ collecting
    def changed(self, database: int, key: bytes) -> None:
        if self._admits(1, ITEM_BYTES + len(key)):
            super().changed(database, key)

    def all_changed(self, database: int, keys: Iterable[bytes]) -> None:
        super().all_changed(database, takewhile(lambda _key: self._admits(0, 0), keys))

    def _record(self, number: int, key: bytes, cause: bytes) -> None:
        stored = self._machine.keyspace.databases[number].stored(key)
        if self._admits(0, len(stored) if stored is not None and type_name(stored) == "string" else 0):
            super()._record(number, key, cause)

    def _admits(self, changes: int, size: int) -> bool:
        """Count towards the limits of an entry. A transaction holds its changes outside the ring until it commits."""
        if (index := self._machine.index) != self._entry_index:
            self._entry_index, self._entry_changes, self._entry_bytes = index, 0, 0
        self._entry_changes += changes
        self._entry_bytes += size
        if self._entry_changes > ENTRY_CHANGES_MAX or self._entry_bytes > self.bytes_max:
            self.clear()
        return self._lost_index < index

    def _append(self, item: Change | Marker) -> None:
        assert isinstance(item, Change)
        self._items.append((self._machine.index, item, size := ITEM_BYTES + len(item.key) + len(item.value or b"")))
        self._bytes += size
        while self._bytes > self.bytes_max:
            index, _, size = self._items.popleft()
            self._bytes, self._lost_index = self._bytes - size, max(self._lost_index, index)
