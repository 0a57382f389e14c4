"""The ``forwarding`` profile catches injected bugs. test_simulation.py shows that it passes without them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from raftkv.errors import UnknownOutcomeError
from raftkv.machine.origins import ForwardingSessions, Skipped
from raftkv.server.client_state import SharedBatch
from raftkv.server.writes.forward_session import ForwardSession
from tests.simulation.engines import Simulator

SHORT = replace(PROFILES["forwarding"], storm_s=4.0, calm_s=0.5)
_admit = ForwardingSessions.admit
_complete = SharedBatch.complete


def admits_duplicates(self, origin, sequence, previous):
    skipped = _admit(self, origin, sequence, previous)
    return None if skipped is Skipped.DUPLICATE else skipped


def gives_up(self, _peer):
    for batch in list(self.pending.values()):
        self._fail(batch, UnknownOutcomeError("the link broke"))


def crosses_rows(self, replies):
    _complete(self, replies[::-1])


BUGS = {
    "a shared batch crosses its replies": (SharedBatch, "complete", crosses_rows, {"reply", "stale read"}),
    "no deduplication": (ForwardingSessions, "admit", admits_duplicates, {"reply", "applied twice", "stale read"}),
    "a new leader overtakes its session": (ForwardSession, "has_unapplied", False, {"reply", "order"}),
    "no resend": (ForwardSession, "link_broke", gives_up, {"failover noticed"}),
}


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_caught(finds, monkeypatch, bug):
    owner, name, replacement, kinds = BUGS[bug]
    monkeypatch.setattr(owner, name, replacement)
    finds(Simulator(SHORT, range(1, 25)), kinds)
