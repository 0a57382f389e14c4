"""Batches the writes of all senders into log entries, on the leader.

The requests that have arrived since the last entry form the next: one log record, one fsync, one message to each
follower, one apply. This group commit is the source of the write throughput. On a fast network, the next entry waits
until the last is applied. On a slower one, entries are pipelined (:mod:`raftkv.consensus.pacing`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

from raftkv.consensus.pacing import pause_s
from raftkv.consensus.replication import TIMER_SLACK_S
from raftkv.consensus.transport.messages import ENTRY_BYTES_MAX
from raftkv.errors import BEHIND_REFUSAL, BusyError, RaftKVError
from raftkv.machine.batch import ALARM, DIGEST, Group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.replicator import Replicator
from raftkv.server.client_state import Accounting, PendingGroup, PendingRequest, by_group, complete_entry, encode_groups
from raftkv.server.telemetry import Metrics
from raftkv.server.writes.cluster_version import ClusterVersion
from raftkv.server.writes.screening import unscreened
from raftkv.util.clock import Clock
from raftkv.versions import LATEST, V1

FULL_ENTRIES_IN_FLIGHT: Final = 16
"""Full entries gain nothing by waiting, so this many may be in flight on any network."""
ENTRY_COMMANDS_MAX: Final = 1024
"""The approximate maximum of commands per entry. A follower acknowledges nothing while it applies one (1 to 2 ms)."""


Preface: TypeAlias = tuple[list[Group], Callable[[], None]]
"""Control commands, such as evictions, to put first in a log entry, and a callback for when the entry's outcome is
known. The commands are never forwarded to another leader.
"""


class Governor(Protocol):
    """A hook that can put control commands, such as evictions, at the start of each log entry, and limit how many
    entries are in flight.
    """

    def preface(self, entry_bytes: int) -> Preface | None:
        """Return the control commands, if any, to put before ``entry_bytes`` bytes of client commands in the next log
        entry.
        """
        ...

    def allows(self, in_flight_bytes: int) -> bool:
        """Return whether the leader may propose another log entry while ``in_flight_bytes`` of earlier entries are not
        yet applied.
        """
        ...


class SentMessages(Protocol):
    """The pub/sub messages that entries have published, as far as their replies must wait for them."""

    is_due: bool

    def when_received(self, done: Callable[[], None]) -> None: ...


class Proposer:
    """Queues write requests and proposes them in batches.

    ``call_soon`` runs a function after all input of this event loop iteration has been read.
    """

    def __init__(
        self,
        replicator: Replicator,
        machine: StateMachine,
        clock: Clock,
        metrics: Metrics,
        call_soon: Callable[[Callable[[], None]], object],
        *,
        call_later: Callable[[float, Callable[[], None]], object],
        round_trip_s: Callable[[], float],
        entry_bytes_max: int,
        pending_bytes_max: int,
        refused: Callable[[list[PendingRequest]], None],
        account: Accounting,
        versions: ClusterVersion | None = None,
        window_bytes: float = math.inf,
    ) -> None:
        """``refused`` receives the requests that were definitely not proposed because this node is not the leader.
        ``round_trip_s`` returns the network's round-trip time to a majority. ``pending_bytes_max`` limits the bytes that
        wait, and also those in flight, as does ``window_bytes``.
        """
        self._replicator = replicator
        self._machine = machine
        self._clock = clock
        self._metrics = metrics
        self._call_soon = call_soon
        self._call_later = call_later
        self._round_trip_s = round_trip_s
        self._entry_bytes_max = entry_bytes_max
        self._pending_bytes_max = pending_bytes_max
        self._in_flight_bytes_max = min(pending_bytes_max, window_bytes)
        self._refused = refused
        self._account = account
        self._waiting: deque[PendingRequest] = deque()
        self._waiting_bytes = self._waiting_commands = 0
        self.own_waiting_bytes = 0
        """The waiting bytes that no other node has forwarded."""
        self._in_flight = self._in_flight_bytes = 0
        self._proposed_at = 0.0
        self._scheduled = self._has_timer = False
        self._gathering: list[Callable[[], None]] = []
        """The callbacks of :meth:`before_entry`."""
        self.governor: Governor | None = None
        self.messages: SentMessages | None = None
        self.fence: Callable[[list[PendingRequest]], list[PendingRequest]] = lambda requests: requests
        """Returns what to log for the requests of an entry or a forwarded batch (:mod:`raftkv.server.branch_clients`)."""
        self.versions = versions
        """Decides the cluster version of new entries. If None, entries carry the latest version and no request is
        refused as too new.
        """

    def add(self, request: PendingRequest) -> None:
        """Queue a request. It fails with a definite error if it is too large or the queue is full."""
        if request.raw is None:
            request.raw = encode_commands(request.commands)
        size = len(request.raw)
        if size > ENTRY_BYTES_MAX or request.is_behind_refusal:
            request.fail(too_large(size) if size > ENTRY_BYTES_MAX else BusyError(BEHIND_REFUSAL))
            return
        if self._waiting_bytes + size > self._pending_bytes_max:
            if request.is_shared:  # some of its clients may still fit
                for part in request.split():
                    self.add(part)
                return
            if self._waiting:
                request.fail(self._busy(size))
                return
        self._waiting.append(request)
        self._waiting_bytes += size
        if not request.is_remote:
            self.own_waiting_bytes += size
        self._waiting_commands += request.count
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._flush)

    def before_entry(self, submit: Callable[[], None]) -> None:
        """Call ``submit`` at the last moment at which its requests can join the next entry. The caller can gather
        clients into one request until then.
        """
        self._gathering.append(submit)
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._flush)

    def _end_gathering(self) -> None:
        gathering, self._gathering = self._gathering, []
        for submit in gathering:
            submit()

    def _busy(self, size: int) -> BusyError:
        return BusyError(
            f"{self._waiting_bytes} bytes of writes are waiting, and {size} more would be above max_pending_bytes "
            f"({self._pending_bytes_max}); nothing was done, try again"
        )

    def _flush(self) -> None:
        if self._gathering and (not self._in_flight or self._may_overlap()):
            self._end_gathering()
        if self.versions is not None and self._waiting and not self.versions.is_settled:
            self.versions.settle(self._settled)
            return
        self._scheduled = False
        while self._waiting and (not self._in_flight or self._may_overlap()):
            requests, commands, size = self._take()
            if self.versions is not None and (allowed := self.versions.allowed(requests)) is not requests:
                requests, commands = allowed, sum([request.count for request in allowed])
            if requests := self.fence(requests):
                self._propose(requests, commands, None if self.governor is None else self.governor.preface(size))

    def _may_overlap(self) -> bool:
        """Return whether the next entry may be proposed while others are in flight. If only time has to pass, start a
        timer. Otherwise the outcome of an entry leads to the next attempt.
        """
        is_full = self._waiting_commands >= ENTRY_COMMANDS_MAX or self._waiting_bytes >= self._entry_bytes_max
        if not (is_full and self._in_flight < FULL_ENTRIES_IN_FLIGHT):
            pause = pause_s(self._in_flight, self._round_trip_s(), self._account.monotonic() - self._proposed_at)
            if pause:
                if pause < math.inf and not self._has_timer:
                    self._has_timer = True
                    self._call_later(max(pause, TIMER_SLACK_S), self._on_timer)
                return False
        return (
            self._in_flight_bytes < self._in_flight_bytes_max
            and (self.governor is None or self.governor.allows(self._in_flight_bytes))
            and (self.versions is None or not self.versions.would_rise)
        )

    def _on_timer(self) -> None:
        self._has_timer = False
        self._schedule_rest()

    def _schedule_rest(self) -> None:
        if (self._waiting or self._gathering) and not self._scheduled:
            self._scheduled = True
            self._call_soon(self._flush)

    def _settled(self, error: RaftKVError | None) -> None:
        if error is not None and error.code == "CLUSTERDOWN":
            self._refused(self.take_back())
        elif error is not None:
            for request in self.take_back():
                request.fail(error)
        self._call_soon(self._flush)

    def _take(self) -> tuple[list[PendingRequest], int, int]:
        """Take as many requests as fit into one entry, and at least one. Return them with their commands and bytes."""
        waiting = self._waiting
        taken: list[PendingRequest] = []
        commands = size = 0
        while waiting:
            request = waiting[0]
            raw_size = len(request.raw or b"")
            is_full = size + raw_size > self._entry_bytes_max or commands >= ENTRY_COMMANDS_MAX
            if taken and is_full and not joins_previous(request, size + raw_size, self._machine):
                break
            taken.append(waiting.popleft())
            size += raw_size
            if not request.is_remote:
                self.own_waiting_bytes -= raw_size
            commands += request.count
            if request.group is not None and request.group.kind == ALARM:
                # End the entry here. Otherwise a later script in it would see the alarm only on nodes that have a
                # change observer, and the replicas would diverge.
                break
        self._waiting_bytes -= size
        self._waiting_commands -= commands
        return taken, commands, size

    @property
    def version(self) -> int:
        """The cluster version (feature level) with which the next log entry will be written.

        Commands that a :class:`Governor` adds to that entry must not need a higher version.
        """
        return LATEST if self.versions is None else self.versions.current

    def header(self, least: int = V1) -> bytes:
        """Return the header for a log entry that is proposed now. It holds the current time and the cluster version,
        raised to ``least`` if that is higher.
        """
        return header(self._clock.wall_ms(), LATEST if self.versions is None else self.versions.stamp(least))

    def _propose(self, requests: list[PendingRequest], commands: int, preface: Preface | None) -> None:
        own = 0
        if preface is not None:
            (first, *others), done = preface
            head = [PendingGroup(first, [], 2, lambda *_: done()), *(PendingGroup(group, [], 2) for group in others)]
            own, requests = len(head), [*head, *requests]
        owners = by_group(requests)
        entry = b"".join([self.header(), *encode_groups(owners)])
        self._machine.prepare(entry, owners)
        self._in_flight += 1
        self._in_flight_bytes += len(entry)
        self._proposed_at = now = self._account.monotonic()
        self._replicator.propose(entry, partial(self.applied, owners, own, entry, now))
        self._metrics.observe_batch(commands, len(entry))

    def applied(
        self,
        owners: list[list[PendingRequest]],
        own: int,
        entry: bytes,
        started: float,
        results: Any,
        error: RaftKVError | None,
    ) -> None:
        """Handle the outcome of a proposed log entry: complete or fail its requests in order, then schedule the next
        proposal if more requests are queued. The first ``own`` requests are the :data:`Preface`.
        """
        self._machine.forget(entry)
        self._in_flight -= 1
        self._in_flight_bytes -= len(entry)
        if error is None:
            if self.messages is not None and self.messages.is_due:
                self.messages.when_received(partial(self._complete, owners, results, started))
            else:
                self._complete(owners, results, started)
        else:
            requests = [request for group in owners for request in group]
            if error.definite and error.code == "CLUSTERDOWN":
                for request in requests[:own]:
                    request.fail(error)
                self._refused([unscreened(request) for request in requests[own:]])
            else:
                for request in requests:
                    request.fail(error)
        self._schedule_rest()

    def _complete(self, owners: list[list[PendingRequest]], results: Any, started: float) -> None:
        complete_entry(owners, results)
        for requests in owners:
            if requests and requests[0].group is None:
                self._account.record_requests(requests, started)

    def waiting(self) -> Iterable[PendingRequest]:
        return self._waiting

    def take_back(self) -> list[PendingRequest]:
        """Remove and return all requests not yet proposed, because this node is no longer the leader."""
        if self._gathering:  # the entries in flight may stay undecided for long
            self._call_soon(self._end_gathering)
        waiting = list(self._waiting)
        self._waiting.clear()
        self._waiting_bytes = self.own_waiting_bytes = self._waiting_commands = 0
        return waiting


def joins_previous(request: PendingRequest, size: int, machine: StateMachine) -> bool:
    """Return whether a request must share its entry, which would then have ``size`` bytes, with the previous one of its
    connection. Between two entries, the lock that has refused that one could be released, or an overload end.
    """
    is_ordered = request.client is not None and request.client.assumes_unsharded
    return (
        (is_ordered or machine.transactions.locks.are_in_use) and not request.is_first and size < ENTRY_BYTES_MAX // 2
    )


def too_large(size: int) -> RaftKVError:
    """Return the error for commands too large to replicate in one entry."""
    return RaftKVError(f"commands of {size} bytes exceed the log entry limit of {ENTRY_BYTES_MAX}; send less at once")


def digest_group(index: int, digest: int) -> Group:
    """Return the content of a log entry that lets followers verify their state. The entry carries the leader's digest
    of the state as of log index ``index``.
    """
    return Group(DIGEST, 0, 0, b"", numbers=(index, digest))
