"""Runs the production code for client reads, and for the clock with which a leader timestamps log entries, on a
simulated node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, cast

from chaos.sim.cluster.node import Done, Node
from raftkv.errors import RaftKVError
from raftkv.machine.batch import encode_group, tick_group
from raftkv.replicator import Applied, Replicator
from raftkv.server.client_state import Accounting, AtomicRead, Consistency
from raftkv.server.reads import Readers
from raftkv.server.tier import Prefetcher
from raftkv.server.writes import LeaderTime

FORWARD_S: Final = 0.001
"""The delay for forwarding a request to the leader, and between retries."""
INDEX_STEP_S: Final = 0.02
"""How long a read waits for an index build, during which the state moves on."""


class _NullAccounting:
    """A stub for the server's command statistics, which discards everything that the read path reports."""

    hits = misses = 0

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic

    def record_requests(self, _requests: object, _started: float) -> None:
        """Ignore completed requests."""


class ReadPath:
    """Serves client reads on one simulated node, and keeps the time with which that node stamps log entries when it
    leads.

    An instance lasts from the node's start to its crash, and uses the node's own skewed clock.
    """

    def __init__(self, member: Node, prefetcher: Prefetcher | None = None) -> None:
        self._member = member
        self.time = LeaderTime(member, lambda: member.machine.stamp_ms)
        self.time.peer_clocks_ms = lambda: [
            other.wall_ms() for name, other in member.others.items() if other.up and name in member.replica.core.peers
        ]
        self._deferred: list[Callable[[], None]] = []
        self.readers = Readers(
            cast("Replicator", member),
            member.machine,
            member.rng,
            self._deferred.append,
            cast("Accounting", _NullAccounting(member.monotonic)),
            self._propose_tick,
            prefetcher,
            lambda step: member.later(INDEX_STEP_S, step),
        )
        self._ticking = False

    def read(self, command: list[bytes], done: Done, consistency: Consistency) -> None:
        """Run a client's read at the given consistency level. Any read barrier that it needs starts at once, without
        waiting to be batched with other reads.
        """
        request = AtomicRead([command], 0, lambda replies, error: done(replies[0] if replies else None, error))
        self.readers.of(consistency).add(request)
        while self._deferred:
            self._deferred.pop()()

    def keep_time(self) -> None:
        """Run the server's periodic work for key expiry. A follower learns the leader's current time. When a key is due
        to expire, the leader proposes an empty log entry, whose timestamp expires the key.
        """
        member = self._member
        due_ms = member.machine.next_expiry_ms
        if not member.replica.core.is_leader:
            # A real server also syncs once at startup. Do so only in profiles that need it, to keep script output
            # clean.
            matters = member.profile.expiring or member.profile.waiting
            if due_ms is not None or (matters and not self.time.is_known):
                self.time.follow(member.read_barrier)
        elif due_ms is not None and due_ms <= self.time.wall_ms() and not self._ticking:
            self._ticking = True
            self._propose_tick(self._ticked)

    def _ticked(self, _index: object, _error: RaftKVError | None) -> None:
        self._ticking = False

    def _propose_tick(self, done: Applied) -> None:
        """Ask the leader to propose an empty log entry, which only advances the state machine's time.

        Like the production code that forwards writes, retry after a definite failure, such as having no leader, until
        the request times out.
        """
        member = self._member
        incarnation, until = member.incarnation, member.monotonic() + member.timing.request_s
        waiting = [done]

        def end(index: Any, error: RaftKVError | None) -> None:
            while waiting:
                waiting.pop()(index, error)

        member.later(member.timing.request_s, end, None, None)  # a crashed leader never replies

        def send() -> None:
            leader = member.others.get(member.replica.core.engine.leader_id)
            if leader is None or not leader.up:
                leader = member
            member.scheduler.after(FORWARD_S, leader.propose, encode_group(tick_group()), on_reply)

        def on_reply(index: Any, error: RaftKVError | None) -> None:
            if member.incarnation != incarnation:
                return
            if error is not None and error.definite and member.monotonic() < until:
                member.later(FORWARD_S, send)
            else:
                member.later(0.0, end, index, error)

        send()
