"""Fixtures for the consensus tests."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from chaos.sim.script import Block, play
from chaos.sim.scripted.verbs import Script
from chaos.sim.simulation import pinned


class Scripted:
    """A cluster that runs the verbs of the simulator's scripts."""

    def __init__(self, stack):
        self.script = Script(stack)

    def run(self, *commands):
        play(self.script, Block([], list(commands), [], 0))

    def replica(self, node_id="n1"):
        return self.script.stage.members[node_id].replica

    def log(self, node_id="n1"):
        return self.script.stage.members[node_id].log

    def write(self, count):
        for number in range(count):
            self.run(f"propose n1 SET k{number} 1")
        self.run("settle n1 n2", "advance n1 100", "settle n1 n2")


@pytest.fixture
def scripted():
    with ExitStack() as stack:
        stack.enter_context(pinned())
        yield Scripted(stack)


@pytest.fixture
def trio(scripted):
    """Three nodes, led by n1."""
    scripted.run("cluster nodes=3", "elect n1", "settle")
    return scripted
