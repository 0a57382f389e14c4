"""Forwarding sessions: each batch of forwarded writes is applied at most once, and in order.

An *origin* is one incarnation of a node. It numbers the batches that it forwards, and resends them when the leader
changes (:mod:`raftkv.server.writes.forward_session`), so the log may hold several copies of a batch, or a batch without
its predecessor. The replicated state is the last sequence number applied for each origin. A batch is applied only if
its own number is higher and the batch that it names as ``previous`` has been applied. An origin that gives up on a
batch stops naming it. Once a later batch is applied, no late copy of the abandoned batch can be.

Unlike a client session (:mod:`raftkv.machine.sessions`), a forwarding session stores no replies. The origin is itself a
replica: if the leader's response has not arrived when it applies its own batch, it produces the replies locally.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, Protocol, TypeAlias, cast

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group, groups_in
from raftkv.machine.results import Requester
from raftkv.protocol.replies import Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace

ORIGINS: Final = b"origins"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
ORIGINS_MAX: Final = 256
"""The number of forwarding nodes whose sessions are kept, with LRU eviction.

A node resends a batch for only seconds, and starts a new session if its session was evicted.
"""

RunGroups: TypeAlias = Callable[[Context, list[Group], Sequence[Sequence[Requester]] | None, bool], list[object]]
"""Applies groups of commands and produces replies for the requests that await each.

The flag says whether results are needed even if there are no such requests.
"""


class Skipped(Enum):
    """The reason why a batch of forwarded writes was not applied."""

    DUPLICATE = auto()
    OUT_OF_ORDER = auto()


class Batch(Protocol):
    """A forwarded batch whose replies are awaited on this node."""

    @property
    def owners(self) -> Sequence[Sequence[Requester]]:
        """For each group of commands in the batch, the client requests that await its replies."""


class LocalOrigin(Protocol):
    """The interface through which the state machine passes results to this node's write forwarder.

    Its methods are called while a log entry is being applied, and must not change or read replicated state.
    """

    @property
    def origin(self) -> int: ...

    def unanswered(self, sequence: int) -> Batch | None:
        """Return the batch with this sequence number if it still needs replies, otherwise None."""
        ...

    def stand_ins(self, sequence: int) -> Sequence[Sequence[Requester]] | None:
        """Return copies of the requests of an answered batch if their authors matter (:mod:`raftkv.machine.authors`)."""
        ...

    def applied(self, sequence: int, results: list[object], *, awaits_leader: bool) -> None:
        """Receive the results of this node's forwarded batch ``sequence``, after the node has applied the batch from
        its own log.

        ``results`` has one item per group of commands. This is called only for a batch that :meth:`unanswered`
        returned. ``awaits_leader`` says that the leader's results come first: the running hash covers the entry, as it
        does Lua code, or the entry has published messages.
        """
        ...


class ForwardingSessions:
    """Deduplicates and orders the write batches that nodes forward to the leader, by each node's last applied sequence
    number.

    Implements :class:`raftkv.machine.components.Component`.
    """

    def __init__(self, run_groups: RunGroups) -> None:
        self._run_groups = run_groups
        self.last: dict[int, int] = {}
        """The last sequence number applied for each origin, least recently used first."""
        self.local: LocalOrigin | None = None
        self.local_results: list[tuple[int, list[object]]] = []
        """The results that :meth:`finish` has yet to deliver, by sequence number."""

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(self.packed()) if self.last else 0

    def run(self, context: Context, group: Group, requests: Sequence[Requester] | None, needs_replies: bool) -> object:
        """Apply a batch of writes that a node forwarded to the leader, unless the batch is a duplicate or out of order.

        On the leader that proposed the batch, ``requests`` holds a single :class:`Batch`, which receives the replies.
        If the origin has itself become that leader, it takes them directly, and the result is None.
        """
        origin, sequence, previous = group.numbers
        skipped = self.admit(origin, sequence, previous)
        if skipped is not None:
            return skipped
        found = groups_in(group)
        local = self.local if self.local is not None and self.local.origin == origin else None
        if local is not None and (batch := local.unanswered(sequence)) is not None:
            results = self._run_groups(context, found, batch.owners, True)
            self.local_results.append((sequence, results))
            return results if requests is None else None
        if requests is not None:
            return self._run_groups(context, found, cast("Batch", requests[0]).owners, True)
        owners = None if local is None or needs_replies else local.stand_ins(sequence)
        return self._run_groups(context, found, owners, needs_replies)

    def admit(self, origin: int, sequence: int, previous: int) -> Skipped | None:
        """Decide whether to apply batch number ``sequence`` of the writes forwarded by the node ``origin``.

        Return the reason to skip the batch if it is a duplicate, or if the preceding batch, ``previous``, has not been
        applied. Otherwise record the batch as applied and return None.
        """
        last = self.last.get(origin, 0)
        if sequence <= last:
            return Skipped.DUPLICATE
        if previous > last:
            return Skipped.OUT_OF_ORDER
        if last:
            del self.last[origin]
        elif len(self.last) >= ORIGINS_MAX:
            del self.last[next(iter(self.last))]
        self.last[origin] = sequence
        return None

    def finish(self, *, awaits_leader: bool) -> None:
        """Deliver the results of the batches that this node forwarded.

        Call this only after the whole log entry is applied, because a failed entry is rolled back.
        """
        if self.local_results and self.local is not None:
            done, self.local_results = self.local_results, []
            for sequence, results in done:
                self.local.applied(sequence, results, awaits_leader=awaits_leader)

    def apply(self, _context: Context, _args: Argv) -> Reply:
        raise CommandError("forwarding sessions are changed by forwarded writes only")

    def packed(self) -> bytes:
        return encode_msgpack(self.last) if self.last else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            self.last = msgspec.msgpack.decode(packed, type=dict[int, int]) if packed else {}
        except msgspec.DecodeError as error:
            raise InvariantError(f"the forwarding sessions of a snapshot are damaged: {error}") from error
        self.local_results.clear()
