"""A test driver for the client's policy, which stands in for the clock and the cluster."""

from __future__ import annotations

from random import Random
from threading import Event

import hiredis
import pytest

from raftkv.client.effects import Outcome, Wait
from raftkv.client.policy import Options, Policy
from raftkv.client.requests import Request, RequestKind

SESSION = b"0" * 31 + b"1"


class Clock:
    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


class PolicyDriver:
    """Drives a policy with scripted outcomes, and records the commands it sends and the delays it requests."""

    def __init__(self, *nodes, **options):
        self.clock = Clock()
        self.policy = Policy(Options(nodes or ("a:1", "b:2", "c:3"), **options), self.clock, Random(7), Event)
        self.sent = []
        self.delays = []

    def run(self, requests, *outcomes, kind="run"):
        """Run ``requests``, feeding one outcome per exchange, and return the replies. All outcomes must be consumed.

        An outcome may be a list of replies, or an exception for a lost connection.
        """
        flow = self.policy.run(requests)
        waiting = list(outcomes)
        effect = next(flow, None)
        while effect is not None:
            if isinstance(effect, Wait):
                self.delays.append(effect.seconds)
                self.clock.now += effect.seconds
                outcome = Outcome()
            else:
                self.sent.append((effect.address, commands_of(effect)))
                outcome = waiting.pop(0) if waiting else pytest.fail(f"unexpected {self.sent[-1]}")
                if isinstance(outcome, list):
                    outcome = Outcome(outcome)
                elif isinstance(outcome, Exception):
                    outcome = Outcome((), outcome)
            try:
                effect = flow.send(outcome)
            except StopIteration:
                effect = None
        assert not waiting
        return [request.reply for request in requests]


def commands_of(effect):
    reader = hiredis.Reader()
    reader.feed(effect.payload)
    commands = []
    while (one := reader.gets()) is not False:
        commands.append(b" ".join(one).decode())
    assert len(commands) == effect.replies
    return commands


def read(*words):
    return Request([[word.encode() for word in words or ("GET", "k")]], RequestKind.READ)


def write(*words):
    return Request([[word.encode() for word in words or ("INCR", "n")]], RequestKind.WRITE)


def other(*words):
    return Request([[word.encode() for word in words or ("CONFIG", "SET", "a", "1")]], RequestKind.OTHER)
