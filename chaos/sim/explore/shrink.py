"""Shrinks a failing run to fewer nodes, clients and faults and a shorter fault phase, keeping the same violation.

Faults are removed by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input",
2002): halves first, then smaller and smaller parts. Each step is a simulator run, so the effort is bounded by a number
of runs. The outcome depends only on the plan and that bound.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from chaos.sim.explore.plan import NODES, Plan
from chaos.sim.simulation import Result

CLIENTS: Final = (1, 2, 3, 4, 6, 8, 12, 16)
AFTER_LAST_FAULT_S: Final = (0.1, 0.5, 1.0, 2.0, 4.0)
"""Candidate durations for the fault phase after its last fault. Nothing is healed until the phase ends."""

Run = Callable[[Plan], Result]


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a run, which determines how hard its trace is to read."""

    nodes: int
    clients: int
    faults: int
    storm_s: float

    def __str__(self) -> str:
        return (
            f"{self.nodes} nodes, {self.clients} clients, {self.faults} faults, {self.storm_s:g} s of fault injection"
        )


def size(plan: Plan, result: Result) -> Size:
    """Return the size of a completed run."""
    profile = plan.effective_profile()
    return Size(plan.nodes, profile.clients, len(result.done), profile.storm_s)


class Shrinker:
    """Tracks the smallest failing run found so far. ``result`` must be the failing result of ``plan``."""

    def __init__(self, plan: Plan, result: Result, runs_max: int, run: Run) -> None:
        self.plan = plan
        self.result = result
        self.runs = 0
        self._runs_max = runs_max
        self._run = run

    def shrink(self) -> None:
        """Shrink until nothing gets smaller, or ``runs_max`` runs have been used."""
        self._any(replace(self.plan, nodes=nodes) for nodes in NODES if nodes < self.plan.nodes)
        self._keep_what_happened()
        before = None
        while before != self.plan and self.runs < self._runs_max:
            before = self.plan
            self._fewer_clients()
            self._fewer_faults()
            self._shorter_storm()

    def _fails(self, plan: Plan) -> bool:
        """Return whether ``plan`` causes the same kind of violation. If so, keep it as the smallest so far."""
        if self.runs >= self._runs_max:
            return False
        self.runs += 1
        result = self._run(plan)
        if result.kind != self.result.kind:
            return False
        self.plan, self.result = plan, result
        self._keep_what_happened()
        return True

    def _any(self, plans: Iterable[Plan]) -> bool:
        return any(self._fails(plan) for plan in plans)

    def _keep_what_happened(self) -> None:
        """Remove from the plan the faults that the failing run never injected. That cannot change the outcome, so the
        simulation is not run again.
        """
        self.plan = replace(self.plan, faults=frozenset(self.result.done))

    def _fewer_clients(self) -> None:
        clients = self.plan.effective_profile().clients
        self._any(replace(self.plan, clients=count) for count in CLIENTS if count < clients)

    def _shorter_storm(self) -> None:
        last = max(self.result.done.values(), default=0.0)
        lengths = [round(last + more, 1) for more in AFTER_LAST_FAULT_S]
        storm_s = self.plan.effective_profile().storm_s
        self._any(replace(self.plan, storm_s=length) for length in lengths if last < length < storm_s)

    # -- delta debugging
    def _fewer_faults(self) -> None:
        if not self.result.done or self._with([]):
            return
        parts = 2
        while len(self.result.done) > 1 and self.runs < self._runs_max:
            numbers = sorted(self.result.done)
            parts = min(parts, len(numbers))
            if self._a_part(numbers, parts):
                parts = 2
            elif self._all_but_a_part(numbers, parts):
                parts = max(parts - 1, 2)
            elif parts == len(numbers):
                return
            else:
                parts *= 2

    def _a_part(self, numbers: list[int], parts: int) -> bool:
        return any(self._with(part) for part in _split(numbers, parts))

    def _all_but_a_part(self, numbers: list[int], parts: int) -> bool:
        if parts == 2:
            return False  # the other half was tried
        return any(self._with(sorted({*numbers} - {*part})) for part in _split(numbers, parts))

    def _with(self, numbers: list[int]) -> bool:
        return self._fails(replace(self.plan, faults=frozenset(numbers)))


def _split(numbers: list[int], parts: int) -> list[list[int]]:
    """Split ``numbers`` into ``parts`` slices of nearly equal length. ``parts`` must not exceed the length."""
    ends = [len(numbers) * number // parts for number in range(parts + 1)]
    return [numbers[a:b] for a, b in pairwise(ends)]
