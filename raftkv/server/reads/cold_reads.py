"""Makes reads wait for their cold values while other clients are served.

A read that has passed its gate may run on any later state, so it simply runs again once its values have arrived. Slot
ownership and expiry are checked only then. The values are installed just before it runs, and so cannot be spilled
again in between. Later reads of the same client wait behind it; its writes wait for all its reads anyway.

A pipeline runs in slices of about :data:`SLICE_BYTES` of cold values, and memory is freed between them. A single
command or a transaction is atomic, so it needs all its values in memory at once. So does a tracking client's pipeline.

Which page of a collection a command needs shows only when it runs. A single command in a shared batch is therefore stopped
at each of its first two pages, and runs again once that has arrived. It waits for any others on the event loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import ColdValue, parse
from raftkv.machine.cold_keys import UNLIMITED, ColdKeys
from raftkv.machine.results import EncodedReplies, RowResults
from raftkv.server.reads.pacing import SLICE_BYTES as PACED_SLICE_BYTES
from raftkv.server.telemetry import containment
from raftkv.server.tier import ROUNDS_MAX, TURN_BYTES
from raftkv.store.value_types.registry import value_type_of

if TYPE_CHECKING:
    from raftkv.commands.registry import Context
    from raftkv.machine.machine import StateMachine
    from raftkv.server.client_state import PendingRequest, SharedBatch
    from raftkv.server.reads.gates import Gates
    from raftkv.server.tier import Prefetcher, Records
    from raftkv.store.pages import Pager

SLICE_BYTES: Final = TURN_BYTES
MAKE_ROOM_BYTES: Final = 256 * 1024
"""Room is made whenever reads have fetched this much, because a spill has a fixed cost of many reads. The tier's
periodic step handles the remainder.
"""
_PAGES_AT_ONCE: Final = 32
_PAGE_ROUNDS: Final = 2
"""A lookup by name reads a page of the index, and then one of the elements."""

Rerun: TypeAlias = Callable[[list["PendingRequest"], RaftKVError | None], None]
"""Runs requests that have already passed their gate, or fails them with the error."""
RunWhole: TypeAlias = Callable[[], tuple[RowResults, int]]
"""Runs a request as :meth:`Runner.run_rows` does."""
RunSlice: TypeAlias = Callable[[int], tuple[RowResults, int]]
"""Runs up to this many commands of a request, and makes the rest a request of its own."""


class _Wait:
    """The progress of a request that needs cold values."""

    __slots__ = (
        "count",
        "end",
        "followers",
        "is_due",
        "keys",
        "misses",
        "pager",
        "parts",
        "records",
        "request",
        "rerun",
        "rounds",
        "size",
        "start",
    )

    def __init__(self, request: PendingRequest, rerun: Rerun) -> None:
        self.request = request
        self.rerun = rerun
        self.followers: list[tuple[PendingRequest, Rerun]] = []
        """The later requests of the same client."""
        self.keys: ColdKeys | None = None
        """The keys to install, for a shared batch."""
        self.pager: Pager | None = None
        """Set if the records are pages."""
        self.is_due = False
        """Whether the next run continues with the current slice. A further run, after an expiry, starts afresh."""
        self.records: Records = {}
        self.rounds = self.misses = 0
        self.start = self.end = self.count = 0
        """The current slice: its offsets in the request's RESP bytes, and its number of commands."""
        self.parts: list[EncodedReplies] = []
        """The replies of the earlier slices, which have ``size`` bytes."""
        self.size = 0


class ColdReads:
    """The reads of all consistency levels that wait for cold values."""

    def __init__(self, prefetcher: Prefetcher, machine: StateMachine, gates: Gates) -> None:
        self._prefetcher = prefetcher
        self._machine = machine
        self._gates = gates
        self._by_client: dict[int, _Wait] = {}
        self._resumed: _Wait | None = None
        """The request that is running again at this moment."""
        self._large: deque[tuple[_Wait, list[ColdValue], int]] = deque()
        self._large_bytes = 0
        """The fetches of several slices that have not started, and the size of those that have."""
        self._fetched_bytes = 0
        """What has been fetched since room was last made."""

    @property
    def is_needed(self) -> bool:
        """Whether reads must go through this object."""
        return self._prefetcher.store is not None or bool(self._by_client) or self._resumed is not None

    def count_finished(self, commands: int) -> None:
        """Update the hit rate after ``commands`` read commands have been answered."""
        self._prefetcher.hits += commands if self._resumed is None else max(0, commands - self._resumed.misses)

    def hold_rows(self, batch: SharedBatch, start: int, rerun: Rerun) -> list[int] | None:
        """Take over the rows from ``start`` on that need cold values, and return the indexes of the others. Return None
        if no row was taken. A row that needs more than one slice is left to :meth:`run`.
        """
        if self._resumed is not None:
            return None
        keys = ColdKeys(self._machine)
        cold, others = keys.add_rows(batch.database, batch.rows, start, SLICE_BYTES)
        if not cold:
            return None
        wait = _Wait(batch if len(cold) == len(batch.rows) else batch.select(cold), rerun)
        wait.keys = keys
        self._fetch(wait, keys.stubs(), len(cold))
        return others

    def has_values(self, batch: SharedBatch, start: int) -> bool:
        """Return whether the rows from ``start`` on name no cold value."""
        store, keys = self._prefetcher.store, ColdKeys(self._machine)
        for row in batch.rows[start:] if store is not None and store.count > store.pager.stubs else ():
            keys.add_commands(batch.database, row)
            if keys.size:
                return False
        return True

    def deferring_pager(self) -> Pager | None:
        """Return the pager, if there are pages for which a row may be stopped and given to :meth:`hold_for_pages`."""
        if (resumed := self._resumed) is not None:
            return resumed.pager if resumed.rounds < _PAGE_ROUNDS else None
        store = self._prefetcher.store
        return store.pager if store is not None and store.pager.stubs else None

    def hold_for_pages(self, batch: SharedBatch, stubs: list[ColdValue], rerun: Rerun) -> None:
        """Take over rows that each need a page. They run again in groups, so that few records are held at once."""
        for start in range(0, len(stubs), _PAGES_AT_ONCE):
            rows = range(start, min(start + _PAGES_AT_ONCE, len(stubs)))
            wait = _Wait(batch if len(rows) == len(stubs) else batch.select(rows), rerun)
            wait.pager, wait.rounds = stubs[0].store.pager, 1
            if (earlier := self._resumed) is not None:
                wait.records, wait.rounds = {**earlier.records}, earlier.rounds + 1
            self._fetch(wait, [*dict.fromkeys(stubs[start : rows.stop])], len(rows))

    def follows(self, request: PendingRequest, rerun: Rerun) -> bool:
        """If an earlier request of the same client is waiting, queue ``request`` behind it and return True."""
        wait = self._by_client.get(id(request.client))
        if wait is not None:
            wait.followers.append((request, rerun))
        return wait is not None

    def run(
        self, context: Context, request: PendingRequest, rerun: Rerun, run_whole: RunWhole, run_slice: RunSlice | None
    ) -> tuple[RowResults, int] | None:
        """Run a request, or return None and pass it to ``rerun`` after a fetch."""
        machine, raw = self._machine, request.raw or b""
        wait = self._resumed
        if wait is None or wait.request is not request or not wait.is_due:
            keys = ColdKeys(machine)
            # Values that are fetched faster than the client reads them would be spilled again first.
            ahead = PACED_SLICE_BYTES if run_slice else SLICE_BYTES
            end, count = keys.add_commands(request.database, raw, ahead if _may_slice(request) else UNLIMITED)
            if not keys.size:
                return run_slice(request.count) if run_slice else run_whole()
            wait = _Wait(request, rerun)
            wait.end, wait.count = end, count
        else:
            wait.is_due = False
            keys = ColdKeys(machine)
            keys.add_commands(request.database, memoryview(raw)[wait.start : wait.end])
        while True:
            commands = memoryview(raw)[wait.start : wait.end]
            room = request.max_reply_bytes - wait.size
            # Beyond the limit on cold values, an error serves the client better than a closed connection.
            may_be_too_long = request.group is None and keys.size > room and not keys.exceeded_limit()
            if may_be_too_long and (size := self._mget_bytes(context, commands)) > room:
                return [EncodedReplies(b"", wait.size + size)], 0
            if self._must_fetch(wait, keys):
                return None
            keys.install(wait.records)
            if run_slice and not wait.start:
                return run_slice(wait.count)
            if len(commands) == len(raw):
                return run_whole()
            part = machine.runner.run_encoded(context, commands, wait.count, request.proto, room, writes=False)
            wait.parts.append(part)
            wait.size += part.size
            # The reader discards replies that come too early, and the connection those that are too long.
            is_early = context.keyspace.observed_expiry_ms > machine.stamp_ms or context.awaited_index is not None
            if wait.end == len(raw) or part.size > room or is_early:
                joined = _joined(wait)
                return [joined], joined.misses
            keys = ColdKeys(machine)
            length, wait.count = keys.add_commands(request.database, memoryview(raw)[wait.end :], SLICE_BYTES)
            wait.start, wait.end, wait.rounds, wait.records = wait.end, wait.end + length, 0, {}

    def _mget_bytes(self, context: Context, commands: memoryview) -> int:
        """Return a lower bound on the size of the replies to the MGETs among ``commands``. Values need not be loaded
        for a reply that exceeds the client's limit.
        """
        database, guard, size = context.db, self._machine.runner.guard, 0
        for argv in parse(commands, 0, len(commands), len(commands), len(commands))[0]:
            if argv[0].upper() != b"MGET":
                continue
            try:
                if guard is not None:
                    guard.check(context, argv)
            except CommandError:
                continue
            for key in argv[1:]:
                value = database.stored(key)
                is_alive = database.expiries.get(key, UNLIMITED) > context.now_ms
                if type(value) is ColdValue and is_alive and value_type_of(value).name == "string":
                    size += len(value)
        return size

    def _must_fetch(self, wait: _Wait, keys: ColdKeys) -> bool:
        missing = [stub for stub in keys.stubs() if stub not in wait.records]
        if not missing or wait.rounds == ROUNDS_MAX:
            return False
        if keys.exceeded_limit():
            return False  # the commands load the values one by one, and are refused if they keep too many
        wait.rounds += 1
        self._fetch(wait, missing, 1)
        if wait.request.client is not None:
            self._by_client[id(wait.request.client)] = wait
        return True

    def _fetch(self, wait: _Wait, stubs: list[ColdValue], readers: int) -> None:
        misses = max(len(stubs), readers)
        wait.misses += misses
        self._prefetcher.misses += misses
        if (size := sum([stub.size for stub in stubs])) > 2 * SLICE_BYTES:
            self._large.append((wait, stubs, size))
            self._start_large()
        else:
            self._prefetcher.fetcher.fetch(stubs, partial(self._on_fetched, wait))

    def _start_large(self) -> None:
        """Fetches take turns, and each keeps its records until the last arrives. So all share one request's limit."""
        while self._large:
            wait, stubs, size = self._large[0]
            if self._large_bytes and 2 * (self._large_bytes + size) > stubs[0].store.request_bytes_max:
                return
            self._large.popleft()
            self._large_bytes += size
            self._prefetcher.fetcher.fetch(stubs, partial(self._on_large_fetched, wait, size))

    def _on_large_fetched(self, wait: _Wait, size: int, records: Records) -> None:
        self._large_bytes -= size
        self._start_large()
        self._on_fetched(wait, records)

    def _on_fetched(self, wait: _Wait, records: Records) -> None:
        wait.records |= records
        self._fetched_bytes += sum(map(len, records.values()))
        self._gates.await_valid_state(partial(self._resume, wait))

    def _resume(self, wait: _Wait, error: RaftKVError | None) -> None:
        client = id(wait.request.client)
        self._by_client.pop(client, None)
        followers, wait.followers = wait.followers, []
        self._resumed, wait.is_due = wait, True
        try:
            if wait.keys is not None and error is None:
                wait.keys.install(wait.records)
        except Exception as failure:  # noqa: BLE001 -- the rows then fail one by one
            containment.handle("read", failure)
        try:
            if wait.pager is not None:
                wait.pager.fetched = wait.records
            wait.rerun([wait.request], error)
        finally:
            self._resumed = None
            if wait.pager is not None:
                wait.pager.fetched = {}
        for at, (request, rerun) in enumerate(followers):
            if (earlier := self._by_client.get(client)) is not None:
                earlier.followers += followers[at:]
                break
            rerun([request], error)
        if self._fetched_bytes >= MAKE_ROOM_BYTES:
            self._fetched_bytes = 0
            self._prefetcher.make_room()


def _may_slice(request: PendingRequest) -> bool:
    """Return whether ``request`` may run in slices. A tracking client would cache a stale value, if the invalidation
    for a key of an early slice overtook the replies.
    """
    return request.group is None and (request.client is None or request.client.tracking is None)


def _joined(wait: _Wait) -> EncodedReplies:
    parts = wait.parts
    replies = b"".join([part.replies for part in parts]) if wait.size <= wait.request.max_reply_bytes else b""
    errors = [error for part in parts for error in part.errors]
    return EncodedReplies(replies, wait.size, sum(part.misses for part in parts), errors)
