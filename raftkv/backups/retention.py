"""Decides what a timeline keeps, and prunes its archive."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf

from persistence.archive import shared_runs
from persistence.points import delete_before
from persistence.storage import Storage
from raftkv.machine.lineage import Lineage
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.repository import Record


class Retention:
    """Keeps the last ``keep_s`` seconds restorable, and what the settings of earlier leaders still protect."""

    def __init__(self, lineage: Lineage, keep_s: int, now_ms: int) -> None:
        self._horizon_ms = now_ms - 1000 * keep_s if keep_s else inf
        self._protected = partial(lineage.protected, now_ms)

    def kept(self, records: list[Record], count: int, group: str) -> list[Record]:
        """Return the backups of ``group`` to keep, oldest first. They include the newest ``count``."""
        return [
            record
            for at, record in enumerate(records)
            if at >= len(records) - count
            or records[at + 1].stamp_ms > self._horizon_ms  # a restore to the horizon needs the backup before it
            or any(record.started_ms in span for span in self._protected(record.indexes.get(group, inf)))
        ]

    def prune(self, log: str, storage: Storage, index: float = inf, time_ms: float = inf) -> None:
        """Delete what no restore to a retained time needs, nor one to entry ``index``, of ``time_ms``, or later."""
        eventual = EventualArchive(log, storage)
        # While a member is down, no later time has all writes to eventual databases.
        complete_ms = max((copy.progress.complete_ms for copy in eventual.copies), default=0) or inf
        oldest_ms = min([self._horizon_ms, complete_ms, *(span.start for span in self._protected())])
        runs = shared_runs(log, storage.names(log))
        starts = [
            (run, base)
            for run in runs
            for base in run.bases
            if base.index <= index and (base.stamp_ms or 0) <= oldest_ms
        ]
        with suppress(FileNotFoundError):  # someone else is pruning
            if starts:
                delete_before(runs, *starts[-1], storage)
            eventual.prune(min(oldest_ms, time_ms))
