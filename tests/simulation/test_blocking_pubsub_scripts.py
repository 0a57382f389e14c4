"""Blocked clients, pub/sub and scripts across leader changes: each checker finds a bug injected for it.

test_simulation.py shows that the profiles `waiting` and `channels` pass without them.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import pytest

from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import PROFILES, Profile
from chaos.sim.simulation import Result, Simulation, run_checked
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.commands.scripts import runtime
from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.protocol.encoder import encode_command
from raftkv.scripting import SEED
from raftkv.server.blocking import BlockedClients as Waiters
from raftkv.server.client_state import LOCAL
from raftkv.server.pubsub import PeerSubscriptions, PubSub
from raftkv.server.pubsub.acks import Acks
from tests.repetition import scaled
from tests.simulation.engines import Simulator

BANK = b"""#!lua name=bank
redis.register_function('move', function()
  local shares, sum = {}, 0
  for _ = 1, 4 do shares['account' .. math.random(9)] = redis.call('TIME')[2] % 97 + 1 end
  for account, share in pairs(shares) do
    redis.call('HINCRBY', 'accounts', account, share + sum)
    sum = sum + share + sum
  end
  return redis.call('HINCRBY', 'accounts', redis.call('HRANDFIELD', 'accounts'), -sum)
end)
"""
"""A function whose transfers depend on time, randomness and iteration order, but always sum to zero."""


class Banker(SequentialClient):
    """Loads the function once, calls it on the leader, and checks the sum of the accounts on any node."""

    answers = 0

    def next(self) -> None:
        leader, member = self.world.leader(), self.member()
        if leader is None or member is None:
            self.pause(0.02)
            return
        self.busy = True
        words = (b"FCALL", b"move", b"0") if self.answers else (b"FUNCTION", b"LOAD", b"REPLACE", BANK)
        member.read([b"HVALS", b"accounts"], self.add_up, LOCAL)
        leader.propose(encode_group(Group(PLAIN, 0, 1, encode_command(words))), self.done)

    def done(self, result: Any, error: RaftKVError | None) -> None:
        if error is None:
            if isinstance(result[0], RaftKVError):
                raise Violation("reply", str(result[0]))
            self.answers += 1
        self.pause(0.05)

    def add_up(self, values: Any, error: RaftKVError | None) -> None:
        if error is None and sum(map(int, values)):
            raise Violation("half a script", f"the accounts have {values}")


BANK_PROFILE = replace(
    PROFILES["scripts"], storm_s=4.0, calm_s=0.5, clients=1, think_s=0.2, retain_bytes=0, scripts=False
)


class Bank(Simulation):
    def __init__(self, seed: int, profile: Profile, nodes: int) -> None:
        super().__init__(seed, profile, nodes)
        self.clients.append(Banker(self, "banker"))


def bank(seed: int, profile: Profile = BANK_PROFILE, nodes: int = 3) -> Result:
    return run_checked(partial(Bank, seed, profile, nodes), 0)


def test_functions_are_atomic_and_deterministic_across_replicas():
    results = [bank(seed) for seed in (4, 5)]
    assert [result.violation for result in results] == ["", ""]
    assert any(result.installed for result in results)
    assert any(result.elections > 1 for result in results)


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [3, 5])
def test_functions_with_many_seeds(nodes):
    for seed in range(1, 1 + scaled(2)):
        assert not bank(seed, replace(BANK_PROFILE, storm_s=10.0), nodes).violation, seed


@pytest.mark.parametrize("call", [b"TIME", SEED], ids=["time", "chance"])
def test_a_script_that_uses_node_local_time_or_randomness_is_detected(finds, monkeypatch, call):
    own = count()
    if call == SEED:
        monkeypatch.setitem(runtime._SPECIAL, SEED, lambda *_: next(own))
    else:
        monkeypatch.setattr(runtime.ScriptRuntime, "_next_time_us", lambda _: next(own))
    finds(Simulator(BANK_PROFILE, range(1, 2), simulate=bank), {"digest", "halt"})


# ---------------------------------------------------------------- bugs; each gets the method that it replaces
def nothing(*_):
    return None


def twice(method, *args):
    method(*args)
    return method(*args)


def backwards(flush, others):
    for items in others._outbox.values():
        items.reverse()
    flush(others)


def at_once(subscribe, *args, wait):
    return subscribe(*args, wait=False)


def omits_unsubscribes(tell, others, counts, heard=None):
    tell(others, [count for count in counts if count[2]], heard)


def got_nothing(forget, waiters, number, _got):
    forget(waiters, number, 0)


def hasty(pass_time, waiting, now_ms):
    pass_time(waiting, now_ms + 250)


def no_debit(call, runs, argv):
    return 0 if argv[-1].startswith(b"-") else call(runs, argv)


def serves_between(call, runs, argv):
    for changed in list((runs._ctx.db.awaited or {}).values()):
        changed.func.__self__.serve(runs._ctx)
    return call(runs, argv)


BUGS = (
    ("waiting", BlockedClients, "_undo", nothing, "lost element"),
    ("waiting", Waiters, "_submit_release", got_nothing, "given twice"),
    ("waiting", BlockedClients, "_changed", nothing, "not given"),
    ("waiting", Waiters, "resubmit_all", nothing, "forgotten"),
    ("waiting", BlockedClients, "expire_timeouts", hasty, "early timeout"),
    ("waiting", Waiters, "_time_out_locally", nothing, "late timeout"),
    ("waiting", ScriptRuntime, "_call", serves_between, "invented"),
    ("channels", PeerSubscriptions, "publish", twice, "message twice"),
    ("channels", PeerSubscriptions, "_flush", backwards, "message order"),
    ("channels", PeerSubscriptions, "on_link", nothing, "message lost"),
    ("channels", PubSub, "subscribe", at_once, "message lost"),
    ("channels", PubSub, "publish_from_entry", nothing, "message lost"),
    ("channels", Acks, "acknowledge", nothing, "no answer"),
    ("channels", PeerSubscriptions, "announce", omits_unsubscribes, "subscribers"),
    ("bank", ScriptRuntime, "_call", no_debit, "half a script"),
)
"""(profile, owner, patched attribute, bug, expected violation)."""


@pytest.mark.parametrize("case", BUGS, ids=lambda case: f"{case[2]}-{case[4]}")
def test_an_injected_bug_is_found(finds, monkeypatch, case):
    profile, owner, name, bug, kind = case
    method = getattr(owner, name)
    if owner is ScriptRuntime:  # commands that run in C would bypass the bug
        monkeypatch.setattr(owner, "_open_database", lambda _self: None)
    monkeypatch.setattr(owner, name, lambda *args, **named: bug(method, *args, **named))
    if profile == "bank":
        finds(Simulator(BANK_PROFILE, simulate=bank), kind)
    else:
        finds(Simulator(replace(PROFILES[profile], storm_s=3.0, calm_s=0.5)), kind)
