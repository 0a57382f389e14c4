"""The eventual databases of one node, changed by local commands and by operations from peers.

Delivery is idempotent: each stripe's version vector records which operations have been applied. Missing changes arrive
as operations or as full stripe states, and both lead to the same result.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, TypeAlias, cast

from xxhash import xxh3_64_intdigest

from raftkv.eventual import lifetimes
from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell
from raftkv.eventual.conflicts import Conflict, ConflictLog
from raftkv.eventual.contents import LIST, TEXT, CrdtList, DeadSum
from raftkv.eventual.creations import Created, capture_creation, created_by
from raftkv.eventual.digests import sample
from raftkv.eventual.entries import Entry, KeyMetadata
from raftkv.eventual.fast_writes import apply_fast, capture_fast
from raftkv.eventual.operations import (
    BIRTH,
    KEY_TTLS,
    LIFETIMES,
    EncodedOperation,
    KeyRow,
    Operation,
    Part,
    database_of,
    encode,
)
from raftkv.eventual.packing import is_packed, unpack_if_wiped, unpack_without_value
from raftkv.eventual.quarantine import Quarantined, Report, reraise
from raftkv.eventual.rows import merge_entry, row_of
from raftkv.eventual.stripes import STRIPE_BITS, STRIPES, stripe_of
from raftkv.eventual.timestamps import (
    COUNT_BITS,
    TIME_BYTES,
    HybridClock,
    Timestamp,
    VersionVector,
    advance_vector,
    covers,
    ms_of,
    replica_of,
)
from raftkv.eventual.view import EventualDatabase, OverdueKeys
from raftkv.fast import apply_strings, capture_strings
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot
from raftkv.util.undo import save_item

EXPIRY_TAKEOVER_MS: Final = 2000
"""How long a node waits for the replica that set a deadline to remove the expired key, before removing it itself."""
PACKED_PER_STEP: Final = 50

Tombstone: TypeAlias = tuple[int, bytes, int, DeadSum | None]
"""Metadata that awaits garbage collection, as (database, key, value type, cancelled increments).

If the last item is None, it stands for the creation timestamps and deadlines that remain of a key with no value.
"""


class Store:
    """Holds the CRDT state of all eventual databases on a node. ``seen`` has each stripe's version vector.

    An unexpected exception while a key is changed or read is passed to ``report``, and the key is quarantined.
    """

    def __init__(self, replica: bytes, wall_ms: Callable[[], int], report: Report = reraise) -> None:
        self.report = report
        self.format = 1
        """The format version of the operations and files that this node writes.

        It rises with the cluster version, or when data in a newer format shows that another node has already switched.
        """
        self.withheld: Counter[int] = Counter()
        """The number of quarantined keys in each stripe that has any."""
        self.failed_captures = 0
        """How often the change that a command made to a key could not be logged, and was discarded."""
        self.clock = HybridClock(replica, wall_ms)
        self.keyspace = Keyspace()
        self.keyspace.local = True
        self.views: dict[int, EventualDatabase] = {}
        self.seen: list[VersionVector] = [{} for _ in range(STRIPES)]
        self.conflicts = ConflictLog()
        self.tombstones: deque[tuple[int, Tombstone]] = deque()
        """Tombstones that await garbage collection, oldest first, each with the number of the batch in which it was
        queued.
        """
        self.pinned: OrderedDict[Tombstone, None] = OrderedDict()
        """Tombstones that :meth:`collect` kept for an absent member."""
        self.unresolved: OrderedDict[tuple[int, bytes], bool] = OrderedDict()
        """The keys that await :meth:`resolve_lifetimes`, each with whether its values met in an earlier format. Such
        values have been one value since, so no part of them expires separately.
        """
        self.staged: dict[bytes, deque[Any]] = {}
        """The chunks received so far of each unfinished full sync, by the sender's replica ID."""
        self.observed: Callable[[int, bytes], VersionVector] | None = None
        """Set while a full sync is being merged. Given a database and key, returns the version vector that the key
        reflects so far.
        """
        self._generation = 1

    def open(self, number: int) -> EventualDatabase:
        """Return the eventual database ``number``, creating it if necessary."""
        view = self.views.get(number)
        if view is None:
            self.keyspace.grow(number + 1)
            view = self.views[number] = self.keyspace.databases[number] = EventualDatabase(self.keyspace, self.clock)
        return view

    # ------------------------------------------------------------ commands
    def capture_changes(self, number: int) -> list[EncodedOperation]:
        """Return, as operations, the changes that commands have made to a database since the last call.

        If an open savepoint is rolled back, the changes are uncaptured again, and the caller must drop the operations.
        Their timestamps stay unused. No peer can tell, because the timestamps of a stripe are never consecutive.
        """
        view = self.views[number]
        touched = view.home.touched
        if not (view.changed_keys or touched or view.flushed):
            return []
        if (savepoint := self.keyspace.savepoint) is not None:
            view.save_changes(savepoint)
        for content in touched:
            view.changed_keys.setdefault(content.key, False)
        found = self._capture_flush(number, view) if view.flushed else []
        changed_keys, view.changed_keys = view.changed_keys, {}
        if (savepoint := self.keyspace.savepoint) is not None:  # a quarantine in the flush ends it
            for key in changed_keys:
                self._save_key(savepoint, view, key)
        if changed_keys:
            strings, changed_keys, self.clock.time = capture_strings(
                changed_keys,
                number,
                self.clock.time,
                self.clock.replica,
                view.tables,
                view.entries,
                self.seen,
                view.digests,
                view.ledger,
            )
            found += strings
        for key, written in changed_keys.items():
            one = self._capture_or_quarantine(number, view, key, written=written, before=None)
            if one is not None:
                found.append(one)
        for content in touched:
            content.touched.clear()
        touched.clear()
        self._pack_excess(number, view)
        return found

    def capture_increment(self, number: int, key: bytes, old: bytes | None, others: int) -> list[EncodedOperation]:
        """Like :meth:`capture_changes`, for one key whose only change is an increment.

        ``old`` is its previous string value. The first ``others`` of the touched containers are those of other keys.
        """
        view = self.views[number]
        touched, written = view.home.touched, view.changed_keys.pop(key, None)
        if written is None and len(touched) == others:
            return []
        if (savepoint := self.keyspace.savepoint) is not None:
            self._save_key(savepoint, view, key)
        one = self._capture_or_quarantine(number, view, key, written=bool(written), before={key: old})
        while len(touched) > others:
            touched.pop().touched.clear()
        self._pack_excess(number, view)
        return [] if one is None else [one]

    def _save_key(self, savepoint: Savepoint, view: EventualDatabase, key: bytes) -> None:
        """Call this before this node makes an operation for ``key``."""
        view.save_metadata(savepoint, stripe := stripe_of(key), key)
        save_item(savepoint.log, self.seen[stripe], self.clock.replica)

    def _capture_or_quarantine(
        self,
        number: int,
        view: EventualDatabase,
        key: bytes,
        *,
        written: bool,
        before: dict[bytes, bytes | None] | None,
    ) -> EncodedOperation | None:
        try:
            return self._capture(number, view, key, written=written, before=before)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            self.failed_captures += 1
            self.quarantine(number, key, error)
            return None

    def _capture(
        self,
        number: int,
        view: EventualDatabase,
        key: bytes,
        *,
        written: bool,
        before: dict[bytes, bytes | None] | None,
    ) -> EncodedOperation | None:
        slot = key_slot(key)
        stripe = slot >> STRIPE_BITS
        bucket = view.bucket(slot)
        value, at_ms, mark = bucket.get(key), bucket.deadline(key) or 0, view.entries[stripe].get(key)
        part = created = None
        if mark is None:
            if before is None and self.format >= KEY_TTLS:
                created = capture_creation(self.clock, number, key, value, at_ms)
        elif type(mark) is not bytes and not at_ms:
            part = capture_fast(mark, value, before, self.clock.upcoming)
        operation: Operation | None
        if created is not None:
            operation, packed = created
            view.set_mark(stripe, key, packed)
            view.remeasure(key)
        elif part is None:
            operation = self._capture_general(number, view, key, mark, written=written, before=before)
        else:
            stamp = self.clock.next()
            view.set_mark(stripe, key, mark)
            operation = Operation(stamp, number, key, [part]) if part.changes else None
            if part.kind == LIST:
                self._remember_popped(part, cast("CrdtList", value), stamp)
        if operation is None:
            return None
        record = encode(operation)
        self.seen[stripe][self.clock.replica] = operation.stamp
        return stripe, operation.stamp, record

    def _capture_general(
        self,
        number: int,
        view: EventualDatabase,
        key: bytes,
        mark: KeyMetadata | None,
        *,
        written: bool,
        before: dict[bytes, bytes | None] | None,
    ) -> Operation | None:
        known = None if before is None else before.get(key)
        discarded = None
        if isinstance(mark, bytes) and is_packed(mark):
            if written or view.raw(key) is None:
                mark, discarded = unpack_without_value(mark, view.home, key)
            else:  # only the deadline has changed, or the key would have been unpacked
                mark = view.unpack(stripe_of(key), key)
        elif not isinstance(mark, Entry):
            # The previous deadline is known only if the command has not changed it.
            value, at_ms = view.raw(key), -1 if before is None else view.expiries.get(key, 0)
            old = known if known is not None else value if type(value) is bytes else b""
            mark = Entry() if mark is None else Entry.from_string(mark, old, at_ms)
        change = Capture(
            view, key, mark, self.format, written=written, sums=before is not None, before=known, discarded=discarded
        )
        stamp = self.clock.next()  # later than the positions of a list's new elements
        elements = mark.contents.get(LIST)
        operation = change.commit(
            number, stamp, self.observed(number, key) if self.observed else self.seen[stripe_of(key)]
        )
        if operation is None:
            return None
        for part in operation.parts:
            if part.kind == LIST and elements is not None:
                self._remember_popped(part, elements, stamp)
        self.store_entry(number, view, key, mark, local=True)
        return operation

    def _remember_popped(self, part: Part, content: CrdtList, stamp: Timestamp) -> None:
        for change in part.changes:
            if change.value is None and change.element in content.touched:
                value = content.touched[change.element]
                self.keyspace.after_commit(self.conflicts.record_local_pop, change.element, value, stamp)

    def _capture_flush(self, number: int, view: EventualDatabase) -> list[EncodedOperation]:
        """Return the CRDT operations that replicate a FLUSHDB. They remove only the writes that this node has observed,
        so concurrent writes on other nodes survive.
        """
        view.flushed = False
        found: list[EncodedOperation] = []
        for stripe, entries in enumerate(view.entries):
            counted = list(view.counted[stripe])
            others = len(entries) - len(counted)
            for key in counted:
                if (savepoint := self.keyspace.savepoint) is not None:  # a quarantine ends it
                    self._save_key(savepoint, view, key)
                one = self._capture_or_quarantine(number, view, key, written=False, before=None)
                if one is not None:
                    found.append(one)
            if others:
                seen = self.seen[stripe]
                if (savepoint := self.keyspace.savepoint) is not None:
                    save_item(savepoint.log, seen, self.clock.replica)
                operation = Operation(self.clock.next(), number, b"", [], context=list(seen.values()), stripe=stripe)
                view.drop_uncounted(stripe)
                self._flush_quarantined(view, operation)
                advance_vector(seen, operation.stamp)
                found.append((stripe, operation.stamp, encode(operation)))
        return found

    def _flush(self, view: EventualDatabase, operation: Operation) -> None:
        context = {replica_of(stamp): stamp for stamp in operation.context}
        entries = view.entries[operation.stripe]
        for key, mark in list(entries.items()):
            try:
                if type(mark) is not bytes or is_packed(mark):
                    entry = self.load_entry(view, key, operation.stripe)
                    entry.wipe(context)
                    self.store_entry(operation.database, view, key, entry)
                elif covers(context, mark):
                    view.set_mark(operation.stripe, key, None)
                    view.put(key, None, 0)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                self.quarantine(operation.database, key, error)
        self._flush_quarantined(view, operation)

    def _flush_quarantined(self, view: EventualDatabase, operation: Operation) -> None:
        for key, held in view.quarantined.items():
            if stripe_of(key) == operation.stripe:
                self.keyspace.on_rollback(setattr, held, "vector", dict(held.vector))
                held.track_operation(operation)

    # ------------------------------------------------------------ remote operations
    def receive(self, operation: Operation) -> bool:
        """Apply a remote operation. Return False if it has been applied before.

        The caller must have checked :meth:`~Operation.missing_dependency`.
        """
        view = self.open(operation.database)
        key, stamp = operation.key, operation.stamp
        stripe = operation.target_stripe
        seen = self.seen[stripe]
        if covers(seen, stamp):
            return False
        self.clock.observe(stamp)
        if operation.stripe >= 0:
            self._flush(view, operation)
        elif key in view.quarantined:
            self._defer(view.quarantined[key], operation)
        else:
            try:
                self._apply(view, stripe, operation)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                self._defer(self.quarantine(operation.database, key, error), operation)
        seen[replica_of(stamp)] = stamp
        return True

    def _apply(self, view: EventualDatabase, stripe: int, operation: Operation) -> None:
        key, entry = operation.key, None
        mark = view.entries[stripe].get(key)
        if mark is None and (created := created_by(operation)) is not None:
            self.store_created(view, stripe, key, created)
            return
        if operation.context and is_packed(mark):
            entry = unpack_if_wiped(mark, operation, view.home)
        entry = entry or self.load_entry(view, key, stripe)
        if not apply_fast(entry, operation):
            self._detect_double_pops(operation, entry)
            entry.apply(operation, view.home)
            self._detect_conflicts(operation, entry)
            self.store_entry(operation.database, view, key, entry)
            return
        view.set_mark(stripe, key, entry)
        view.remeasure(key)
        self._pack_excess(operation.database, view)

    def cost(self, operation: Operation) -> int:
        """Estimate how many keys or elements :meth:`receive` would touch, so that the caller can pace itself."""
        view = self.views.get(operation.database)
        if operation.stripe >= 0 and view is not None:
            return 1 + len(view.entries[operation.stripe])
        return 1 + sum([len(part.changes) for part in operation.parts])

    def receive_strings(
        self, records: list[bytes], at: int, known: list[VersionVector] | None, latest_ms: int
    ) -> tuple[int, list[EncodedOperation]]:
        """Apply a run of plain string writes received from a peer. This is a fast path.

        Start at ``records[at]`` and stop at the first record of any other kind. Return the index of the first
        unprocessed record, and the operations that were new to this node. The sender's version vectors in ``known`` are
        updated in place.
        """
        view = self.views.get(database_of(records[at]))
        if view is None or view.quarantined:
            return at, []
        at, found, grown, self.clock.time = apply_strings(
            records,
            at,
            known,
            (latest_ms + 1 << COUNT_BITS) - 1,
            database_of(records[at]),
            self.clock.time,
            view.tables,
            view.entries,
            self.seen,
            view.digests,
            view.ledger,
        )
        view.size += grown
        return at, found

    def load_entry(self, view: EventualDatabase, key: bytes, stripe: int) -> Entry:
        """Return the CRDT state of a key. A caller that changes this state must then pass it to :meth:`store_entry`."""
        mark = view.entries[stripe].get(key)
        if isinstance(mark, Entry):
            return mark
        return Entry() if mark is None else view.unpack(stripe, key) if is_packed(mark) else view.read_entry(key, mark)

    def store_entry(
        self, number: int, view: EventualDatabase, key: bytes, entry: Entry, *, local: bool = False
    ) -> None:
        """Store a key's changed CRDT state (``entry``) in its most compact form, and make the resulting value visible
        to commands.

        Any new tombstones are queued for garbage collection. ``local`` marks the change of a command, which cannot
        bring a second value to the key.
        """
        entry.prune()
        if self.format < LIFETIMES:
            self.format = max(self.format, entry.format)
        if (entry.deadlines and not local) or (number, key) in self.unresolved:
            if (savepoint := self.keyspace.savepoint) is not None:
                save_item(savepoint.log, self.unresolved, (number, key))
            joined = self.format < LIFETIMES or self.unresolved.get((number, key), False)
            if lifetimes.review(entry, 0 if joined else self.clock.peek_ms()):
                self.unresolved[number, key] = joined
            else:
                self.unresolved.pop((number, key), None)
        stripe, shown = stripe_of(key), entry.shown
        view.put(key, None if shown is None else shown.value if shown.kind == TEXT else shown, entry.at_ms)
        if not (entry.contents or entry.births or entry.deadlines):
            view.set_mark(stripe, key, None)
            return
        view.set_mark(stripe, key, entry.simple or entry)
        for kind, content in entry.contents.items():
            if content.dead is not None:
                self._queue_tombstones([(number, key, kind, item) for item in content.dead])
                content.dead = None
        if shown is None and entry.orphaned and entry.orphaned_in != self._generation:
            entry.orphaned_in = self._generation
            self._queue_tombstones([(number, key, BIRTH, None)])
        if not local:  # otherwise other keys may still await their capture
            self._pack_excess(number, view)

    def _queue_tombstones(self, found: list[Tombstone]) -> None:
        self.keyspace.after_commit(self.tombstones.extend, [(self._generation, item) for item in found])

    def store_created(self, view: EventualDatabase, stripe: int, key: bytes, created: Created) -> None:
        """Store a container that another replica has created at a missing key."""
        value, packed, at_ms = created
        self.format = max(self.format, KEY_TTLS)
        view.put(key, value, at_ms)
        view.set_mark(stripe, key, packed)

    # ------------------------------------------------------------ packing
    def pack_idle(self) -> bool:
        """Pack a bounded number of small containers that are no longer being written. Return whether more may be due."""
        now_ms = self.clock.peek_ms()
        left = PACKED_PER_STEP
        for number, view in self.views.items():
            while left and (key := view.take_due(now_ms)) is not None:
                self._pack(number, view, key)
                left -= 1
        return not left

    def _pack_excess(self, number: int, view: EventualDatabase) -> None:
        while len(view.recent) > view.recent.limit and (key := view.take_due(0)) is not None:
            self._pack(number, view, key)

    def _pack(self, number: int, view: EventualDatabase, key: bytes) -> None:
        try:
            view.pack(key)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            self.quarantine(number, key, error)

    # ------------------------------------------------------------ quarantine
    def quarantine(self, number: int, key: bytes, error: Exception) -> Quarantined:
        """Report ``error`` and take the key out of service."""
        self.report(error, number, key)
        self.keyspace.commit_savepoints()  # the interrupted change may have saved only a part of what it changed
        view = self.views[number]
        self.withheld[stripe_of(key)] += key not in view.quarantined
        held = view.quarantined[key] = Quarantined(number, key, self.seen[stripe_of(key)])
        mark = view.drop(key)
        self.unresolved.pop((number, key), None)
        with suppress(Exception):  # the metadata may be broken too; anti-entropy removes sums that a purge misses
            held.track_metadata(_without_value(view, key, mark))
        now = self.clock.now_ms << COUNT_BITS
        stamp = now.to_bytes(TIME_BYTES, "big") + self.clock.replica
        self.conflicts.record(Conflict(number, key, b"", "internal error", b"", stamp, stamp))
        return held

    def quarantined_keys(self, stripe: int | None = None) -> list[tuple[int, bytes]]:
        """Return the database and name of each quarantined key, or of those in one stripe."""
        found = ((number, key) for number, view in self.views.items() for key in view.quarantined)
        return [name for name in found if stripe in (None, stripe_of(name[1]))]

    def release(self, held: Quarantined) -> None:
        """End the quarantine of a key, because it has been restored from a peer or deleted."""
        del self.views[held.database].quarantined[held.key]
        self.withheld -= Counter([stripe_of(held.key)])

    def _defer(self, held: Quarantined, operation: Operation) -> None:
        """Handle a CRDT operation on a quarantined key, that is, a key taken out of service after an internal error.

        A delete that covers every known write to the key ends the quarantine. Any other operation is not applied, only
        noted in ``held``, the key's quarantine record.
        """
        if not held.is_purged_by(operation):
            held.track_operation(operation)
            return
        view = self.views[held.database]
        self.release(held)
        try:
            entry = Entry()
            merge_entry(entry, held.tombstones(), {}, {}, view.home)
            self.store_entry(held.database, view, held.key, entry)
        except Exception as error:  # noqa: BLE001 -- deleting must work whatever else is broken
            self.report(error, held.database, None)
            view.drop(held.key)

    def purge(self, number: int, key: bytes) -> EncodedOperation:
        """Delete a quarantined key on every node."""
        held, stripe = self.views[number].quarantined[key], stripe_of(key)
        if (savepoint := self.keyspace.savepoint) is not None:
            self._save_key(savepoint, self.views[number], key)
            save_item(savepoint.log, self.views[number].quarantined, key)
            savepoint.log.append((self.withheld.update, [stripe]))
        operation = held.purge(self.clock.next(), self.seen[stripe])
        record = encode(operation)
        self._defer(held, operation)
        advance_vector(self.seen[stripe], operation.stamp)
        return stripe, operation.stamp, record

    def rebuild(self, number: int, key: bytes) -> None:
        """Recreate a container, such as a hash, from the CRDT state of its elements. This is needed because an
        interrupted command may have left the container's internal indexes inconsistent.
        """
        view = self.views[number]
        mark = view.entries[stripe_of(key)].get(key)
        if isinstance(mark, Entry):
            try:
                fresh = Entry()
                merge_entry(fresh, row_of(number, view, key, mark), {}, {}, view.home)
                self.store_entry(number, view, key, fresh)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                self.quarantine(number, key, error)

    # ------------------------------------------------------------ conflicts
    def _detect_double_pops(self, operation: Operation, entry: Entry) -> None:
        for part in operation.parts:
            if part.kind == LIST:
                marks = entry.contents[LIST].marks if LIST in entry.contents else {}
                for change in part.changes:
                    if change.value is None and change.gone and change.element not in marks:
                        self.conflicts.record_remote_pop(
                            operation.database, operation.key, change.element, operation.stamp
                        )

    def _detect_conflicts(self, operation: Operation, entry: Entry) -> None:
        database, key = operation.database, operation.key
        for part in operation.parts:
            marks = {} if part.kind == BIRTH else entry.contents[part.kind].marks
            for change in part.changes:
                cell = marks.get(change.element)
                if isinstance(cell, Cell) and len(cell.writes) > 1:
                    won = max(cell.writes)
                    for stamp, value in cell.writes.items():
                        if value != cell.writes[won]:
                            found = Conflict(database, key, change.element, "older write", value, stamp, won, part.kind)
                            self.conflicts.record(found)
        if len(entry.contents) > 1:
            shown = entry.shown
            for content in entry.contents.values():
                if content is not shown and content.alive:
                    value = content.value if content.kind == TEXT else b""
                    self.conflicts.record(
                        Conflict(database, key, b"", "other type", value, content.newest, shown.newest, content.kind)
                    )

    # ------------------------------------------------------------ states
    def row(self, number: int, key: bytes) -> KeyRow | None:
        """Return the CRDT state of a key, or None if the key has no writes or increments.

        The timestamps that record when a container, such as a hash, was created at the key are left out.
        """
        view = self.views[number]
        mark = view.entries[stripe_of(key)].get(key)
        if mark is None:
            return None
        row = row_of(number, view, key, mark)
        row.parts = [part for part in row.parts if part[0] != BIRTH]
        return row if row.parts else None

    def digest(self, stripe: int, sample_round: int = 0) -> bytes | None:
        """Return a stripe's digest, or None if one of its keys is quarantined.

        Replicas that have applied the same operations have the same digest. ``sample_round`` selects the sample of
        values (:mod:`raftkv.eventual.digests`). The cost does not grow with the stripe.
        """
        if stripe in self.withheld:
            return None
        writes = values = 0
        for number, view in self.views.items():
            writes += view.digests[stripe] * (2 * number + 1)
            values ^= sample(number, view, stripe, sample_round)
        return (writes % (1 << 64) << 64 | values).to_bytes(16, "big")

    def full_digest(self, now_ms: int) -> int:
        """Return a digest of all stripes at a time, to which it sets the keyspace."""
        self.keyspace.now_ms = now_ms
        return xxh3_64_intdigest(b"".join(self.digest(stripe) or b"" for stripe in range(STRIPES)))

    # ------------------------------------------------------------ garbage collection
    def resolve_lifetimes(self, clocks: dict[bytes, int], slowest_ms: int, limit: int) -> list[EncodedOperation]:
        """Examine up to ``limit`` keys in :attr:`unresolved`, and return the operations that resolve them.

        :func:`lifetimes.can_resolve` describes the other arguments.
        """
        found: list[EncodedOperation] = []
        for number, key in list(islice(self.unresolved, limit if self.format >= LIFETIMES else 0)):
            self.unresolved.move_to_end((number, key))
            view, stripe = self.views[number], stripe_of(key)
            try:
                entry = self.load_entry(view, key, stripe)
                self.store_entry(number, view, key, entry)  # a deadline may have passed since the last review
                if (number, key) in self.unresolved and lifetimes.can_resolve(entry, clocks, slowest_ms):
                    operation = lifetimes.resolve(entry, self.clock.next(), number, key, self.seen[stripe])
                    found.append((stripe, operation.stamp, encode(operation)))
                    advance_vector(self.seen[stripe], operation.stamp)
                    entry.apply(operation, view.home)
                    self.store_entry(number, view, key, entry)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                self.quarantine(number, key, error)
        return found

    def remove_due(
        self, until_ms: int, limit: int, keep: Callable[[int, bytes], bool]
    ) -> tuple[list[EncodedOperation], bool]:
        """Remove up to ``limit`` keys that expired before ``until_ms``. Every member's clock must already have passed
        that time.

        Return the delete operations to replicate, and whether more expired keys may remain. The replica that set a
        key's TTL deletes the key for all members. If that replica stalls, any other node takes over.

        A key for which ``keep`` returns true is not removed. Such a key is examined again only after
        :meth:`EventualDatabase.requeue`.
        """
        found: list[EncodedOperation] = []
        left = limit
        for number, view in self.views.items():
            for at_ms, key in islice(view.due(until_ms), left):
                left -= 1
                if keep(number, key):
                    continue
                mark = _without_value(view, key, view.entries[stripe_of(key)].get(key))
                setter = max(mark.ttls, default=b"") if isinstance(mark, Entry) else mark
                replica = replica_of(setter) if type(setter) is bytes else b""
                if replica == self.clock.replica:
                    self._delete_expired(number, key)
                else:
                    if replica not in view.overdue:
                        view.overdue[replica] = OverdueKeys()
                    view.overdue[replica].keys.append((at_ms, key))
            for replica, overdue in list(view.overdue.items()):
                left = _remove_overdue(view, overdue, until_ms, left, partial(self._delete_expired, number))
                if not overdue.keys:
                    del view.overdue[replica]
            if view.changed_keys:
                found += self.capture_changes(number)
        return found, not left

    def _delete_expired(self, number: int, key: bytes) -> None:
        view = self.views[number]
        try:
            view.delete(key)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            view.changed_keys.pop(key, None)
            self.quarantine(number, key, error)

    def next_generation(self) -> int:
        """Close the current batch of :attr:`tombstones` and return the batch's number, or 0 if the batch is empty.

        The tombstones of one batch are garbage-collected together.
        """
        if not self.tombstones or self.tombstones[-1][0] < self._generation:
            return 0
        self._generation += 1
        return self._generation - 1

    def unpin(self, limit: int) -> None:
        """Move up to ``limit`` tombstones that were kept for an absent member back into the garbage collection queue,
        oldest first.
        """
        for _ in range(min(limit, len(self.pinned))):
            self.tombstones.append((self._generation, self.pinned.popitem(last=False)[0]))

    def collect(self, generation: int, budget: int, horizon_ms: int = 0) -> tuple[list[EncodedOperation], bool]:
        """Run one step of garbage collection: free deleted values and remove up to ``budget`` tombstones.

        Tombstones are queued in numbered batches. Only the batches up to number ``generation`` are collected. If a
        tombstone's data was created at or before ``horizon_ms``, an absent member may still have that data, so the
        tombstone is kept in :attr:`pinned`.

        Return operations to replicate, and whether more work remains. The operations remove the creation timestamps and
        TTLs of keys that no longer have a value. If each node dropped that metadata by itself, a later write could find
        the metadata on some nodes but not on others.
        """
        found: list[EncodedOperation] = []
        graves = self.tombstones
        for _ in range(budget):
            if not graves or graves[0][0] > generation:
                break
            queued_in, tombstone = graves.popleft()
            try:
                if record := self._collect(tombstone, queued_in, horizon_ms):
                    found.append(record)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                self.quarantine(tombstone[0], tombstone[1], error)
        garbage = [view.home.garbage for view in self.views.values() if view.home.garbage]
        if garbage:
            garbage[0].release(budget)
        return found, any(garbage) or (bool(graves) and graves[0][0] <= generation)

    def _collect(self, tombstone: Tombstone, queued_in: int, horizon_ms: int) -> EncodedOperation | None:
        number, key, kind, dead = tombstone
        view, stripe = self.views[number], stripe_of(key)
        if isinstance(view.entries[stripe].get(key), bytes | None):
            return None
        entry = self.load_entry(view, key, stripe)
        if dead is None and entry.orphaned and entry.orphaned_in <= queued_in:
            if all(ms_of(stamp) > horizon_ms for stamp in (*entry.births, *entry.deadlines)):
                return self._capture(number, view, key, written=False, before=None)
            self.pinned[tombstone] = None
        elif dead is not None and entry.has_dead_sum(kind, *dead):
            element, epoch, _ = dead
            if ms_of(epoch) > horizon_ms:
                entry.forget_sum(kind, element, epoch)
                self.store_entry(number, view, key, entry)
            else:
                self.pinned[tombstone] = None
        return None


def _without_value(view: EventualDatabase, key: bytes, mark: Any) -> KeyMetadata | None:
    """Return a key's metadata in a form that shows its deadlines and counters."""
    return unpack_without_value(mark, view.home, key)[0] if is_packed(mark) else cast("KeyMetadata | None", mark)


def _remove_overdue(
    view: EventualDatabase, overdue: OverdueKeys, until_ms: int, left: int, delete: Callable[[bytes], None]
) -> int:
    """Delete expired keys on behalf of a stalled replica.

    Normally the replica that set a key's TTL deletes the key. ``overdue`` holds the expired keys that one such replica
    has not deleted. Handle at most ``left`` keys, and return ``left`` minus the number handled.
    """
    keys = overdue.keys
    while left and keys:
        at_ms, key = keys[0]
        if view.expiries.get(key) != at_ms:
            overdue.progress_ms = until_ms
        elif max(at_ms, 0 if overdue.taken_over else overdue.progress_ms) <= until_ms - EXPIRY_TAKEOVER_MS:
            overdue.taken_over = True
            delete(key)
        else:
            break
        keys.popleft()
        left -= 1
    return left
