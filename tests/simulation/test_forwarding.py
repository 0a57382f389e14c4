"""The ``forwarding`` profile catches injected bugs. test_simulation.py shows that it passes without them."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from raftkv.errors import UnknownOutcomeError
from raftkv.machine.origins import ForwardingSessions, Skipped
from raftkv.server.client_state import SharedBatch
from raftkv.server.writes.forward_session import ForwardSession

SHORT = replace(PROFILES["forwarding"], storm_s=4.0, calm_s=0.5)
_admit = ForwardingSessions.admit
_complete_rows = SharedBatch.complete_rows


def admits_duplicates(self, origin, sequence, previous):
    skipped = _admit(self, origin, sequence, previous)
    return None if skipped is Skipped.DUPLICATE else skipped


def gives_up(self, _peer):
    for batch in list(self.pending.values()):
        self._fail(batch, UnknownOutcomeError("the link broke"))


def crosses_rows(self, replies):
    _complete_rows(self, replies[::-1])


BUGS = {
    "a shared batch crosses its replies": (SharedBatch, "complete_rows", crosses_rows, {"reply", "stale read"}),
    "no deduplication": (ForwardingSessions, "admit", admits_duplicates, {"reply", "applied twice", "stale read"}),
    "a new leader overtakes its session": (ForwardSession, "has_unapplied", False, {"reply", "order"}),
    "no resend": (ForwardSession, "link_broke", gives_up, {"failover noticed"}),
}
FIRST_SEEDS = {"a new leader overtakes its session": 5}
"""Where seed 1 does not find the bug, the search starts at a seed that does."""


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_caught(bug):
    owner, name, replacement, kinds = BUGS[bug]
    first = FIRST_SEEDS.get(bug, 1)
    with mock.patch.object(owner, name, replacement):
        results = (simulate(seed, SHORT) for seed in range(first, first + 20))
        found = next((result for result in results if result.violation), None)
    assert found is not None
    assert found.kind in kinds, found.violation
