"""Keeps the copies that branches make on write within the RAM.

The first write to a shared table or value copies it whole, so a few short commands can copy all the data once per branch.
Replicas differ in what they really share. What a write may copy therefore follows from replicated state:

* **A parent** copies each value at most once after a branch is made. The leader reserves RAM for that and says so in the
  log (:attr:`JobLimits.branch_index`). From then on, its writes are not charged, and keep the fast path.
* **A branch** is charged for each key and slot that has no row in its base, before the command runs. So is a parent
  without a reservation, once per log entry.
* **With tiering**, the copy of a large collection shares its pages, and the tier takes the rest afterwards. Until then
  that rest, at most half of ``maxmemory``, fits into the parents' reserve. So a request pays little for such collections,
  in one database, unless some member does not tier and therefore copies them whole.

Charges count toward the ceiling of :mod:`raftkv.machine.growth`, which covers the entries in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from raftkv.branches.base import ROW_BYTES, Base
from raftkv.commands.held_values import may_be_paged
from raftkv.commands.key_specs import key_flags_for_call
from raftkv.commands.registry import Argv, Command, Context, GrowthMeter, lookup
from raftkv.commands.request_memory import beside_copies, new_budget
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import Reply
from raftkv.store.cold import is_cold, paged_bytes
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.sizes import direct_bytes, element_bytes, is_container
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import value_type_of

_TABLE_BYTES: Final = 48
"""A key in the copy of a slot's table, which shares the names and values."""
_FIELD_BYTES_MAX: Final = 768
"""A field with a deadline in the copy of a hash, which shares the strings of 255 bytes or more."""
_LARGE_BYTES: Final = 64 * 1024
"""A copy of this size gets a row even if the command changes nothing, so that it is not measured again."""
_PAGEABLE_BYTES: Final = 1024 * 1024
"""The most that the elements of a collection count if the tier can take them."""
_NOBODY: Final = -1
_SAMPLES: Final = 8
_NESTING_GROUPS: Final = frozenset({"scripting", "raft"})
"""Their inner commands are charged one by one."""


class CopyMeter:
    """Charges writes and expiry for what they may copy. It is :attr:`Keyspace.copy_meter` while any database is charged."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._charged: Mapping[int, Base | None] = {}
        self._paid: set[tuple[int, bytes | int]] = set()
        """The keys and slots that the current entry has been charged for, each after its database number."""
        self._merged: set[int] = set()
        self._expiry_bytes = self._table_bytes = 0
        """The room that expiry and writes have taken for tables in this entry. A rollback leaves those copies in place."""
        self._growth: GrowthMeter | None = None
        self._reserve_user: int | None = None
        """The only database in which the current request may still copy into the parents' reserve, or None for any."""

    def watch(self, charged: Mapping[int, Base | None]) -> None:
        """Charge these databases. Each has its base, or None if it may also share the keys that have rows."""
        self._charged = charged
        self._share_again()
        self._keyspace.copy_meter = self if charged else None
        self._keyspace.filter_keys(CopyMeter, dict.fromkeys(charged, (b"",)))  # the fast path charges nothing

    def merged(self, number: int) -> None:
        """Record that a branch shares all its values again. A savepoint may keep the old ones until the entry ends."""
        self._merged.add(number)
        self._share_again()

    def _share_again(self) -> None:
        self._paid.clear()
        self._reserve_user = None if self._reserve_user is None else _NOBODY

    def end_entry(self) -> None:
        """Settle the state that snapshots do not have."""
        if self._growth is not None and self._growth.ceiling is not None:
            self._growth.grown += self._table_bytes
        self._paid.clear()
        self._merged.clear()
        self._expiry_bytes = self._table_bytes = 0
        self._reserve_user = None

    # ------------------------------------------------------------ commands
    def run(self, ctx: Context, argv: Argv, run: Callable[[Context, Argv], Reply]) -> Reply:
        """Charge for a command, and call ``run`` with it. Raises CommandError."""
        command, large = lookup(argv), None
        if command.write and command.group not in _NESTING_GROUPS and _may_change(ctx, command, argv):
            for number in sorted(self._charged.keys() - {ctx.db_index}) if command.cross_database(argv) else ():
                self.before_writes(ctx, number, command.keys_of(argv))
            if ctx.db_index in self._charged:
                keys = command.keys_of(argv)
                if keys and "denyoom" in command.flags:
                    self._check_growth(ctx, ctx.db)
                size = self.before_writes(ctx, ctx.db_index, keys, _kept_keys(ctx.db, command, argv, keys))
                large = keys[0] if size >= _LARGE_BYTES and len(keys) == 1 else None
        reply = run(ctx, argv)
        if large is not None and not isinstance(reply, CommandError) and (base := self._charged.get(ctx.db_index)):
            base.key_changed(large)
        return reply

    def before_writes(self, ctx: Context, number: int, keys: Iterable[bytes], kept: Collection[bytes] = ()) -> int:
        """Charge for writing ``keys``, of which some have ``kept`` their value. Return the size, or raise LimitError."""
        growth = ctx.growth
        if number not in self._charged or ctx.is_undo or growth is None or growth.ceiling is None:
            return 0
        database = self._keyspace.databases[number]
        shared, slots = self._shared(number, [*keys, *kept])
        if not (shared or slots) or (memory := ctx.memory or new_budget(ctx)) is None:
            return 0
        self._check_growth(ctx, database)
        copied = [key for key in shared if key in kept]
        tables = _table_bytes(database, slots)
        size = tables + sum([ROW_BYTES + len(key) for key in shared])
        may_page = _all_members_page(ctx) and self._reserve_user in {None, number}
        pageable = [key for key in copied if _is_large_and_pageable(database, key)] if may_page else []
        size += sum([_value_bytes(database, key, is_pageable=key in pageable) for key in copied])
        if size > self._room(growth):
            raise LimitError(
                "this write must first copy data that a branch shares, and the node's RAM can hold no more, so nothing was "
                "changed. Drop a branch, or raise maxmemory and the RAM",
                code="OOM",
            )
        memory.hold(size)
        growth.grown += size - tables
        self._growth, self._table_bytes = growth, self._table_bytes + tables
        self._paid.update([(number, key) for key in copied], [(number, slot) for slot in slots])
        self._keyspace.on_rollback(self._paid.difference_update, [(number, key) for key in copied])
        for key in copied:  # even for EXPIRE, because the key gets a row, and is then never charged again
            database.unshare(key)
        if pageable:
            self._use_reserve(number, pageable)
        return size

    def _check_growth(self, ctx: Context, database: Database) -> None:
        limits = self._keyspace.job_limits
        if limits is not None and limits.are_branches_full and not (database.evictable or ctx.is_undo):
            raise LimitError(
                "a branch's keys cannot be evicted, and the rest of maxmemory is reserved for the cache, so nothing was "
                "changed. Drop a branch or raise maxmemory",
                code="OOM",
            )

    def _use_reserve(self, number: int, keys: list[bytes]) -> None:
        keyspace, database = self._keyspace, self._keyspace.databases[number]
        if self._reserve_user is None:
            self._reserve_user = number
            keyspace.on_rollback(setattr, self, "_reserve_user", None)
            keyspace.after_commit(setattr, self, "_reserve_user", None)
        for key in keys:  # so that the tier makes room before the next request
            if not is_cold(value := database.stored(key)):
                keyspace.loads.total_bytes += database.weigh(key, value, _SAMPLES) - paged_bytes(value)

    # ------------------------------------------------------------ expiry
    def expirable(self, growth: GrowthMeter, database: Database, keys: list[bytes], *, fields: bool) -> list[bytes]:
        """Return the ``keys`` for whose removal there is room, or for that of their expired ``fields``.

        Expiry makes no rows, so every entry would be charged for the same copies. It only needs room for them instead. While
        that matters, the leader has one entry in flight.
        """
        number = self._keyspace.databases.index(database)
        if number not in self._charged or growth.ceiling is None:
            return keys
        found = []
        for key in keys:
            shared, slots = self._shared(number, (key,))
            size = _table_bytes(database, slots) + (
                _FIELD_BYTES_MAX * len(database.stored(key)) if fields and shared else 0
            )
            if not size or size <= self._room(growth):
                found.append(key)
                self._expiry_bytes += size
                self._paid.update([(number, slot) for slot in slots])
                database.unshare_table(key)  # the fast path would not count that copy
        return found

    # ------------------------------------------------------------ sizes
    def _shared(self, number: int, keys: Iterable[bytes]) -> tuple[list[bytes], set[int]]:
        """Return those of some keys, and of their slots, that may still be shared."""
        base = None if number in self._merged else self._charged[number]
        shared, slots = [], set()
        for key in dict.fromkeys(keys):
            slot = key_slot(key)
            rows = () if base is None else base.rows_in(slot)
            if not rows and (number, slot) not in self._paid:
                slots.add(slot)
            if key not in rows and (number, key) not in self._paid:
                shared.append(key)
        return shared, slots

    def _room(self, growth: GrowthMeter) -> int:
        spare = 0 if (limits := self._keyspace.job_limits) is None else limits.request_bytes_max
        return (growth.ceiling or 0) - growth.grown - self._table_bytes - self._expiry_bytes + beside_copies(spare)


def _may_change(ctx: Context, command: Command, argv: Argv) -> bool:
    """Return False for a write that a full node refuses anyway, and for one that polls or deletes absent keys."""
    if "denyoom" in command.flags:
        return not ctx.out_of_memory
    return any(ctx.db.stored(key) is not None for key in command.keys_of(argv))


def _all_members_page(ctx: Context) -> bool:
    limits = ctx.keyspace.job_limits
    return limits is not None and may_be_paged(ctx) and not limits.has_untiered_member


def _table_bytes(database: Database, slots: Iterable[int]) -> int:
    return _TABLE_BYTES * sum([len(database.bucket(slot)) for slot in slots])


def _is_large_and_pageable(database: Database, key: bytes) -> bool:
    if not is_container(database.stored(key)):
        return False
    value_type = value_type_of(value := database.raw_before_write(key))
    is_large = len(value) > value_type.spill_length_max or element_bytes(value) > _PAGEABLE_BYTES
    return is_large and value_type.pageable(value) is not None


def _value_bytes(database: Database, key: bytes, *, is_pageable: bool) -> int:
    if not is_container(value := database.stored(key)):
        return direct_bytes(key, value)
    value = database.raw_before_write(key)
    return direct_bytes(key, value) + (_PAGEABLE_BYTES if is_pageable else element_bytes(value))


def _kept_keys(database: Database, command: Command, argv: Argv, keys: list[bytes]) -> dict[bytes, None]:
    """Return the keys whose values a command may copy, rather than replace, with those linked to them."""
    waiting = [
        key
        for key, flags in zip(keys, key_flags_for_call(command, argv, len(keys)), strict=True)
        if command.edits_containers and ("RW" in flags or ("RO" in flags and is_container(database.stored(key))))
    ]
    kept: dict[bytes, None] = {}
    while waiting:
        if (key := waiting.pop()) not in kept and (value := database.stored(key)) is not None:
            kept[key] = None
            if (value_type := value_type_of(value)).has_links:
                waiting += value_type.linked_keys(database.raw_before_write(key))
    return kept
