"""The part ``latency``: how many round trips between the members an operation takes, beside etcd.

Clients reach their node without delay. All systems get the same operations at the same random times, in turns. Idle
systems keep running, because suspending them would disturb their timers and their estimates of the round-trip time.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

from rich.table import Column, Table

from benchmarks import arrivals, tools
from benchmarks.arrivals import CONNECTIONS, VALUE, Arrival, Client, EtcdClient, RespClient
from benchmarks.delay import Delay, ping_ms
from benchmarks.goals import FAR_MS, LATENCY_CASES, LatencyCase
from benchmarks.lineup import Lineup
from benchmarks.report import Results
from benchmarks.run import Extent, Run
from benchmarks.systems import Etcd, ExtraEtcd, OtherRaftKV, RaftKV
from benchmarks.tools import BenchError
from benchmarks.turns import alternate, send_command

KEYS: Final = [b"key:%012d" % number for number in range(1000)]
"""Used in rotation, so that no two transactions in progress have the same key."""
ARRIVALS_PER_ROUND_TRIP: Final = 8
RATE_MAX: Final = 500
"""Operations per second. With more, two cores for all nodes would be the bottleneck instead of the network."""
WARMUP_ROUND_TRIPS: Final = 3
"""The unmeasured start of each turn, whose operations find fewer others in progress."""


def offered_rate(extent: Extent, round_trip_ms: int) -> float:
    """Return the operations per second that each system is offered."""
    return extent.rate or min(RATE_MAX, ARRIVALS_PER_ROUND_TRIP * 1000 / round_trip_ms)


class Contender:
    """A running cluster with a delay between its members, and connections to its leader and to one follower."""

    def __init__(self, system: RaftKV | Etcd, round_trip_ms: int, stack: ExitStack) -> None:
        self.system = system
        self.delay = stack.enter_context(Delay(round_trip_ms))
        system.route_peers = self.delay.route
        stack.enter_context(system)
        self._round_trip_ms = round_trip_ms
        self._leader = system.leader()
        self._kind: type[Client] = EtcdClient if isinstance(system, Etcd) else RespClient
        ports = system.client_ports if isinstance(system, Etcd) else system.ports

        def connect(node: int) -> list[Client]:
            return [stack.enter_context(closing(self._kind(ports[node]))) for _ in range(CONNECTIONS)]

        self._at_leader, self._at_follower = connect(self._leader), connect(self._leader - 1)
        self._keys = itertools.cycle(KEYS)
        # This also completes the handshake of every connection.
        for idle, keys in ((self._at_leader, KEYS), (self._at_follower, KEYS[:CONNECTIONS])):
            arrivals.run([Arrival(0.0, idle, "write", key) for key in keys])

    def supports(self, case: LatencyCase) -> bool:
        return hasattr(self._kind, case.operation)

    def turn(self, case: LatencyCase, rate: float, seconds: float, seeds: Iterator[int]) -> list[float]:
        """Offer the load of ``case``, and return the latencies in seconds. Raises BenchError if the leader changed."""
        warmup_s = WARMUP_ROUND_TRIPS * self._round_trip_ms / 1000

        def plan(idle: list[Client], operation: str) -> list[Arrival]:
            times = arrivals.poisson(rate, warmup_s, next(seeds))
            times += [warmup_s + at_s for at_s in arrivals.poisson(rate, seconds, next(seeds))]
            return [Arrival(at_s, idle, operation, next(self._keys)) for at_s in times]

        measured = plan(self._at_leader if case.at_leader else self._at_follower, case.operation)
        writes = plan(self._at_leader, "write") if case.beside_writes else []
        if case.operation == "pop":
            send_command(self.system.port, "RPUSH", RespClient.LIST.decode(), *[VALUE.decode()] * len(measured))
        latencies = arrivals.run([*measured, *writes])
        if self.system.leader() != self._leader:
            raise BenchError("the leader changed, so the measurement is invalid")
        return [taken for arrival, taken in zip(measured, latencies, strict=False) if arrival.at_s >= warmup_s]


def measure(run: Run, lineup: Lineup) -> None:
    """Measure every case at each delay."""
    for round_trip_ms in run.extent.round_trips_ms:
        systems: list[RaftKV | Etcd] = [
            *(system for system in lineup.checkouts(run.directory) if RaftKV.name in lineup.names),
            *(kind(run.directory) for kind in (Etcd, ExtraEtcd) if kind.name in lineup.names),
        ]
        run.attempt(f"latency at {round_trip_ms} ms", partial(_measure_at, run, systems, round_trip_ms))


def _measure_at(run: Run, systems: Sequence[RaftKV | Etcd], round_trip_ms: int) -> None:
    rate = offered_rate(run.extent, round_trip_ms)
    run.console.print(f"latency at {round_trip_ms} ms, {rate:g} operations per second")
    tools.compile_c("relay")
    measured_ms = ping_ms(round_trip_ms)
    run.figures(_ping_figure(round_trip_ms), [measured_ms])
    with ExitStack() as stack:
        contenders = [Contender(system, round_trip_ms, stack) for system in systems]
        for system in systems:
            run.results.versions[system.name] = system.describe()
            system.wait_quiet()
        for case in LATENCY_CASES:
            turns = {
                contender.system.name: partial(contender.turn, case, rate, run.extent.arrivals_s, itertools.count())
                for contender in contenders
                if contender.supports(case)
            }
            for name, rounds in alternate(turns, run.extent.rounds).items():
                median_ms = 1000 * statistics.median(itertools.chain.from_iterable(rounds))
                run.figures(case.figure(name, round_trip_ms), [median_ms / measured_ms])
        for contender in contenders:
            run.figures(_delay_figure(contender.system.name, round_trip_ms), [contender.delay.finish()])


def _ping_figure(round_trip_ms: int) -> str:
    return f"relay/ping at {round_trip_ms} ms, ms"


def _delay_figure(system: str, round_trip_ms: int) -> str:
    return f"{system}/mean delay under load at {round_trip_ms} ms, ms"


def table(results: Results, extent: Extent) -> Table:
    """Build the table of all cases, with a column for each delay and system that was measured."""
    medians = results.medians()
    columns = [
        (kind, ms)
        for ms in extent.round_trips_ms
        for kind in (RaftKV, OtherRaftKV, Etcd, ExtraEtcd)
        if any(case.figure(kind.name, ms) in medians for case in LATENCY_CASES)
    ]

    def cells(figures: Sequence[str]) -> list[str]:
        return [f"{medians[figure]:.2f}" if figure in medians else "-" for figure in figures]

    headers = [*(f"{kind.title}, {ms} ms" for kind, ms in columns), f"target, {FAR_MS} ms"]
    found = Table(
        "",
        *(Column(header, justify="right") for header in headers),
        title="Median latency, in round trips between the members",
    )
    for case in LATENCY_CASES:
        found.add_row(case.title, *cells([case.figure(kind.name, ms) for kind, ms in columns]), f"{case.round_trips:g}")
    found.add_section()
    found.add_row("Offered operations per second", *(f"{offered_rate(extent, ms):g}" for _, ms in columns))
    found.add_row("Measured round trip, ms", *cells([_ping_figure(ms) for _, ms in columns]))
    found.add_row("Mean delay under load, ms", *cells([_delay_figure(kind.name, ms) for kind, ms in columns]))
    return found
