"""Chooses the node that answers a client's reads soonest, for the option ``prefer_nearest``. Performs no I/O.

The round trip to a node is only part of a read's latency. A linearizable read also waits for a read barrier, which at
the leader is a round trip to a majority, and at a follower at least one to the leader. It depends on leases, the number
of voters and the release, so the client measures it too: RAFT.TOKEN is a barrier and nothing else. The barrier also
shows a node's health, because a node that is isolated or lags cannot pass it in time.

The choice affects only latency. Every node enforces the connection's consistency level itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.client.command_table import DATA_READS
from raftkv.client.effects import Effect, Exchange, Flow, Outcome
from raftkv.client.requests import PACKED_STATUS, Request, pack
from raftkv.client.topology import Shard
from raftkv.errors import RaftKVError

PROBE_INTERVAL_S: Final = 5.0
"""How often the nodes of a shard are measured, while the client reads from it."""
PROBE_TIMEOUT_S: Final = 2.0
LAG_S: Final = 1.0
"""A node whose read barrier takes longer is unhealthy, until two probes in a row find it faster."""
WINDOW: Final = 3
"""A node's latency is the lowest of this many probes, because a busy client or node only ever adds to it."""
GAIN_SHARE: Final = 0.2
GAIN_S: Final = 0.0005
"""Reads move to another healthy node only if that saves both this time and :data:`GAIN_SHARE` of their latency."""
SUSPENSION_S_MAX: Final = 80.0
"""A node that fails a read gets none for one probe interval, and for twice as long after each further failure, up to
this time. The count starts anew when the node has been back for as long.
"""
_BARRIER: Final = pack((b"RAFT.TOKEN",))


@dataclass(frozen=True, slots=True)
class _Measurement:
    latencies_s: tuple[float, ...]
    """What a read takes, according to each of the latest probes."""
    barrier_s: float
    is_healthy: bool
    is_leader: bool
    is_member: bool
    """False for a seed address that no member advertises. It may be a load balancer, which leads to any node."""


@dataclass(slots=True)
class _Node:
    measurement: _Measurement | None = None
    suspension_s: float = 0.0
    suspended_until: float = -math.inf


@dataclass(slots=True)
class _Choice:
    """What is known about one shard."""

    nodes: dict[str, _Node] = field(default_factory=dict)
    address: str | None = None
    probe_at: float = -math.inf


class Nearest:
    """Measures the nodes of each shard, and chooses among them.

    Threads share it without a lock: each update is one assignment, and a lost one costs at most a probe.
    """

    def __init__(self, reads: str, monotonic: Callable[[], float]) -> None:
        """``reads`` is the client's option of that name."""
        mode, _, bound_ms = reads.partition(" ")
        self._is_linearizable = mode == "linearizable"
        self._bound_s = int(bound_ms) / 1000 if bound_ms else math.inf
        self._monotonic = monotonic
        self._choices: dict[int, _Choice] = {}
        self._due: dict[int, Shard] = {}

    def pick(self, shard: Shard, reads: Sequence[Request]) -> str | None:
        """Return the node for ``reads``, or None if they should go where they would without the option."""
        if shard.number < 0 or (self._is_linearizable and not _read_only_data(reads)):
            return None
        choice = self._choices.get(shard.number) or self._choices.setdefault(shard.number, _Choice())
        now = self._monotonic()
        if now >= choice.probe_at:
            choice.probe_at, self._due[shard.number] = now + PROBE_INTERVAL_S, shard
        candidates = self._candidates(shard, choice, now)
        address = choice.address if choice.address in candidates else shard.nodes.leader
        best = min(candidates, key=candidates.__getitem__, default=None)
        if best is None or address not in candidates or _is_worth_moving(candidates[address], candidates[best]):
            address = best
        choice.address = address
        return address

    def _candidates(self, shard: Shard, choice: _Choice, now: float) -> dict[str, tuple[int, float]]:
        """Return the usable nodes with their rank and latency. A lower rank wins regardless of latency."""
        nodes, found = shard.nodes, {}
        for address in nodes.known:
            node = choice.nodes.get(address)
            if node is None or (seen := node.measurement) is None:
                continue
            if now < node.suspended_until or address in nodes.suspects:
                continue
            takes_writes = address == nodes.leader
            # Every node of an eventual database calls itself leader, and only the one that takes this client's writes
            # is sure to have them.
            if self._is_linearizable and (not seen.is_healthy or (seen.is_leader and not takes_writes)):
                continue
            found[address] = (
                2 * (not seen.is_healthy) + (not seen.is_member and not takes_writes),
                min(seen.latencies_s),
            )
        return found

    def failed(self, shard: Shard, address: str) -> None:
        """Record that a node has failed a read. It must pass another probe, and its suspension must end."""
        node = self._choices[shard.number].nodes.get(address)
        now = self._monotonic()
        if node is None or now < node.suspended_until:  # concurrent reads fail together
            return
        is_repeated = now < node.suspended_until + SUSPENSION_S_MAX
        node.suspension_s = min(2 * node.suspension_s, SUSPENSION_S_MAX) if is_repeated else PROBE_INTERVAL_S
        node.measurement, node.suspended_until = None, now + node.suspension_s

    def take_probes(self) -> list[Flow]:
        """Return the probes that are due, for the caller to run concurrently with its operations."""
        probes: list[Flow] = []
        for number in list(self._due):
            if (shard := self._due.pop(number, None)) is not None:
                choice = self._choices[number]
                choice.nodes = {address: choice.nodes.get(address) or _Node() for address in shard.nodes.known}
                probes += [self._probe(shard, address, node) for address, node in choice.nodes.items()]
        return probes

    def _probe(self, shard: Shard, address: str, node: _Node) -> Flow:
        status, round_trip_s = yield from self._time(address, PACKED_STATUS)
        if not isinstance(status, dict) or status.get(b"halted") or status.get(b"shard", shard.number) != shard.number:
            node.measurement = None
            return
        _, barrier_s = yield from self._time(address, _BARRIER)
        # A node skips the barrier of a bounded read only if an earlier one has finished within the bound.
        needs_barrier = self._is_linearizable or self._bound_s < barrier_s - round_trip_s
        last = node.measurement
        node.measurement = seen = _Measurement(
            (*(last.latencies_s if last else ()), barrier_s if needs_barrier else round_trip_s)[-WINDOW:],
            barrier_s,
            is_healthy=max(barrier_s, last.barrier_s if last else 0.0) <= LAG_S,
            is_leader=status.get(b"role") == b"leader",
            is_member=address.encode() in status.get(b"client_addresses", ()),
        )
        if seen.is_leader and address != shard.nodes.leader:
            shard.nodes.check_soon()

    def _time(self, address: str, payload: bytes) -> Generator[Effect, Outcome, tuple[Any, float]]:
        """Return a command's reply and its shorter time of two, since one may include connecting. A failure gives None
        and an infinite time.
        """
        reply, shortest_s = None, math.inf
        for _ in range(2):
            began = self._monotonic()
            outcome = yield Exchange(address, payload, 1, PROBE_TIMEOUT_S, PROBE_TIMEOUT_S, is_background=True)
            if outcome.error is not None or isinstance(reply := outcome.replies[0], RaftKVError):
                return None, math.inf
            shortest_s = min(shortest_s, self._monotonic() - began)
        return reply, shortest_s


def _read_only_data(reads: Sequence[Request]) -> bool:
    """Return whether all nodes give the same replies, which they do not to commands such as INFO."""
    return all(argv[0].upper() in DATA_READS and not _opens_cursor(argv) for read in reads for argv in read.commands)


def _opens_cursor(argv: Sequence[bytes]) -> bool:
    """A search cursor lives on one node, which must be the one that FT.CURSOR goes to."""
    return argv[0][:3].upper() == b"FT." and b"WITHCURSOR" in map(bytes.upper, argv[3:])


def _is_worth_moving(current: tuple[int, float], best: tuple[int, float]) -> bool:
    return best[0] < current[0] or current[1] - best[1] > max(GAIN_S, GAIN_SHARE * current[1])
