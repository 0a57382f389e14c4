"""A node sends no more scripts than the log can run in time, and refuses the rest before they have any effect."""

from __future__ import annotations

from collections import Counter, deque
from types import SimpleNamespace

import pytest

from raftkv.machine.batch import PLAIN, TICK, Group
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import PendingGroup
from raftkv.server.writes.script_window import SIZE_FIRST, ScriptWindow

REQUEST_S = 5.0
SCRIPT, PLAIN_WRITE = [b"EVALSHA", b"0" * 40, b"0"], [b"SET", b"k", b"v"]


class Node:
    """A log that runs one request after another."""

    def __init__(self, script_s):
        self.now, self.script_s, self.log, self.outcomes = 0.0, script_s, deque(), []
        self.window = ScriptWindow(
            lambda request: self.log.append((request, self.now)), lambda: self.now, lambda: REQUEST_S
        )
        self.window.on_applied(1.0)

    def submit(self, client, argv, *, repeats=False):
        def done(result, error):
            self.outcomes.append((client, argv, result if error is None else error.code))
            if repeats:
                self.submit(client, argv, repeats=True)

        group = Group(PLAIN, 0, 1, encode_commands([argv]))
        self.window.submit(PendingGroup(group, [argv], 2, done, SimpleNamespace(id=client)))

    def run(self, seconds):
        while self.log and self.now < seconds:
            request, sent = self.log.popleft()
            self.now += self.script_s if request.commands == [SCRIPT] else 0.0001
            request.complete(["late" if self.now - sent > REQUEST_S else "ran"])
            self.window.step()


@pytest.mark.parametrize("script_s", [0.02, 0.2])
def test_overload_costs_no_goodput_and_makes_no_outcome_unknown(script_s):
    node = Node(script_s)
    for client in range(1000):
        node.submit(client, SCRIPT, repeats=True)
    node.run(30)
    counts = Counter(outcome for *_, outcome in node.outcomes)
    assert counts.keys() == {"ran", "TRYAGAIN"}
    assert counts["ran"] > 0.95 * 30 / script_s


def test_only_scripts_and_what_follows_them_on_their_connection_are_held():
    node = Node(0.02)
    for client in range(SIZE_FIRST + 1):
        node.submit(client, SCRIPT)
    node.submit(SIZE_FIRST, PLAIN_WRITE)
    node.submit("other", PLAIN_WRITE)
    assert [request.group.kind for request, _ in node.log][SIZE_FIRST:] == [TICK, PLAIN]
    node.run(5)
    assert [outcome[:2] for outcome in node.outcomes[-3:]] == [("other", PLAIN_WRITE), (16, SCRIPT), (16, PLAIN_WRITE)]


def test_a_window_that_is_not_needed_ends():
    node = Node(0.0001)
    node.now = REQUEST_S + 1
    node.window.step()
    assert not node.window.size
