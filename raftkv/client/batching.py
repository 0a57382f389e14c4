"""Combines the exchanges of concurrent callers into one, without I/O.

Each caller runs its own :meth:`raftkv.client.policy.Policy.run`, with its own route, sequence number, deadline and
retries. Only first attempts are combined, by concatenating their payloads. To each caller, a batch that fails is a lost
connection, so it retries alone. A batch never waits for an earlier one, and so adds no round trip.

A node answers in order, so a locked key or a huge reply delays the calls behind it. A late batch is therefore abandoned,
where that can help and the retries are harmless.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final, Protocol

from raftkv.client.command_table import DATA_READS, DATA_WRITES, FIRST_KEY_AT
from raftkv.client.effects import Exchange, Outcome
from raftkv.client.errors import ConnectionLostError, NoAnswerError
from raftkv.client.key_slots import SCRIPTS
from raftkv.client.kinds import ORDINARY
from raftkv.client.requests import Request

CALL_BYTES_MAX: Final = 16 * 1024
BATCH_BYTES_MAX: Final = 64 * 1024
"""A node reads this much at once, and starts it without parsing if it ends with a whole command."""
BATCH_CALLS_MAX: Final = 128
WAIT_SLACK_S: Final = 0.01
"""A batch has the deadline of its first call, so the others must have about as much time left."""
LATE_S: Final = 0.2
LATE_FACTOR: Final = 4
"""The callers of a batch stop waiting for each other, if they may, after that time and this multiple of a recent batch's.
Sending the calls of a node that is merely slow alone would multiply its work.
"""
PAUSE_S: Final = 2.0
"""For how long calls are sent alone after a batch has failed, so that few are sent twice to a slow node."""
_COMMANDS: Final = ((DATA_READS | DATA_WRITES) & ORDINARY.keys() & FIRST_KEY_AT.keys()) | SCRIPTS


def is_batchable(request: Request) -> bool:
    """Return whether a node would run ``request`` together with its neighbours, instead of making them wait."""
    if request.whole_keyspace or request.is_strict or request.spans_shards:
        return False
    if request.atomic:
        return request.session is not None and all(argv[0].upper() in _COMMANDS for argv in request.commands)
    return request.commands[0][0].upper() in _COMMANDS


class Caller(Protocol):
    """A task or thread that waits for its part of a batch. An asyncio future is one."""

    def cancelled(self) -> bool: ...
    def set_result(self, outcome: Outcome, /) -> None: ...


class Batch:
    """The calls that share one exchange. More can join until it has a connection."""

    def __init__(self, first: Exchange, batcher: Batcher) -> None:
        self.exchange = replace(first, on_connected=self._seal)
        self.calls: list[tuple[Exchange, Caller]] = []
        self.size = 0
        self.is_sealed, self._sealed_at = False, 0.0
        self._batcher = batcher

    def _seal(self) -> None:
        """Complete the exchange with the calls that have not been cancelled."""
        self._batcher.close(self)
        exchange, self.is_sealed, self._sealed_at = self.exchange, True, self._batcher.monotonic()
        self.calls = [call for call in self.calls if not call[1].cancelled()]
        exchange.payload = b"".join([own.payload for own, _ in self.calls])
        exchange.replies = sum([own.replies for own, _ in self.calls])
        if len(self.calls) > 1 and all(own.may_abandon for own, _ in self.calls):
            exchange.timeout_s = min(exchange.timeout_s, self._batcher.late_s(exchange))

    def finish(self, outcome: Outcome | None) -> Iterator[tuple[Caller, Outcome]]:
        """Yield each caller with its part of ``outcome``, which is None if the exchange was interrupted."""
        if outcome is None:
            outcome = Outcome((), ConnectionLostError("the batch was interrupted"), sent=self.is_sealed)
        self._batcher.close(self)
        self.exchange.on_connected = None  # a cycle would keep the payloads until the next collection
        replies, error, end = outcome.replies, outcome.error, 0
        if self.is_sealed and (error is None or isinstance(error, NoAnswerError)):
            self._batcher.note_duration(self.exchange, self._batcher.monotonic() - self._sealed_at)
        if error is not None and outcome.sent and len(self.calls) > 1:
            self._batcher.pause(self.exchange)
            if isinstance(error, NoAnswerError) and self.exchange.timeout_s < self.calls[0][0].timeout_s:
                error = ConnectionLostError(error.message)  # the node has not had its time, so it is not suspected
        for own, caller in self.calls:
            at, end = end, end + own.replies
            yield caller, Outcome(replies[at:end], error if end > len(replies) else None, outcome.sent)


class Batcher:
    """Keeps at most one open batch for the reads of each node, and one for its writes. Thread-safe.

    They are separate because a node finishes a connection's requests of one kind before it starts the other.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic
        self._slowest_s: dict[object, float] = {}
        self._open: dict[object, Batch] = {}
        self._paused_until: dict[object, float] = {}
        self._lock = threading.Lock()

    def join(self, exchange: Exchange, caller: Caller) -> tuple[Batch | None, bool]:
        """Add a call to a batch. Return the batch, or None if the call must be sent alone, and whether it is new.

        The caller that gets a new batch must have its exchange performed, and deliver what :meth:`Batch.finish` yields.
        """
        key, size = exchange.batch_key, len(exchange.payload)
        if size > CALL_BYTES_MAX or (key in self._paused_until and self.monotonic() < self._paused_until[key]):
            return None, False
        with self._lock:
            batch = self._open.get(key)
            if (
                batch is None
                or len(batch.calls) == BATCH_CALLS_MAX
                or batch.size + size > BATCH_BYTES_MAX
                or abs(exchange.wait_s - batch.exchange.wait_s) > WAIT_SLACK_S
            ):
                batch = self._open[key] = Batch(exchange, self)
            batch.calls.append((exchange, caller))
            batch.size += size
            batch.exchange.assumes_unsharded |= exchange.assumes_unsharded
            return batch, len(batch.calls) == 1

    def close(self, batch: Batch) -> None:
        """Let no more calls join ``batch``."""
        with self._lock:
            if self._open.get(batch.exchange.batch_key) is batch:
                del self._open[batch.exchange.batch_key]

    def note_duration(self, exchange: Exchange, took_s: float) -> None:
        """Record how long a batch has taken. A slow one is forgotten over a few dozen others."""
        self._slowest_s[exchange.batch_key] = max(took_s, 0.9 * self._slowest_s.get(exchange.batch_key, 0.0))

    def late_s(self, exchange: Exchange) -> float:
        """Return after how long a batch like ``exchange`` is late."""
        return max(LATE_S, LATE_FACTOR * self._slowest_s.get(exchange.batch_key, 0.0))

    def pause(self, exchange: Exchange) -> None:
        """Send calls like ``exchange`` alone for a while."""
        self._paused_until[exchange.batch_key] = self.monotonic() + PAUSE_S
