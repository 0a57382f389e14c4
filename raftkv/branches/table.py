"""The replicated table of branches.

A branch is a numbered database that begins by sharing the data of its parent, so commands need no knowledge of
branches. The table ties the two database numbers together, and refuses whatever would break that tie.

In a snapshot, the first record lists the branches. Each further record holds some rows of one base. All are msgpack.

Every shard has the same table, with the keys and the rows of its own slots.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.branches.base import ROW_BYTES, Base, Row, row_bytes
from raftkv.branches.copies import CopyMeter
from raftkv.commands.args import printable_arg
from raftkv.errors import CommandError
from raftkv.serialization import encode_msgpack
from raftkv.store.deltas import share_again
from raftkv.store.dump import CHUNK_BYTES
from raftkv.store.extensions import Extension, extensions_of, register
from raftkv.store.keyspace import DATABASES_MAX, Database, Keyspace
from raftkv.store.placement import Placement
from raftkv.store.slots import SLOTS, key_slot


class BranchHeader(msgspec.Struct, array_like=True, frozen=True):
    """The facts about a branch that never change."""

    name: bytes
    database: int
    parent: int
    index: int
    """The log entry that created the branch, in this shard's log."""
    time_ms: int
    """It is the same on all shards, so it tells a branch from the earlier ones in its database."""

    def __str__(self) -> str:
        return f"branch '{printable_arg(self.name)}'"


class Branch(NamedTuple):
    """A row of the table."""

    header: BranchHeader
    base: Base


class MovedRows(msgspec.Struct, array_like=True):
    """A record of a slot move. The first lists the source's branches, and each further one has rows of one base."""

    first: int
    last: int
    headers: list[BranchHeader] = []
    database: int = 0
    rows: list[Row] = []
    others: list[bytes] | None = None


class _SavedRows(msgspec.Struct, array_like=True):
    name: bytes
    rows: list[Row]
    others: list[bytes] | None = None


decode_moved: Final = msgspec.msgpack.Decoder(MovedRows).decode
_decode_headers: Final = msgspec.msgpack.Decoder(list[BranchHeader]).decode
_decode_rows: Final = msgspec.msgpack.Decoder(_SavedRows).decode


@register
class Branches(Extension):
    """All branches of a keyspace."""

    name = b"branches"

    def __init__(self, keyspace: Keyspace) -> None:
        super().__init__(keyspace)
        self.by_name: dict[bytes, Branch] = {}
        """The branches in the order of their creation, so a branch comes after the one that it was made from."""
        self.meter = CopyMeter(keyspace)

    def add(self, header: BranchHeader) -> None:
        """Record a branch whose database already holds its keys."""
        database = self.keyspace.databases[header.database]
        self._save(database)
        base = Base(self.keyspace, database)
        database.on_change = base.key_changed
        database.evictable = False  # a merge would delete the evicted keys from the parent
        self.by_name[header.name] = Branch(header, base)
        self.limits_changed()

    def drop(self, header: BranchHeader) -> None:
        """Remove a branch with its keys, indexes and rules. Raises CommandError if it has branches of its own."""
        if (child := self._first_child(header.database)) is not None:
            raise CommandError(f"{header} is the parent of {child}; drop that first")
        database = self.keyspace.databases[header.database]
        self._save(database)
        self.keyspace.after_commit(self.by_name.pop(header.name).base.release)
        for extension in extensions_of(self.keyspace):
            extension.drop_database(header.database)
        self.keyspace.on_all_changed(header.database)
        database.save_indexes()
        database.on_change = database.collections = None
        database.evictable = True
        database.discard()
        if self._lacks_reservation(header):
            self.keyspace.databases[header.parent].forget_unshared()
        self.keyspace.track_use()
        self.limits_changed()
        if not self.by_name:
            self.detach()

    def _save(self, database: Database) -> None:
        self.keyspace.on_rollback(self._restore, {**self.by_name}, database, database.on_change, database.evictable)

    def _restore(
        self,
        by_name: dict[bytes, Branch],
        database: Database,
        on_change: Callable[[bytes], None] | None,
        evictable: bool,
    ) -> None:
        self.by_name, database.on_change, database.evictable = by_name, on_change, evictable
        self.keyspace.extensions[self.name] = self
        self.limits_changed()
        if not by_name:
            self.detach()

    def headers(self) -> list[BranchHeader]:
        """Return the headers of all branches, oldest first."""
        return [branch.header for branch in self.by_name.values()]

    def _branch_at(self, database: int) -> BranchHeader | None:
        return next((header for header in self.headers() if header.database == database), None)

    def _first_child(self, database: int) -> BranchHeader | None:
        return next((header for header in self.headers() if header.parent == database), None)

    # ------------------------------------------------------------ copies on write
    def _lacks_reservation(self, header: BranchHeader) -> bool:
        limits = self.keyspace.job_limits
        return limits is not None and limits.request_bytes_max > 0 and header.index > limits.branch_index

    def limits_changed(self) -> None:
        limits, charged = self.keyspace.job_limits, dict[int, Base | None]()
        if limits is not None and limits.request_bytes_max:
            charged |= {header.database: base for header, base in self.by_name.values()}
            charged |= {header.parent: None for header in self.headers() if self._lacks_reservation(header)}
        self.meter.watch(charged)

    def end_entry(self, _index: int, /) -> None:
        self.meter.end_entry()

    # ------------------------------------------------------------ snapshots and digests
    def copies(self) -> list[tuple[int, int]]:
        return [(header.database, header.parent) for header in self.headers()]

    def written_keys(self, database: int, /) -> Callable[[int], Collection[bytes]] | None:
        if self.keyspace.copy_meter is None:
            return None
        return next((base.rows_in for header, base in self.by_name.values() if header.database == database), None)

    def records(self) -> Iterator[bytes]:
        yield encode_msgpack(self.headers())
        for name, branch in self.by_name.items():
            for rows in _in_batches(row for _, own in branch.base.by_slot() for row in own):
                yield encode_msgpack((name, rows))
            if branch.base.others is not None:
                yield encode_msgpack(_SavedRows(name, [], branch.base.others))

    def load_record(self, record: bytes, /) -> None:
        if not self.by_name:
            self._load_headers(_decode_headers(record))
            return
        name, rows, others = msgspec.structs.astuple(_decode_rows(record))
        if name not in self.by_name:
            raise ValueError("a base belongs to no branch")
        self.by_name[name].base.others = others
        for key, base in rows:
            self.by_name[name].base.add(key, base)

    def _load_headers(self, headers: list[BranchHeader]) -> None:
        if not headers:
            raise ValueError("the table of branches is empty")
        for header in headers:
            self.check_databases(header.database, header.parent)
        check_headers(headers)
        for header in headers:
            self.add(header)

    def loaded(self) -> None:
        for number in {header.parent for header in self.headers()} - {header.database for header in self.headers()}:
            self.keyspace.databases[number].forget_unshared()

    def release(self) -> None:
        for header, base in self.by_name.values():
            self.keyspace.databases[header.database].on_change = None
            base.release()
        self.by_name = {}

    @property
    def checksum(self) -> int:
        checksums = [
            base.checksum if base.others is None else (base.checksum, base.others) for _, base in self.by_name.values()
        ]
        return xxh3_64_intdigest(encode_msgpack((self.headers(), checksums)))

    # ------------------------------------------------------------ slot moves
    def slot_bytes(self, slot: int, /) -> int:
        return ROW_BYTES * sum([len(branch.base.rows_in(slot)) for branch in self.by_name.values()])

    def pack_slots(self, slots: range, shift_ms: int, /) -> Iterator[bytes]:
        records = [MovedRows(slots[0], slots[-1], self.headers())]
        for header, base in self.by_name.values():
            batches = _in_batches([(key, kept and kept.shifted(shift_ms)) for key, kept in base.moving_with(slots)])
            records += [
                MovedRows(slots[0], slots[-1], [], header.database, rows, base.others) for rows in [*batches] or [[]]
            ]
        return map(encode_msgpack, records)

    @classmethod
    def check_slots(cls, record: bytes, slots: range, placement: Placement, /) -> None:
        moved = decode_moved(record)
        check_headers(moved.headers)
        is_stray = any(placement[moved.database](key) not in slots for key, _ in moved.rows)
        if is_stray or range(moved.first, moved.last + 1) != slots:
            raise ValueError("the base of a branch does not belong to its move")

    def install_slots(self, records: Sequence[bytes], /) -> None:
        bases, slots = {header.database: base for header, base in self.by_name.values()}, range(SLOTS)
        for moved in map(decode_moved, records):
            slots = range(moved.first, moved.last + 1)
            if (base := bases.get(moved.database)) is not None:  # a restore may take slots from an older backup
                if base.others is not None or moved.others is not None:
                    arrived = [key for key, _ in moved.rows[:1]] if moved.others is None else moved.others
                    base.others = base.written_by_others() or arrived
                for key, kept in moved.rows:
                    if key not in base.rows_in(key_slot(key)):
                        base.add(key, kept)
        self._share_again(slots)

    def drop_slots(self, slots: range, /) -> None:
        for _, base in self.by_name.values():
            for key, _kept in base.moving_with(slots):
                base.remove(key)
        self._share_again(slots)

    def _share_again(self, slots: range) -> None:
        """Keep one copy of the data that has arrived, and none of the data that has left."""
        databases, buckets = self.keyspace.databases, self.keyspace.placement.buckets(slots)
        for header, base in self.by_name.values():
            for bucket in buckets:
                share_again(databases[header.database], databases[header.parent], bucket, base.rows_in(bucket))
            databases[header.parent].rebase_slots(buckets)
            base.refreeze_buckets(buckets)

    # ------------------------------------------------------------ monitoring
    @property
    def memory_bytes(self) -> int:
        return sum(branch.base.memory_bytes for branch in self.by_name.values())

    def info(self) -> dict[str, int]:
        return {"count": len(self.by_name), "written_keys": sum(branch.base.count for branch in self.by_name.values())}

    # ------------------------------------------------------------ whole databases
    def _role(self, database: int) -> str | None:
        if (header := self._branch_at(database)) is not None:
            return f"it is {header}; remove that with BRANCH.DROP"
        if (header := self._first_child(database)) is not None:
            return f"it is the parent of {header}; remove that branch with BRANCH.DROP"
        return None

    def sharding_veto(self) -> str:
        return f"it has {self.headers()[0]}; remove all branches with BRANCH.DROP"

    def in_use_reason(self, database: int, /) -> str | None:
        return self._role(database)

    def swap_veto(self, database: int, /) -> str | None:
        return self._role(database)

    def flush_veto(self, database: int, /) -> str | None:
        if (header := self._branch_at(database)) is None:
            return None
        return f"it is {header}, and a merge would then empty its parent; discard it with BRANCH.DROP"

    def flush_all(self) -> None:
        for header in reversed(self.headers()):
            self.drop(header)


def headers_of(keyspace: Keyspace) -> list[BranchHeader]:
    """Return the headers of the branches of a keyspace, oldest first."""
    branches = Branches.find(keyspace)
    return [] if branches is None else branches.headers()


def find_branch(keyspace: Keyspace, database: int, index: int) -> BranchHeader | None:
    """Return the branch that the entry ``index`` created in ``database``, or None if it is gone."""
    return next((one for one in headers_of(keyspace) if (one.database, one.index) == (database, index)), None)


def branch_id(keyspace: Keyspace, database: int) -> int:
    """Return what identifies the branch in ``database`` on every shard, or 0 if there is none."""
    if not keyspace.sharing_databases:
        return 0
    return next((header.time_ms for header in headers_of(keyspace) if header.database == database), 0)


def check_headers(headers: Iterable[BranchHeader]) -> None:
    """Raise ValueError unless the branches could have been created in this order."""
    names, used = set[bytes](), set[int]()
    for header in headers:
        used.add(header.parent)
        is_in_range = 0 <= header.database < DATABASES_MAX and 0 <= header.parent < DATABASES_MAX
        if header.name in names or header.database in used or not is_in_range:
            raise ValueError(f"{header} does not fit the other branches")
        names.add(header.name)
        used.add(header.database)


def has_branch(keyspace: Keyspace, header: BranchHeader) -> bool:
    """Return whether a branch still exists, in constant time."""
    branches = Branches.find(keyspace)
    return branches is not None and header.name in branches.by_name and branches.by_name[header.name].header == header


def _in_batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += row_bytes(*row)
        if size >= CHUNK_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
