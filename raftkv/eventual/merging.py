"""Merges a peer's copy of a stripe (a range of hash slots), received in chunks, into the local data. The merge runs in
short steps, and clients are served between the steps.

The log and the stripe's version vector treat the merge as one atomic event, which happens when the last chunk arrives.
In memory, keys switch to their merged value one at a time. Each switch is atomic, so a client never sees a half-merged
value: a large merged value is built separately while clients still use the old one.

If a client writes to a key that has not switched yet, the write counts as concurrent with the peer's data, and is
applied again to the merged value. The caller must delay operations from other members until the merge has finished.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from heapq import merge as merge_sorted
from itertools import chain, groupby, islice
from operator import attrgetter, itemgetter
from typing import Final, TypeAlias

import msgspec
import zstandard

from raftkv.eventual.cells import Cell
from raftkv.eventual.chunks import CHUNK_MARK, Chunk, cell_count, decode_chunk, read_rows, scan
from raftkv.eventual.contents import LARGE, LIST
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import BIRTH, EncodedOperation, KeyRow, Operation, decode_operation, decode_row, encode
from raftkv.eventual.quarantine import Quarantined
from raftkv.eventual.rows import merge_entry
from raftkv.eventual.states import STRIPE_MARK, StripeState, decode_state, fill, merge_row, merge_stripe_state
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import stripe_of
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers, dominates, join_vector, replica_of
from raftkv.fast import KeyTable

Work: TypeAlias = Iterator[int]
"""A resumable computation. Wherever it may pause, it yields the number of elements handled since the last yield."""
Record: TypeAlias = Operation | Chunk | StripeState
"""What a log entry consists of."""
_decode_rows: Final = msgspec.msgpack.Decoder(list[bytes]).decode


def _vector(stamps: Iterable[Timestamp]) -> VersionVector:
    return {replica_of(stamp): stamp for stamp in stamps}


def stage(store: Store, chunk: Chunk, max_cells: int) -> StripeMerge | None:
    """Buffer one chunk of an incoming full sync. On the last chunk, return the :class:`StripeMerge` for the caller to
    run.

    Raise ValueError if an earlier chunk is missing.
    """
    if not chunk.number:
        store.staged[chunk.sender] = deque()
    if len(store.staged.get(chunk.sender, ())) != chunk.number:
        raise ValueError(f"chunk {chunk.number} of stripe {chunk.stripe} is out of order")
    # The rows of packed keys are many times larger than the keys. Only the last row can be too large to copy.
    compressed = memoryview(zstandard.compress(encode(chunk.rows[:-1]), 1))
    rows = [bytes(compressed), *chunk.rows[-1:]]  # a copy, because zstandard keeps the unused part of its buffer
    store.staged[chunk.sender].append(msgspec.structs.replace(chunk, rows=rows))
    return None if chunk.vector is None else StripeMerge(store, store.staged.pop(chunk.sender), max_cells)


def _staged_rows(chunk: Chunk) -> list[bytes]:
    return _decode_rows(zstandard.decompress(chunk.rows[0])) + chunk.rows[1:]


def decode_record(raw: bytes) -> Record:
    if raw[:1] == STRIPE_MARK:
        return decode_state(raw[1:])
    return decode_chunk(raw[1:]) if raw[:1] == CHUNK_MARK else decode_operation(raw)


def replay_record(store: Store, record: Record, max_cells: int) -> None:
    """Apply a record at once. Raise ValueError if it is a chunk that is out of order."""
    if isinstance(record, Operation):
        store.receive(record)
    elif isinstance(record, StripeState):
        merge_stripe_state(store, record)
    elif (merge := stage(store, record, max_cells)) is not None:
        while merge.step():
            pass


class KeyReplay:
    """Replays the log records of one key (:mod:`raftkv.eventual.key_logs`) in a store of its own.

    In the node's store, the operations would count as duplicates, and the full syncs would delete the other keys.
    """

    def __init__(self, store: Store, number: int, key: bytes, max_cells: int) -> None:
        self._store, self._name, self._max_cells = store, (number, key), max_cells
        self._errors: deque[Exception] = deque(maxlen=1)
        keep = self._errors.append
        self._scratch = Store(store.clock.replica, store.clock.wall_ms, lambda error, _database, _key: keep(error))
        self._scratch.format = store.format
        self._view = self._scratch.open(number)

    def begin_with_own_copy(self, vector: VersionVector) -> Quarantined | None:
        """Begin with the node's copy of the key, which reflects ``vector``. Return its quarantine, if it is in one."""
        (number, key), scratch = self._name, self._scratch
        stripe = stripe_of(key)
        rows = [row for row, _ in read_rows(self._store, stripe, self._max_cells, self._name)]
        scratch.seen[stripe].update(vector)
        if (held := self._store.views[number].quarantined.get(key)) is None:
            fill(scratch, map(decode_row, rows))
        else:
            scratch.withheld[stripe] = 1
            self._view.quarantined[key] = Quarantined(number, key, {})
            self._view.quarantined[key].track_copy(held)
        return held

    def apply(self, raw: bytes) -> None:
        replay_record(self._scratch, decode_record(raw), self._max_cells)

    def finish(self) -> list[bytes] | None:
        """Return the rows of the key. If the replay has failed, quarantine the key on the node and return None."""
        number, key = self._name
        rows = [row for row, _ in read_rows(self._scratch, stripe_of(key), self._max_cells)]
        if (failed := self._view.quarantined.get(key)) is None:
            return rows
        held = self._store.open(number).quarantined.get(key) or self._store.quarantine(number, key, self._errors[-1])
        held.track_copy(failed)  # it knows the increments that a delete must cancel
        return None


class StripeMerge:
    """The incremental merge of one stripe.

    Call :meth:`step` until it returns False, and pass every local operation to :meth:`record_local` meanwhile.
    """

    def __init__(self, store: Store, chunks: deque[Chunk], max_cells: int) -> None:
        last = chunks[-1]
        self.stripe = last.stripe
        self._store, self._max_cells = store, max_cells
        self._local_vector, self._base, self._remote_vector = (
            dict(store.seen[self.stripe]),
            _vector(last.base),
            _vector(last.vector or ()),
        )
        self._sent: dict[tuple[int, bytes], list[Operation]] = {}
        self._local: dict[tuple[int, bytes], list[Operation]] = {}
        self._flushes: list[Operation] = []
        self._switched: defaultdict[int, KeyTable] = defaultdict(KeyTable)
        """The keys that have their merged value, by database. A set would take more memory than small keys do."""
        self._local_writes = 0
        """The number of local operations since the last step. Each enlarges the next step, so writes cannot outrun the
        merge.
        """
        self._work = self._run(chunks)
        join_vector(store.seen[self.stripe], self._remote_vector.values())
        for stamp in self._remote_vector.values():
            store.clock.observe(stamp)
        store.observed = self._observed

    def step(self) -> bool:
        """Do a bounded amount of work. Return True if more remains."""
        done, self._local_writes = -self._local_writes, 0
        try:
            while done < self._max_cells:
                done += next(self._work)
        except StopIteration:
            return False
        finally:
            if done < self._max_cells:
                self._store.observed = None
        return True

    def record_local(self, records: list[EncodedOperation]) -> None:
        """Remember the operations that this node's clients perform on the stripe while a full sync is being merged. When
        a key is merged later, these operations are applied again to its merged value.
        """
        for stripe, _, raw in records:
            if stripe == self.stripe:
                self._index_operation(decode_operation(raw), self._local)
                self._local_writes += 1

    def _index_operation(self, operation: Operation, by_key: dict[tuple[int, bytes], list[Operation]]) -> None:
        if operation.stripe >= 0:
            self._flushes.append(operation)
        elif operation.key not in self._switched[operation.database]:
            by_key.setdefault((operation.database, operation.key), []).append(operation)

    def _observed(self, number: int, key: bytes) -> VersionVector:
        """Return the version vector to use for a local delete of ``key`` while a full sync is being merged. The delete
        removes the writes that this vector covers.

        Until ``key`` itself has been merged, the vector excludes the writes that came with the full sync, because no
        client of this node has seen them.
        """
        seen, replica = self._store.seen[stripe_of(key)], self._store.clock.replica
        if stripe_of(key) != self.stripe or key in self._switched[number]:
            return seen
        return self._local_vector | ({replica: seen[replica]} if replica in seen else {})

    def _run(self, chunks: deque[Chunk]) -> Work:
        logs: defaultdict[tuple[int, bytes], list[bytes]] = defaultdict(list)
        for chunk in chunks:
            for log in chunk.logs:
                logs[log.database, log.key] += log.records
            for raw in chunk.operations:
                self._index_operation(decode_operation(raw), self._sent)
                yield 1
        for (number, key), records in logs.items():
            yield from self._merge_log(number, key, records)
        rows = (decode_row(raw) for _ in range(len(chunks)) for raw in _staged_rows(chunks.popleft()))
        for (number, key), pieces in groupby(rows, attrgetter("database", "key")):
            yield from self._merge_key(number, key, pieces)
        for number, key in chain(list(self._sent), self._local_keys()):
            if key not in self._switched[number]:
                yield from self._merge_key(number, key, iter([KeyRow(number, key, [])]))
            yield 1

    def _local_keys(self) -> Iterator[tuple[int, bytes]]:
        for number, view in list(self._store.views.items()):
            for key in [
                *view.entries[self.stripe],
                *(item for item in view.quarantined if stripe_of(item) == self.stripe),
            ]:
                yield number, key

    def _merge_log(self, number: int, key: bytes, records: list[bytes]) -> Work:
        """Merge a key that is quarantined on the sender, which has sent the log records that this node lacks."""
        view = self._store.open(number)
        while True:
            replay = KeyReplay(self._store, number, key, self._max_cells)
            held = replay.begin_with_own_copy(self._local_vector)
            for raw in records:
                replay.apply(raw)
                yield 1
            if held in (None, view.quarantined.get(key)):  # otherwise a client has deleted the key meanwhile
                break
        rows = replay.finish()
        pieces = map(decode_row, rows) if rows else iter([KeyRow(number, key, [])])
        yield from self._merge_key(number, key, pieces, is_known=rows is not None)

    def _merge_key(self, number: int, key: bytes, pieces: Iterator[KeyRow], *, is_known: bool = True) -> Work:
        store, name = self._store, (number, key)
        view = store.open(number)
        held, sent = view.quarantined.get(key), self._sent.pop(name, [])
        first = list(islice(pieces, 2))
        cost = sum(len(cells) for row in first for _, cells in row.parts) + cell_count(
            view.entries[self.stripe].get(key)
        )
        # The peer's state replaces a quarantined key only if the peer has every operation on that key.
        if held is None or (is_known and dominates(self._remote_vector, held.vector)):
            local_vector = self._local_vector if held is None else {}
            missing = [operation for operation in sent if not covers(local_vector, operation.stamp)]
            try:
                if len(first) > 1 or cost > self._max_cells or missing or name in self._local or self._flushes:
                    yield from self._rebuild(first[0], chain(first, pieces), local_vector, missing)
                else:
                    merge_row(store, view, first[0], local_vector, self._base)
                if held is not None and view.quarantined.get(key) is held:
                    store.release(held)
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                store.quarantine(number, key, error)
        if (held := view.quarantined.get(key)) is not None:
            for row in chain(first, pieces):
                held.track_row(row, self._remote_vector)
            for operation in sent:
                held.track_operation(operation)
        self._switched[number].put(key, b"")
        self._local.pop(name, None)
        yield min(cost, self._max_cells)

    def _rebuild(
        self, head: KeyRow, pieces: Iterator[KeyRow], local_vector: VersionVector, missing: list[Operation]
    ) -> Work:
        """Build a new value for a key by merging the state received in a full sync with the local state, then swap it
        in.

        Clients see the old value until the swap. ``pieces`` are the messages that hold the key's received state, and
        ``head`` is the first of them. ``missing`` lists operations that came with the full sync and that this node has
        not applied yet.
        """
        store, number, key = self._store, head.database, head.key
        view = store.views[number]
        held, live, built = view.quarantined.get(key), store.load_entry(view, key, self.stripe), Entry()
        built.births, built.deadlines = live.births, dict(live.deadlines)
        births = [part for part in head.parts if part[0] == BIRTH]
        merge_entry(built, KeyRow(number, key, births, head.deadlines), local_vector, self._base, view.home)
        parts = (part for row in pieces for part in row.parts if part[0] != BIRTH)
        received = (
            (kind, ((row.element, Cell.from_row(row)) for _, cells in same for row in cells))
            for kind, same in groupby(parts, itemgetter(0))
        )
        for kind, cells in chain(received, ((kind, iter(())) for kind in list(live.contents))):
            if kind in built.contents:
                continue
            content = built.content(kind, view.home, key)
            for pair in self._pairs(number, key, kind, cells, content.marks):
                if pair is not None:
                    element, ours, remote = pair
                    cell = ours.copy()
                    cell.merge(remote, local_vector, self._base)
                    content.put(element, cell)
                yield 1
        for operation in chain(missing, self._local.setdefault((number, key), [])):  # the latter may grow meanwhile
            built.apply(operation, view.home)
            yield 1
        for flush in self._flushes:
            if flush.database == number:
                built.wipe(_vector(flush.context))
        if view.quarantined.get(key) in (None, held):
            replaced = store.load_entry(view, key, self.stripe)
            store.store_entry(number, view, key, built)
            for content in replaced.contents.values():
                if len(content.marks) >= LARGE:
                    view.home.free(content.drained())

    def _pairs(
        self, number: int, key: bytes, kind: int, received: Iterator[tuple[bytes, Cell]], merged: dict[bytes, object]
    ) -> Iterator[tuple[bytes, Cell, Cell] | None]:
        """Pair up two copies of a key's value for merging: the local copy, and the copy received in a full sync.

        Yield (element, local CRDT state, received CRDT state) for each element that is in either copy. ``merged`` holds
        the elements that the caller has merged so far. When the scan of the local copy reaches such an element, yield
        None instead of a tuple.
        """
        view, empty = self._store.views[number], Cell({}, {})

        def current() -> Entry:
            return self._store.load_entry(view, key, self.stripe)

        if kind == LIST:  # in order, so that each element is appended
            ours = ((place, 0, cell) for place, cell in scan(current, kind))
            remote = ((place, 1, cell) for place, cell in received)
            for place, same in groupby(merge_sorted(ours, remote), itemgetter(0)):
                sides = {side: cell for _, side, cell in same}
                yield place, sides.get(0, empty), sides.get(1, empty)
            return
        for element, cell in received:
            content = current().contents.get(kind)
            yield element, empty if content is None else content.cell(element), cell
        for element, cell in scan(current, kind):
            yield None if element in merged else (element, cell, empty)
