"""Compaction rules, which write the aggregate of each closed bucket of a source series to a destination series.

A bucket is closed once the source has a sample in a later one. Rules keep no running state: a bucket is computed from
the source's samples when it closes, and again whenever they change. The exception is the open bucket of a rule that was
imported from Redis (:mod:`raftkv.store.timeseries.partial_bucket`).

The source names the destination, and the destination names the source. A rule is in force only while both agree, so
deleting, overwriting, evicting or expiring either key ends it without a visit to the other key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.store.timeseries.aggregation import aggregate
from raftkv.store.timeseries.samples import Sample
from raftkv.store.timeseries.series import Rule, TimeSeries
from raftkv.store.value_types.timeseries import TIME_SERIES

if TYPE_CHECKING:
    from raftkv.store.keyspace import Database, Keyspace


class Compactor:
    """Follows and applies the rules in one database, for one command."""

    __slots__ = ("_db", "_is_sharded", "examined")

    def __init__(self, keyspace: Keyspace, database: Database) -> None:
        self._db = database
        self._is_sharded = keyspace.slot_states is not None
        self.examined = 0
        """The number of samples that were aggregated."""

    # ------------------------------------------------------------ links
    def _peer(self, key: bytes, other: bytes | None) -> TimeSeries | None:
        if other is None or other == key or (self._is_sharded and self._db.slot_of(other) != self._db.slot_of(key)):
            return None
        return self._db.get(other) if self._db.type_at(other) is TIME_SERIES else None

    def destination(self, key: bytes, rule: Rule) -> TimeSeries | None:
        """Return the destination of a rule of the series at ``key``, or None if the rule has ended."""
        found = self._peer(key, rule.destination)
        return found if found is not None and found.source == key else None

    def rules(self, key: bytes, series: TimeSeries) -> tuple[Rule, ...]:
        """Return the rules of a series that are in force."""
        return tuple(rule for rule in series.rules if self.destination(key, rule) is not None)

    def source(self, key: bytes, series: TimeSeries) -> tuple[TimeSeries, Rule] | None:
        """Return the series and the rule that write to ``series``, if any."""
        found = self._peer(key, series.source)
        return None if found is None else next(((found, rule) for rule in found.rules if rule.destination == key), None)

    def rename(self, key: bytes, series: TimeSeries, new_key: bytes | None) -> None:
        """Update the other ends of the rules of a series that is about to be renamed, or with None, to leave the
        database, which ends them.
        """
        if (found := self.source(key, series)) is None or new_key in (None, series.source):
            series.source = None
        elif new_key is not None and series.source is not None:
            others = (rule for rule in found[0].rules if rule.destination != new_key)
            found[0].rules = tuple(replace(rule, destination=new_key) if rule is found[1] else rule for rule in others)
            found[0].tail = None
            self._db.touch(series.source)
        kept = []
        for rule in series.rules if new_key is not None else ():
            if rule.destination != new_key and (destination := self.destination(key, rule)) is not None:
                destination.source = new_key
                self._db.touch(rule.destination)
                kept.append(rule)
        series.rules, series.tail = tuple(kept), None

    # ------------------------------------------------------------ buckets
    def open_bucket(self, key: bytes, series: TimeSeries, spend: Callable[[int], None]) -> Sample | None:
        """Return the sample that the open bucket of its source would add to ``series``, for the LATEST option.

        ``spend`` gets the number of samples before they are read.
        """
        found = self.source(key, series)
        if found is None or (newest := found[0].samples.newest()) is None:
            return None
        source, rule = found
        start, last = rule.bucket(newest[0]), series.samples.newest()
        if last is not None and last[0] >= max(start, 0):
            return None
        spend(_examined(source, rule, start))
        value = _aggregate(source, rule, start)
        return None if value is None else (max(start, 0), value)

    def closed_buckets(self, key: bytes, series: TimeSeries, first: int, last: int) -> Iterator[tuple[int, int, int]]:
        """Yield the buckets to compute if the samples from ``first`` to ``last`` change, which they have not yet. Each
        is given as the number of its rule, and its first and last timestamps.
        """
        if (newest := series.samples.newest()) is None:
            return
        for number, rule in enumerate(series.rules):
            changed = [newest[0]] if first > newest[0] else [first, last]
            if rule.aggregator == "twa" and first <= newest[0]:
                changed += _neighbours(series, first, last)
            for start in sorted(set(map(rule.bucket, changed))):
                if start < rule.bucket(max(first, newest[0])) and self.destination(key, rule) is not None:
                    yield number, start, start + rule.duration - 1

    def after_insert(self, key: bytes, series: TimeSeries, closed: list[int], inserted: list[int]) -> None:
        """Update the destinations. ``closed`` holds each timestamp that was the newest before an append, and
        ``inserted`` those of the other new or changed samples.
        """
        _keep_partial_buckets(series, lambda rule, start: start not in map(rule.bucket, inserted))
        for rule in series.rules:
            changed = [*closed, *inserted]
            if rule.aggregator == "twa":
                changed += [neighbour for at in inserted for neighbour in _neighbours(series, at, at)]
            self._update(key, series, rule, changed)
        if (newest := series.samples.newest()) is not None:
            _keep_partial_buckets(series, lambda rule, start: start == rule.bucket(newest[0]))

    def after_delete(self, key: bytes, series: TimeSeries, first: int, last: int) -> None:
        """Update the destinations after a deletion, given the timestamps of the first and last deleted samples."""
        newest = series.samples.newest()
        _keep_partial_buckets(series, lambda _, start: last < start)
        for rule in series.rules:
            if (destination := self.destination(key, rule)) is None:
                continue
            reopened = first if newest is None else min(first, newest[0])  # only the open bucket has no later sample
            count = len(destination)
            destination.trim()
            destination.samples.delete(max(rule.bucket(reopened), 0), max(rule.bucket(last), 0))
            if len(destination) != count:
                self._db.touch(rule.destination)
            neighbours = _neighbours(series, first, last) if rule.aggregator == "twa" else []
            self._update(key, series, rule, [first, last, *neighbours])

    def _update(self, key: bytes, series: TimeSeries, rule: Rule, timestamps: Iterable[int]) -> None:
        """Compute the closed buckets that hold ``timestamps``, and store the results in the destination."""
        newest = series.samples.newest()
        open_start = -rule.duration if newest is None else rule.bucket(newest[0])
        starts = sorted(start for start in set(map(rule.bucket, timestamps)) if start < open_start)
        if not starts:
            return
        destination = self.destination(key, rule)
        if destination is None:
            series.rules = tuple(other for other in series.rules if other is not rule)
            return
        for start in starts:
            timestamp = max(start, 0)
            if timestamp < destination.oldest_visible:
                continue
            self.examined += _examined(series, rule, start)
            if (value := _aggregate(series, rule, start)) is not None:
                destination.samples.put(timestamp, value)
            else:
                destination.trim()
                destination.samples.delete(timestamp, timestamp)
        if len(destination):
            destination.finish_write()
        self._db.touch(rule.destination)


def _examined(series: TimeSeries, rule: Rule, start: int) -> int:
    return 1 + series.samples.count(start, start + rule.duration - 1)


def _aggregate(series: TimeSeries, rule: Rule, start: int) -> float | None:
    stop = start + rule.duration
    if rule.partial is not None and rule.bucket(rule.partial.until) == start:
        return rule.partial.aggregate(rule.aggregator, series.samples, stop)
    return aggregate(rule.aggregator, series.samples, max(start, 0), stop, stop - 1)


def _keep_partial_buckets(series: TimeSeries, keep: Callable[[Rule, int], bool]) -> None:
    """Drop the imported buckets for whose rule and start ``keep`` is false. Like Redis, a rule goes back to the samples
    once any in its open bucket is changed.
    """
    if series.has_partial_buckets:
        series.rules = tuple(
            rule if rule.partial is None or keep(rule, rule.bucket(rule.partial.until)) else replace(rule, partial=None)
            for rule in series.rules
        )


def _neighbours(series: TimeSeries, first: int, last: int) -> list[int]:
    return [found[0] for found in (series.samples.before(first), series.samples.after(last)) if found is not None]
