"""The replicated state of history: the rules of each database, and how log entries and snapshots reach them.

A rule belongs to a database number. To a rule, FLUSHDB and SWAPDB are changes of its keys like any other.
In a sharded cluster, the rules are part of the catalog, and each shard holds the versions of its own slots.

In a snapshot, the first record lists the rules. Each further record holds some versions of one rule. All are msgpack.
"""

from __future__ import annotations

import sys
from bisect import bisect_right, insort
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import printable_arg
from raftkv.errors import CommandError, LimitError
from raftkv.history.moves import MovedVersions, check_versions, decode_moved, limit_to_present, pack_versions
from raftkv.history.rule import Rule, RuleHeader
from raftkv.history.versions import (
    SHARD_INDEX_MIN,
    CommitTime,
    Natural,
    PartVersion,
    Recorder,
    in_batches,
    latest,
    shard_index,
    with_commit_times,
)
from raftkv.serialization import encode_msgpack
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.extensions import Extension, register
from raftkv.store.keyspace import Keyspace
from raftkv.store.placement import Placement
from raftkv.store.slots import FOREIGN, SLOTS

RULES_MAX: Final = 64
"""The most rules in all databases together. Every log entry visits each rule."""
PREFIX_BYTES_MAX: Final = 1024
AGE_MS_MAX: Final = 3650 * 24 * 3600 * 1000
BYTES_MIN: Final = 1024
BYTES_MAX: Final = 1024 * 1024 * 1024
"""A rule's versions are freed at once when it is dropped, which must not stall the node."""
RECORDING_WORK: Final = 1_000_000
"""The work that an entry may spend on packing the values that it changed (see :class:`Recorder`)."""
RECORDING_BYTES_MIN: Final = 16 * 1024 * 1024
"""Under ``maxmemory``, one entry records this much, or the free memory that the leader has logged if that is more."""
SCANNING_WORK: Final = 20_000
"""The work that an entry spends on baselines."""

_PREFIX: Final = attrgetter("prefix")
_decode_rules: Final = msgspec.msgpack.Decoder(list[tuple[int, RuleHeader]]).decode
_decode_definitions: Final = msgspec.msgpack.Decoder(list[tuple[int, bytes, Natural, Natural]]).decode
_decode_versions: Final = msgspec.msgpack.Decoder(tuple[Natural, bytes, list[PartVersion]]).decode


@register
class History(Extension):
    """The history rules of all databases."""

    name = b"history"

    def __init__(self, keyspace: Keyspace) -> None:
        super().__init__(keyspace)
        self._rules: dict[int, list[Rule]] = {}
        """The rules of each database that has any, by prefix. No prefix begins with another."""
        self._all: list[tuple[int, Rule]] = []
        """The same with their database numbers, in order."""
        self._causes: dict[bytes, bytes] = {}
        """The lower-case form of each cause, so that versions share one object."""
        self._entry_index = 0
        """The index that the versions of the ending entry get."""
        self.decided: CommitTime | None = None
        """While the part of a transaction commits, the commit time of its decision."""

    # ------------------------------------------------------------ rules
    def rules(self, database: int) -> list[Rule]:
        """Return the rules of a database, ordered by prefix."""
        return self._rules.get(database, [])

    def rule_for(self, database: int, key: bytes) -> Rule | None:
        """Return the rule that covers a key, or all keys under a prefix."""
        rules = self.rules(database)
        at = bisect_right(rules, key, key=_PREFIX)
        return rules[at - 1] if at and key.startswith(rules[at - 1].prefix) else None

    @classmethod
    def keep(cls, keyspace: Keyspace, database: int, prefix: bytes, age_ms: int, max_bytes: int) -> None:
        """Add a rule, or change the limits of the rule with this prefix. Raises CommandError."""
        keyspace[database].get_or_stub(b"")  # raises for an eventual database's placeholder
        if len(prefix) > PREFIX_BYTES_MAX:
            raise LimitError(f"a history prefix can have at most {PREFIX_BYTES_MAX} bytes")
        history = cls.attach(keyspace)
        rule = history.rule_for(database, prefix)
        if rule is not None and rule.prefix == prefix:
            keyspace.on_rollback(rule.restore_limits, *rule.saved_limits())
            rule.set_limits(age_ms, max_bytes)
        else:
            history._add(database, Rule(RuleHeader(prefix, age_ms, max_bytes)))
            keyspace.on_rollback(history.drop, database, prefix)

    def _add(self, database: int, rule: Rule) -> None:
        for other in self.rules(database):
            if other.prefix.startswith(rule.prefix) or rule.prefix.startswith(other.prefix):
                raise CommandError(
                    f"the prefix overlaps that of the rule for '{printable_arg(other.prefix)}'; "
                    "remove that rule with HISTORY.DROP first"
                )
        if len(self._all) >= RULES_MAX:
            raise LimitError(f"there can be at most {RULES_MAX} history rules; use shorter prefixes that cover more")
        insort(self._rules.setdefault(database, []), rule, key=_PREFIX)
        self._rules_changed()

    def drop(self, database: int, prefix: bytes) -> bool:
        """Remove the rule with exactly this prefix, and its versions. Return whether there was one."""
        rule = self.rule_for(database, prefix)
        if rule is None or rule.prefix != prefix:
            return False
        self._remove(database, rule)
        if not self._all:
            self.detach()
        return True

    def _remove(self, database: int, rule: Rule) -> None:
        self._rules[database].remove(rule)
        self._rules_changed()
        self.keyspace.on_rollback(self._put_back, database, rule)
        self.keyspace.after_commit(rule.release)

    def _put_back(self, database: int, rule: Rule) -> None:
        self.keyspace.extensions[self.name] = self
        self._add(database, rule)

    def drop_database(self, database: int, /) -> None:
        for rule in [*self.rules(database)]:
            self.drop(database, rule.prefix)

    def _rules_changed(self) -> None:
        self._all = [(number, rule) for number in sorted(self._rules) for rule in self._rules[number]]
        prefixes = {number: [rule.prefix for rule in rules] for number, rules in self._rules.items() if rules}
        self.keyspace.filter_keys(self.name, prefixes, self._key_changed)

    # ------------------------------------------------------------ log entries
    def _key_changed(self, database: int, key: bytes) -> None:
        if (rule := self.rule_for(database, key)) is not None:
            cause = b"hexpired" if self.keyspace.removes_fields else self.keyspace.cause.lower()
            before = rule.changed.get(key)
            if before is None:
                self.keyspace.on_rollback(rule.changed.pop, key)
            elif before != cause:
                self.keyspace.on_rollback(rule.changed.__setitem__, key, before)
            rule.changed[key] = self._causes.setdefault(cause, cause)
            if self.decided is not None or rule.decided.get(key):
                commit_times = rule.decided.get(key) or (() if before is None else (None,))
                if self.decided not in commit_times:
                    self.keyspace.on_rollback(rule.decided.__setitem__, key, rule.decided.get(key, ()))
                    rule.decided[key] = (*commit_times, self.decided)

    def end_entry(self, index: int, /) -> None:
        limits, now_ms = self.keyspace.job_limits, self.keyspace.now_ms
        self._entry_index = shard_index(now_ms, self.newest_index) if self.has_shard_indexes else index
        room = sys.maxsize if limits is None else max(limits.pending_bytes_max, RECORDING_BYTES_MIN)
        # A full node still accepts writes such as EXPIRE. They get gaps, and the scan records their keys later.
        recorder = Recorder(self._entry_index, now_ms, 0 if self._is_paused else RECORDING_WORK, room)
        for number, rule in self._all:
            if rule.changed or rule.decided:
                rule.record_changes(self.keyspace.databases[number], recorder)

    @property
    def _is_paused(self) -> bool:
        limits = self.keyspace.job_limits
        return limits is not None and limits.is_paused

    @property
    def _is_locked(self) -> bool:
        """Whether a revert across shards may be prepared, whose point must stay readable until it commits."""
        return len(self.keyspace.locked_slots) == SLOTS

    def housekeep(self, _index: int, /) -> None:
        if self._is_locked:
            return
        recorder = Recorder(self._entry_index, self.keyspace.now_ms, 0 if self._is_paused else SCANNING_WORK)
        for number, rule in self._all:
            if rule.is_scanning:
                rule.set_paused(paused=self._is_paused)
                rule.scan(self.keyspace.databases[number], recorder)
            rule.trim(recorder.index, recorder.time_ms)

    @property
    def next_due_ms(self) -> int | None:
        if self._is_locked:
            return None
        if not self._is_paused and any(rule.is_scanning for _, rule in self._all):
            return 0
        return min((due for _, rule in self._all if (due := rule.next_due_ms) is not None), default=None)

    # ------------------------------------------------------------ shards
    @property
    def newest_index(self) -> int:
        """The highest index that any rule holds. Later versions get higher ones."""
        return max([rule.newest_index for _, rule in self._all], default=0)

    @property
    def commit_time(self) -> CommitTime:
        """That of the running entry, on a shard."""
        return shard_index(self.keyspace.now_ms, self.newest_index), self.keyspace.now_ms

    @property
    def has_shard_indexes(self) -> bool:
        """Whether indexes come from :func:`shard_index`. They go on doing so in a cluster that is unsharded again, whose
        log has no entries for the versions of other shards.
        """
        return self.keyspace.slot_states is not None or self.newest_index >= SHARD_INDEX_MIN

    def enlist(self, shard: int, /) -> None:
        if shard:  # it has no keys, and gets the rules of shard 0
            self.set_definitions(None)
            return
        if self.newest_index >= SHARD_INDEX_MIN:
            return
        times = {index: time_ms for _, rule in self._all for index, time_ms in rule.times().items()}
        indexes, previous = {}, 0
        for index in sorted(times):
            indexes[index] = previous = shard_index(times[index], previous)
        for _, rule in self._all:
            rule.renumber(indexes)

    def definitions(self) -> bytes:
        return encode_msgpack([(number, rule.prefix, rule.age_ms, rule.max_bytes) for number, rule in self._all])

    def set_definitions(self, definitions: bytes | None, /) -> None:
        try:
            self._set_rules([] if definitions is None else _decode_definitions(definitions))
        finally:
            if not self._all:
                self.detach()

    def _set_rules(self, rows: list[tuple[int, bytes, int, int]]) -> None:
        wanted = {(number, prefix): (age_ms, max_bytes) for number, prefix, age_ms, max_bytes in sorted(rows)}
        self.check_databases(*(number for number, _ in wanted))
        if len(wanted) > RULES_MAX or any(a[0] == b[0] and b[1].startswith(a[1]) for a, b in pairwise(wanted)):
            raise ValueError("the history rules overlap, or are too many")
        for number, rule in [*self._all]:
            if (limits := wanted.pop((number, rule.prefix), None)) is None:
                self._remove(number, rule)
            elif limits != (rule.age_ms, rule.max_bytes):
                rule.set_limits(*limits)
        # A shard without slots misses nothing, so its horizon must not hide the versions that will arrive.
        is_vacant = (self.keyspace.slot_states or b"").count(FOREIGN) == SLOTS
        for (number, prefix), limits in wanted.items():
            header = (
                RuleHeader(prefix, *limits, "recording", slots_left=0) if is_vacant else RuleHeader(prefix, *limits)
            )
            self._add(number, Rule(header))

    def _placed_rules(self) -> list[tuple[int, Rule]]:
        for number, rule in self._all:
            rule.place(self.keyspace.placement[number])
        return self._all

    def slot_bytes(self, slot: int, /) -> int:
        return sum([rule.slot_bytes()[slot] for _, rule in self._placed_rules()])

    def pack_slots(self, slots: range, shift_ms: int, /) -> Iterator[bytes]:
        return pack_versions(self._placed_rules(), slots, shift_ms)

    @classmethod
    def check_slots(cls, record: bytes, slots: range, placement: Placement, /) -> None:
        check_versions(record, slots, placement)

    def install_slots(self, records: Sequence[bytes], /) -> None:
        by_rule: dict[tuple[int, bytes], list[MovedVersions]] = {}
        arrived = [*map(decode_moved, records)]
        if is_shifted := any(moved.shift_ms for moved in arrived):
            limit_to_present(arrived, self.keyspace.now_ms, self.newest_index)
        for moved in arrived:
            by_rule.setdefault((moved.database, moved.prefix), []).append(moved)
        for number, rule in self._all:
            if found := by_rule.get((number, rule.prefix)):
                database, versions = (
                    self.keyspace.databases[number],
                    [item for moved in found for item in moved.versions],
                )
                rule.passed = latest(rule.passed, found[0].passed)
                rule.adopt(database, found[0].oldest_index, found[0].oldest_ms, versions)
                for key in [version.key for version in versions] if is_shifted else ():
                    if key in database.expiries or type(database.stored(key)) is ExpiringHash:
                        rule.changed[key] = b"moved"  # its deadlines have changed
            elif rule.state != "overflow":
                rule.restart()

    def drop_slots(self, slots: range, /) -> None:
        for _, rule in self._placed_rules():
            rule.drop_slots(slots)

    # ------------------------------------------------------------ snapshots and digests
    def _rules_record(self) -> bytes:
        return encode_msgpack([(number, rule.header()) for number, rule in self._all])

    def records(self) -> Iterator[bytes]:
        yield self._rules_record()
        for number, rule in self._all:
            for batch in in_batches(rule.all_versions()):
                yield encode_msgpack((number, rule.prefix, batch))

    def load_record(self, record: bytes, /) -> None:
        if not self._all:
            for number, header in _decode_rules(record):
                self.check_databases(number)
                self._add(number, Rule(header))
            if not self._all:
                raise ValueError("history has no rules")
            return
        number, prefix, versions = _decode_versions(record)
        rule = self.rule_for(number, prefix)
        if rule is None:
            raise ValueError("versions belong to no history rule")
        for version in versions:
            rule.load(with_commit_times(version, version.commit_times))

    def release(self) -> None:
        for _, rule in self._all:
            rule.release()
        self._rules, self._all = {}, []

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(self._rules_record() + b"".join(rule.checksum.to_bytes(8) for _, rule in self._all))

    # ------------------------------------------------------------ monitoring and vetoes
    @property
    def memory_bytes(self) -> int:
        return sum(rule.bytes for _, rule in self._all)

    @property
    def reclaimable_bytes(self) -> int:
        return sum(rule.past_bytes for _, rule in self._all)

    def reclaim(self, wanted: int, /) -> None:
        for rule in sorted((rule for _, rule in self._all), key=attrgetter("past_bytes"), reverse=True):
            share = min(wanted, rule.past_bytes)
            rule.shrink(share)
            wanted -= share

    def info(self) -> dict[str, int]:
        return {
            "rules": len(self._all),
            "overflowed_rules": sum(rule.state == "overflow" for _, rule in self._all),
            "paused_rules": sum(rule.state == "paused" for _, rule in self._all),
            "versions": sum(rule.versions for _, rule in self._all),
        }

    def in_use_reason(self, database: int, /) -> str | None:
        return "it keeps history; remove its rules with HISTORY.DROP" if self.rules(database) else None
