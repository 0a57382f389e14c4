"""Injected bugs in eventual databases."""

from __future__ import annotations

import inspect
import sys
import zlib
from collections.abc import Callable
from typing import Any, Final

from chaos.run.injected_bugs.bug import InjectedBug
from raftkv.eventual import cells, contents, store
from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell, NumberCodec
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import Operation, Payload, TtlChange
from raftkv.eventual.timestamps import REPLICA_BYTES, HybridClock, Timestamp, VersionVector
from raftkv.server.eventual import fence

_merge = Cell.merge


def _merge_all(self: Cell, other: Cell, _local: VersionVector, _remote: VersionVector) -> None:
    _merge(self, other, {}, {})


def _show_largest(cell: Cell, numbers: NumberCodec) -> Payload | None:
    alive = [epoch for epoch, item in cell.sums.items() if item.alive]
    largest = sorted(alive, key=lambda epoch: cell.sums[epoch].total)[-1:]
    return cells.visible_value(Cell(cell.writes, {epoch: cell.sums[epoch] for epoch in largest}), numbers)


class _ForgetfulClock(HybridClock):
    """An injected bug: a hybrid logical clock that reuses timestamps after a restart, because it resets its counter but
    keeps the same replica id.
    """

    __slots__ = ()

    def __init__(self, replica: bytes, wall_ms: Callable[[], int]) -> None:
        super().__init__(replica, wall_ms)
        node = sys.argv[sys.argv.index("--id") + 1]
        self.replica = node.encode()[-REPLICA_BYTES:].rjust(REPLICA_BYTES, b"-")

    def observe(self, stamp: Timestamp) -> None:
        """Ignore the timestamp."""

    @property
    def now_ms(self) -> int:
        return self.wall_ms()


_receive_strings = store.Store.receive_strings


def _receive_without_observing(self: store.Store, records: list[bytes], at: int, known: Any, latest_ms: int) -> Any:
    """Keep the fast path for received strings from advancing the clock, as :class:`_ForgetfulClock` does elsewhere."""
    before = self.clock.time
    received = _receive_strings(self, records, at, known, latest_ms)
    self.clock.time = before
    return received


_update = contents.CrdtHash.update
_delete_at = contents.CrdtList.__delitem__
_life = Capture._ttl_change
_longest = inspect.getattr_static(Entry, "at_ms").fget


def _edit_clears_ttl(self: Capture, operation: Operation) -> TtlChange | None:
    if operation.parts and self.entry.deadlines:
        return TtlChange(list(self.entry.deadlines))
    return _life(self, operation)


def _pop_without_removing(self: contents.CrdtHash, field: bytes, *default: Any) -> Any:
    return self.get(field, *default)


def _shortest(self: Entry) -> int:
    return _longest(self) and min(at_ms for at_ms, _ in self.deadlines.values())


def _append_at_head(self: contents.CrdtList, value: bytes) -> None:
    self.appendleft(value)


def _drop_one_in_fifty(self: contents.CrdtHash, changes: Any) -> None:
    _update(self, {field: value for field, value in changes.items() if not self or zlib.crc32(value) % 50})


def _remove_and_drop_tail(self: contents.CrdtList, offset: int) -> None:
    _delete_at(self, offset)
    if self:
        self.pop()


BUGS: Final[dict[str, InjectedBug]] = {
    "merges-removals-away": InjectedBug(
        "merging two replicas resurrects removed elements",
        "AntidoteDB, KeyDB",
        [(Cell, "merge", _merge_all)],
        "cart",
        "kill-follower",
        "cart",
        settings=[("pending_drain_threshold", 10)],
    ),
    "merges-sums-by-maximum": InjectedBug(
        "a counter returns the maximum of the replicas' counts instead of their sum",
        "AntidoteDB",
        [(contents, "visible_value", _show_largest)],
        "tally",
        "none",
        "tally",
        seconds=2.0,
    ),
    "stamps-again": InjectedBug(
        "a restarted node reuses timestamps",
        "AntidoteDB",
        [(store, "HybridClock", _ForgetfulClock), (store.Store, "receive_strings", _receive_without_observing)],
        "latest",
        "kill-all",
        "latest",
        seconds=6.0,
    ),
    "edit-clears-ttl": InjectedBug(
        "editing a container removes its TTL",
        "raftkv",
        [(Capture, "_ttl_change", _edit_clears_ttl)],
        "eventual-ttl",
        "none",
        "eventual-ttl",
        seconds=2.0,
    ),
    "shortest-ttl-wins": InjectedBug(
        "of concurrent TTLs the shortest wins",
        "folklore",
        [(Entry, "at_ms", property(_shortest))],
        "eventual-ttl",
        "partition-halves",
        "eventual-ttl",
        seconds=6.0,
    ),
    "lrem-loses-push": InjectedBug(
        "LREM also drops the element that was pushed last",
        "raftkv",
        [(contents.CrdtList, "__delitem__", _remove_and_drop_tail)],
        "eventual-list",
        "none",
        "eventual-list",
        seconds=2.0,
    ),
    "appends-at-head": InjectedBug(
        "RPUSH puts elements before the existing ones",
        "folklore",
        [(contents.CrdtList, "append", _append_at_head)],
        "eventual-list",
        "none",
        "eventual-list",
        seconds=2.0,
    ),
    "drops-fields": InjectedBug(
        "one HSET in fifty is acknowledged and not applied",
        "folklore",
        [(contents.CrdtHash, "update", _drop_one_in_fifty)],
        "eventual-hash",
        "none",
        "eventual-hash",
        seconds=2.0,
    ),
    "keeps-deleted-fields": InjectedBug(
        "HDEL is acknowledged and the field stays",
        "folklore",
        [(contents.CrdtHash, "pop", _pop_without_removing)],
        "eventual-hash",
        "none",
        "eventual-hash",
        seconds=2.0,
    ),
    "removed-takes-writes": InjectedBug(
        "a removed member keeps acknowledging writes",
        "raftkv",
        [(fence.WriteFence, "refusal", lambda _self: None)],
        "eventual-hash",
        "members",
        "eventual-hash",
    ),
}
