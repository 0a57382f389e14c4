"""A rule keeps the versions of the keys under one prefix, within limits on age and size.

The *horizon* is the oldest point that a rule can answer for. For each key that existed then, the rule holds the version
that was current at the horizon. It also holds every later version. So a key without a version at or before a point did
not exist at that point. Trimming moves the horizon forward, one log entry at a time.

A new rule first scans the database for existing keys, a few slots in each entry. Until this *baseline* is complete, the
horizon stays at the present. If the current values alone exceed the size limit, no point can be kept. The rule then
*overflows*: it drops its versions and records nothing until it is given a new limit. At ``maxmemory`` the
scan pauses instead, and keeps its progress (:mod:`raftkv.store.jobs`).

The numbers here are part of what a log entry means, so changing one takes a new cluster version.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, MutableSequence, Sequence
from itertools import islice
from operator import attrgetter
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from raftkv.errors import CommandError
from raftkv.history.versions import (
    DEFERRED,
    ELEMENTS_MAX,
    INDEXES_PER_MS,
    PACKED_BYTES_MAX,
    VERSION_BYTES,
    CommitTime,
    Natural,
    PartVersion,
    Point,
    Recorder,
    Version,
    commit_times_of,
    latest,
    with_commit_times,
)
from raftkv.protocol.slots import SlotOf
from raftkv.store.keyspace import Database
from raftkv.store.lazy_free import discard
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import BY_NUMBER
from raftkv.util.chunking import CHUNK_SIZE, sorted_in_chunks

DEFAULT_AGE_MS: Final = 24 * 3600 * 1000
DEFAULT_BYTES: Final = 64 * 1024 * 1024
TRIMMED_PER_ENTRY: Final = 1024
"""The number of versions that an entry trims, in addition to enough to make up for those that it adds."""
TRIM_DELAY_MS: Final = 1000
"""An idle cluster waits this long before it trims by age, so that one entry trims many versions."""
_LIST_VERSIONS_MAX: Final = 1000
"""A key with more versions keeps them in a deque, which is larger than a short list but drops its oldest in O(1)."""

State: TypeAlias = Literal["baseline", "paused", "recording", "overflow"]
_INDEX: Final = attrgetter("index")
_TIME: Final = attrgetter("time_ms")


class RuleHeader(msgspec.Struct, array_like=True):
    """The state of a rule apart from its versions, as snapshots hold it."""

    prefix: bytes
    age_ms: Natural
    max_bytes: Natural
    state: State = "baseline"
    oldest_index: Natural = 0
    oldest_ms: Natural = 0
    next_slot: Annotated[int, msgspec.Meta(ge=0, lt=SLOTS)] = 0
    slots_left: Annotated[int, msgspec.Meta(ge=0, le=SLOTS)] = SLOTS
    passed: CommitTime = (0, 0)


class Rule:
    """The versions of the keys of one database that begin with ``prefix``."""

    def __init__(self, header: RuleHeader) -> None:
        self.prefix = header.prefix
        self.age_ms = header.age_ms
        self.max_bytes = header.max_bytes
        self.state = header.state
        self.oldest_index, self.oldest_ms = header.oldest_index, header.oldest_ms
        """The horizon."""
        self.passed = header.passed
        """The latest commit time of the part versions behind the horizon. Another shard's clock can put it after that."""
        self._next_slot, self._slots_left = header.next_slot, header.slots_left
        """The progress of the scan for keys whose value is not recorded. It wraps around."""
        self.bytes = self.versions = 0
        self._current_bytes = 0
        """The size of the newest versions of the keys that exist, which trimming cannot free."""
        self.checksum = 0
        """The XOR of the versions' checksums."""
        self._by_key: dict[bytes, MutableSequence[Version]] = {}
        self._log: deque[Version] = deque()
        """The versions after the horizon, oldest first."""
        self.changed: dict[bytes, bytes] = {}
        """The keys that the running entry has changed, each with its last cause. Empty between entries."""
        self.decided: dict[bytes, tuple[CommitTime | None, ...]] = {}
        """The commit times of those that a part has changed. None stands for that of the entry."""
        self._spreads = Counter[int]()
        """The number of part versions by the bit length of their spread."""
        self._added_bytes = 0
        """The size of the versions that were added since the last trimming."""
        self._slot_of: SlotOf = key_slot
        self._slot_bytes: list[int] | None = None
        """The encoded size of each slot's versions. It is maintained only once a move has asked for it."""

    # ------------------------------------------------------------ queries
    @property
    def oldest_point(self) -> CommitTime:
        """The index and the time from which the rule can answer for every key."""
        return latest((self.oldest_index, self.oldest_ms), self.passed)

    def check(self, point: Point) -> None:
        """Raise TOOOLD unless the rule can answer for ``point``."""
        if self.state == "baseline":
            raise _too_old("history starts once the existing keys are recorded; wait for HISTORY.INFO to say recording")
        if self.state == "paused":
            raise _too_old(
                "history has not started, because recording the existing keys is paused at maxmemory; raise maxmemory "
                "to resume it, or remove the rule with HISTORY.DROP"
            )
        if self.state == "overflow":
            raise _too_old(
                f"history stopped because the current values alone exceed its limit of {self.max_bytes} bytes; "
                "run HISTORY.KEEP with a higher BYTES"
            )
        if point.at < (oldest := self.oldest_point)[point.by_time]:
            raise _too_old(
                f"the history of this prefix begins at index {oldest[0]}, time {oldest[1]}; "
                "choose a later point, or restore a backup"
            )

    def versions_of(self, key: bytes) -> Sequence[Version]:
        """Return the retained versions of ``key``, oldest first."""
        return self._by_key.get(key, ())

    def version_at(self, key: bytes, point: Point) -> Version | None:
        """Return the version of ``key`` that was current at ``point``, or None if there was none, in which case the key
        did not exist. Raise TOOOLD if its value is unknown.

        A key's oldest version also answers for the points between its own entry and the horizon.
        """
        version = self._current_at(self.versions_of(key), point)
        if version is None or self.state != "recording":
            self.check(point)
        if version is not None and version.is_gap:
            reason = (
                "that entry changed too much to record, or memory was full"
                if version.content == DEFERRED
                else f"history keeps no value above {ELEMENTS_MAX} elements or {PACKED_BYTES_MAX} bytes"
            )
            raise _too_old(f"the value that a key got at index {version.index} is a gap: {reason}. See HISTORY.LIST")
        return version

    def _spread(self, point: Point) -> int:
        """Return how far from its own entry a version may have taken effect, in the unit of ``point``."""
        if not (self._spreads and (point.by_time or point.spans_shards)):
            return 0
        return (1 << max(self._spreads)) // (INDEXES_PER_MS if point.by_time else 1) + 1

    def _current_at(self, versions: Sequence[Version], point: Point) -> Version | None:
        """Return the version that holds exactly the writes up to ``point``. Raise TOOOLD if the key never had that."""
        if not (spread := self._spread(point)):
            return _last_until(versions, point)
        position = _TIME if point.by_time else _INDEX
        count, end = (bisect_right(versions, at, key=position) for at in (point.at - spread, point.at + spread))
        has_later = False
        for version in islice(versions, count, end):
            earlier = [commit_time[point.by_time] <= point.at for commit_time in commit_times_of(version)]
            has_later |= not all(earlier)
            if has_later and any(earlier):
                raise _too_old(
                    "this point would show a part of a transaction across shards, because no version of a key holds just "
                    "the writes before it; choose another point, and check that the clocks of all hosts agree"
                )
            count += not has_later
        if not count and versions and versions[0].index <= self.oldest_index:
            self.check(Point(point.by_time, -1))  # the version before it has been trimmed
        return versions[count - 1] if count else None

    def time_at(self, point: Point) -> int:
        """Return the time of ``point``. For an index, this is the time of the rule's last change at or before it, as
        the times of other entries are not kept. Before the horizon, it is unknown and given as 0.
        """
        if point.by_time:
            return point.at
        if point.at < self.oldest_index:
            return 0
        version = _last_until(self._log, point)
        return self.oldest_ms if version is None else version.time_ms

    def changed_since(self, point: Point, prefix: bytes) -> Iterator[bytes]:
        """Yield each key under ``prefix`` that has changed since ``point``, including in the running entry. Raise
        TOOOLD if the rule cannot answer for that point. Finish the iteration before changing a key.
        """
        self.check(point)
        seen = {key for key in self.changed if key.startswith(prefix)}
        yield from sorted_in_chunks(seen)
        position, spread = _TIME if point.by_time else _INDEX, self._spread(point)
        for version in reversed(self._log):
            if position(version) + spread <= point.at:
                return
            if spread and all(commit_time[point.by_time] <= point.at for commit_time in commit_times_of(version)):
                continue
            if version.key.startswith(prefix) and version.key not in seen:
                seen.add(version.key)
                yield version.key

    # ------------------------------------------------------------ recording
    def set_limits(self, age_ms: int, max_bytes: int) -> None:
        """Change the limits. A rule that has overflowed starts a new baseline."""
        self.age_ms, self.max_bytes = age_ms, max_bytes
        if self.state == "overflow":
            self.restart()

    def saved_limits(self) -> tuple[int, int, State, int]:
        """Return all that :meth:`set_limits` may change."""
        return self.age_ms, self.max_bytes, self.state, self._slots_left

    def restore_limits(self, age_ms: int, max_bytes: int, state: State, slots_left: int) -> None:
        """Return to the result of :meth:`saved_limits`."""
        self.age_ms, self.max_bytes, self.state, self._slots_left = age_ms, max_bytes, state, slots_left

    def restart(self) -> None:
        """Begin a new baseline, which gives up the past."""
        self.state, self._slots_left = "baseline", SLOTS

    def set_paused(self, *, paused: bool) -> None:
        """Show in the state whether an unfinished baseline waits for memory."""
        if self.state in {"baseline", "paused"}:
            self.state = "paused" if paused else "baseline"

    def record_changes(self, database: Database, recorder: Recorder) -> None:
        """Add a version for each key that the entry has changed."""
        changed, decided, self.changed, self.decided = self.changed, self.decided, {}, {}
        keys_max = self.max_bytes // VERSION_BYTES
        is_large = self.state != "overflow" and len(changed) > keys_max
        if is_large and sum(database.stored(key) is not None for key in changed) > keys_max:
            self._overflow()  # now, because SWAPDB can bring in any number of keys
        if self.state == "overflow":
            self.passed = latest(self.passed, *(item for times in decided.values() for item in times if item))
            return
        for key in sorted(changed) if len(changed) <= CHUNK_SIZE else sorted_in_chunks(changed):
            version = recorder.capture(database, key, changed.pop(key))
            earlier = self._by_key.get(key)
            if version.is_deleted and (earlier is None or earlier[-1].is_deleted):
                continue  # the key existed only within this entry
            if version.content == DEFERRED:
                self._slots_left = SLOTS
            if decided and (commit_times := decided.get(key)):
                version = with_commit_times(
                    version, tuple(item or (version.index, version.time_ms) for item in commit_times)
                )
            self._record(version)

    def scan(self, database: Database, recorder: Recorder) -> None:
        """Continue recording the keys that have no version or a deferred one, as far as the recorder's work allows."""
        prefix, by_key = self.prefix, self._by_key
        if not database.size:
            self._slots_left = 0
        while self._slots_left and recorder.work_left > 0:
            if bucket := database.bucket(self._next_slot):
                for key in [key for key in bucket if key.startswith(prefix)]:
                    known = by_key.get(key)
                    if known is None or known[-1].content == DEFERRED:
                        if recorder.work_left <= 0 or (known is not None and known[-1].index == recorder.index):
                            return
                        self._record(recorder.capture(database, key, b"baseline"))
                recorder.work_left -= len(bucket)
            self._next_slot = (self._next_slot + 1) % SLOTS
            self._slots_left -= 1

    def _record(self, version: Version) -> None:
        if self._spreads or self.passed[0] or type(version) is PartVersion:
            # It also holds the earlier writes of its key, so it must not count before them once those are trimmed.
            earlier, own = self._by_key.get(version.key), commit_times_of(version)
            if (last := latest(*own, *(commit_times_of(earlier[-1]) if earlier else [self.passed]))) != latest(*own):
                version = with_commit_times(version, (*own, last))
        self._hold(version)
        self._log.append(version)
        self._added_bytes += version.size

    def _hold(self, version: Version) -> None:
        versions = self._by_key.setdefault(version.key, [])
        if versions and not versions[-1].is_deleted:
            self._current_bytes -= versions[-1].size
        if not version.is_deleted:
            self._current_bytes += version.size
        versions.append(version)
        if len(versions) > _LIST_VERSIONS_MAX and type(versions) is list:
            self._by_key[version.key] = deque(versions)
        self.bytes += version.size
        self.versions += 1
        if type(version) is PartVersion:
            self._spreads[version.spread.bit_length()] += 1
        self.checksum ^= version.checksum
        if self._slot_bytes is not None:
            self._slot_bytes[self._slot_of(version.key)] += version.encoded_size

    # ------------------------------------------------------------ trimming
    def trim(self, index: int, now_ms: int) -> None:
        """Move the horizon as the limits require, at the end of entry ``index``. One call does a bounded part."""
        log = self._log
        if self.state in {"baseline", "paused"}:
            while log:
                self._pass_entry()
            self.oldest_index, self.oldest_ms = index, now_ms
            if not self._slots_left:
                self.state = "recording"
        allowed = TRIMMED_PER_ENTRY + 2 * self._added_bytes // VERSION_BYTES
        self._added_bytes = 0
        while log and allowed > 0 and (self.bytes > self.max_bytes or log[0].time_ms + self.age_ms <= now_ms):
            allowed -= self._pass_entry()
        if self.bytes > self.max_bytes and not log:
            self._overflow()

    def _overflow(self) -> None:
        self.state, self._slots_left = "overflow", 0
        self._pass_parts(self._log if self._spreads else ())
        self.release()

    def _pass_parts(self, versions: Iterable[Version]) -> None:
        """Keep the commit times of versions that are dropped, so that a later baseline does not show them early."""
        for version in versions:
            if type(version) is PartVersion:
                self.passed = latest(self.passed, *version.commit_times)

    @property
    def past_bytes(self) -> int:
        """The bytes that moving the horizon to the present would free."""
        return self.bytes - self._current_bytes

    def shrink(self, wanted: int) -> None:
        """Move the horizon to free ``wanted`` bytes, as far as a bounded effort does."""
        before, allowed = self.bytes, TRIMMED_PER_ENTRY + 2 * wanted // VERSION_BYTES
        while self._log and allowed > 0 and before - self.bytes < wanted:
            allowed -= self._pass_entry()

    def release(self) -> None:
        """Drop all versions. They are freed in steps."""
        garbage = [self._by_key, self._log]
        self._by_key, self._log = {}, deque()
        discard(garbage)
        self.bytes = self._current_bytes = self.versions = self.checksum = 0
        self._spreads.clear()
        self._slot_bytes = None

    def _pass_entry(self) -> int:
        """Move the horizon to the next entry that has versions, and return their number."""
        log, before = self._log, len(self._log)
        self.oldest_index, self.oldest_ms = log[0].index, log[0].time_ms
        while log and log[0].index == self.oldest_index:
            if type(version := log.popleft()) is PartVersion:
                self.passed = latest(self.passed, *version.commit_times)
            versions = self._by_key[version.key]
            if versions[0] is not version:
                self._drop_first(versions)
            if version.is_deleted:
                self._drop_first(versions)
                if not versions:
                    del self._by_key[version.key]
        return before - len(log)

    def _drop_first(self, versions: MutableSequence[Version]) -> None:
        version = versions[0]
        del versions[0]
        self.bytes -= version.size
        self.versions -= 1
        if type(version) is PartVersion:
            self._spreads -= Counter([version.spread.bit_length()])
        self.checksum ^= version.checksum
        if self._slot_bytes is not None:
            self._slot_bytes[self._slot_of(version.key)] -= version.encoded_size

    @property
    def is_scanning(self) -> bool:
        """Whether :meth:`scan` has work left."""
        return self._slots_left > 0

    @property
    def next_due_ms(self) -> int | None:
        """When :meth:`trim` next has work: 0 for now, None for never."""
        if self.bytes > self.max_bytes:
            return 0
        return self._log[0].time_ms + self.age_ms + TRIM_DELAY_MS if self._log else None

    # ------------------------------------------------------------ shards
    @property
    def newest_index(self) -> int:
        """The index of the newest version, or of the horizon."""
        return self._log[-1].index if self._log else self.oldest_index

    def times(self) -> dict[int, int]:
        """Return the time of each index that the rule holds."""
        return {self.oldest_index: self.oldest_ms} | {item.index: item.time_ms for item in self.all_versions()}

    def renumber(self, indexes: Mapping[int, int]) -> None:
        """Replace the indexes of :meth:`times` by others in the same order."""
        versions = [replace(item, index=indexes[item.index]) for item in self.all_versions()]
        self.release()
        self.oldest_index = indexes[self.oldest_index]
        for version in versions:
            self.load(version)

    def place(self, slot_of: SlotOf) -> None:
        """Set the function that assigns the keys to slots."""
        if slot_of is not self._slot_of:
            self._slot_of, self._slot_bytes = slot_of, None

    def slot_bytes(self) -> Sequence[int]:
        """Return the encoded size of each slot's versions."""
        if self._slot_bytes is None:
            self._slot_bytes = [0] * SLOTS
            for key, versions in self._by_key.items():
                self._slot_bytes[self._slot_of(key)] += sum([version.encoded_size for version in versions])
        return self._slot_bytes

    def _keys_in(self, slots: range) -> list[bytes]:
        if not any(self.slot_bytes()[slots.start : slots.stop]):
            return []
        return sorted([key for key in self._by_key if self._slot_of(key) in slots])

    def versions_in(self, slots: range) -> list[Version]:
        """Return the versions of a range of slots, key by key and oldest first."""
        return [version for key in self._keys_in(slots) for version in self._by_key[key]]

    def drop_slots(self, slots: range) -> None:
        """Remove the versions of a range of slots."""
        keys = self._keys_in(slots)
        for key in keys:
            versions = self._by_key.pop(key)
            self._current_bytes -= 0 if versions[-1].is_deleted else versions[-1].size
            while versions:
                self._drop_first(versions)
        if keys:
            self._log = deque([version for version in self._log if version.key in self._by_key])

    def adopt(self, database: Database, oldest_index: int, oldest_ms: int, versions: Iterable[Version]) -> None:
        """Add another shard's :meth:`versions_in` and raise the horizon to its own, once the keys are in ``database``."""
        if self.state == "overflow":
            self._pass_parts(versions)
            return
        horizon = max(self.oldest_index, oldest_index), max(self.oldest_ms, oldest_ms)
        arrived = []
        for version in versions:
            earlier = self._by_key.get(version.key)
            if earlier is None or earlier[-1].index < version.index:
                self._hold(version)
                arrived.append(version)
        self._log = deque(sorted([*self._log, *arrived], key=_INDEX))
        while self._log and self._log[0].index <= horizon[0]:
            self._pass_entry()
        self.oldest_index, self.oldest_ms = horizon
        for version in arrived:
            if version.content == DEFERRED:
                self._slots_left = SLOTS
            if database.stored(version.key) is None:  # it may have expired after its versions were sent
                self.changed[version.key] = b"expired"

    # ------------------------------------------------------------ snapshots
    def header(self) -> tuple[object, ...]:
        """Return the fields of a :class:`RuleHeader`. Cluster version 10 lacks the last."""
        horizon, scan = (self.oldest_index, self.oldest_ms), (self._next_slot, self._slots_left)
        fields = self.prefix, self.age_ms, self.max_bytes, self.state, *horizon, *scan
        return (*fields, self.passed) if self.passed[0] else fields

    def all_versions(self) -> Iterator[Version]:
        """Yield the versions that were current at the horizon by key, and then the later ones in order."""
        for key in sorted(self._by_key):
            if (first := self._by_key[key][0]).index <= self.oldest_index:
                yield first
        yield from self._log

    def load(self, version: Version) -> None:
        """Add the next of :meth:`all_versions`. Raise ValueError if it cannot be that."""
        if version.index <= self.oldest_index:
            fits = not (self._log or version.is_deleted or version.key in self._by_key)
        else:
            earlier = self.versions_of(version.key)
            fits = not (self._log and self._log[-1].index > version.index) and not (
                earlier and earlier[-1].index == version.index
            )
            self._log.append(version)
        if not (fits and version.key.startswith(self.prefix) and version.type_number in BY_NUMBER):
            raise ValueError("a version does not fit the history of its key")
        self._hold(version)


def _last_until(versions: Sequence[Version], point: Point) -> Version | None:
    count = bisect_right(versions, point.at, key=_TIME if point.by_time else _INDEX)
    return versions[count - 1] if count else None


def _too_old(reason: str) -> CommandError:
    return CommandError(reason, code="TOOOLD")
