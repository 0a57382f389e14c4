"""The simulator runs the proxy through slot moves and failovers, and detects the bugs that are injected into it."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import ANY

import pytest

from chaos.sim.profiles import PROFILES, ScheduledFault
from chaos.sim.shards.proxy import workloads
from chaos.sim.shards.proxy.watches import WATCHED_SLOTS, Watcher
from chaos.sim.shards.simulation import ShardedSimulation, scaled_down
from chaos.sim.simulation import run_checked
from raftkv.machine import nested_groups
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.machine.results import NOT_RUN
from raftkv.machine.runner import Runner
from raftkv.routing.delivery import Failure
from raftkv.server.proxy import BlockedAcrossSlots, BlockedCommand
from raftkv.server.proxy.exchange import Exchange
from raftkv.server.proxy.in_order import Pipeline
from raftkv.server.proxy.router import MOVED
from tests.repetition import in_soak
from tests.simulation.engines import Simulator

CALM = replace(PROFILES["calm"], storm_s=4.0)
ELECTIONS = replace(PROFILES["elections"], storm_s=4.0)
FAILOVERS = replace(
    PROFILES["waiting"], storm_s=3.0, schedule=tuple(ScheduledFault(number, 1.2, "isolate_leader") for number in (1, 2))
)
"""Both shards lose their leaders once pops are blocked there."""
NIL = b"*-1\r\n"


def simulate(seed, profile, nodes):
    def make():
        world = ShardedSimulation(seed, profile, nodes, 2, proxies=True)
        world.clients = world.proxies.clients  # the others would only take time
        return world

    return run_checked(make, 0, scaled_down(seed, profile, nodes))


def test_a_seed_determines_a_run_with_moves_and_failovers():
    first, second = (simulate(1, FAILOVERS, 3) for _ in range(2))
    assert not first.violation
    assert first.trace_hash == second.trace_hash
    assert first.elections > 2
    assert first.guards["moves_given"] > 1
    assert first.guards["proxied_pops"] > 5


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 7))])
def test_pipelines_that_stop_after_each_command_still_run_once(monkeypatch, seed):
    run, stopped = Runner.run_encoded, []

    def stop_early(*args, cut=0, **options):
        result = run(*args, cut=min(cut, 1), **options)
        stopped.append(NOT_RUN in result.replies)
        return result

    monkeypatch.setattr(Runner, "run_encoded", stop_early)
    assert not simulate(seed, FAILOVERS, 3).violation
    assert any(stopped)


def _resend_as_new(monkeypatch, is_affected):
    failed = Exchange._failed

    def renumber(exchange, upstream, *rest):
        failed(exchange, upstream, *rest)
        if exchange._session is not None and is_affected(exchange):
            exchange._session.sequence += 1

    monkeypatch.setattr(Exchange, "_failed", renumber)


def a_write_is_resent_as_a_new_request(monkeypatch):
    _resend_as_new(monkeypatch, lambda exchange: not exchange.is_patient)


def a_write_is_a_new_request_at_another_member(monkeypatch):
    send, members = Exchange._send, {}

    def renumber(exchange, upstream, ended):
        has_failed_over = members.setdefault(exchange, upstream.node_id) != upstream.node_id
        if not exchange.is_patient and exchange._session is not None and has_failed_over:
            exchange._session.sequence += 1
        send(exchange, upstream, ended)

    monkeypatch.setattr(Exchange, "_send", renumber)


def a_pop_is_resent_as_a_new_request(monkeypatch):
    _resend_as_new(monkeypatch, lambda exchange: exchange.is_patient)


def a_lost_reply_counts_as_declined(monkeypatch):
    monkeypatch.setattr(Exchange, "_classify", lambda _exchange, _error: Failure.DECLINED)


def a_redirect_repeats_the_whole_pipeline(monkeypatch):
    unfinished = Pipeline._unfinished

    def repeat_all(pipeline, replies, sent):
        return [*sent] if unfinished(pipeline, replies, sent) else []

    monkeypatch.setattr(Pipeline, "_unfinished", repeat_all)


def a_move_ends_a_blocked_pop(monkeypatch):
    wait_at = BlockedCommand._wait_at

    async def stay(command, *args, **options):
        began, reply = command._loop.time(), await wait_at(command, *args, **options)
        return NIL if (reply or b"").startswith(MOVED) and command._loop.time() > began + 0.1 else reply

    monkeypatch.setattr(BlockedCommand, "_wait_at", stay)


def a_failover_ends_a_blocked_pop(monkeypatch):
    failed = Exchange._failed

    def end(exchange, upstream, replies, cause):
        if exchange.is_patient and "has lost its leader" in cause:  # the heartbeats have ended the attempt
            exchange._end(NIL, None)
        else:
            failed(exchange, upstream, replies, cause)

    monkeypatch.setattr(Exchange, "_failed", end)
    # Few of the usual pops wait for as long as a failover takes.
    monkeypatch.setattr(workloads, "TIMEOUTS_MS", (0,))
    monkeypatch.setattr(workloads, "STAYS_S", (60.0,))


def a_pop_across_slots_is_woken_only_once(monkeypatch):
    wait, woken = BlockedAcrossSlots._wait, set()

    async def once(command, *args):
        if command in woken:
            return False
        woken.add(command)
        return await wait(command, *args)

    monkeypatch.setattr(BlockedAcrossSlots, "_wait", once)


def an_undelivered_element_is_not_put_back(monkeypatch):
    async def drop(_command, _reply):
        pass

    monkeypatch.setattr(BlockedCommand, "undo", drop)


def a_pop_is_forgotten_at_a_lock(monkeypatch):
    monkeypatch.setattr(BlockedClients, "run_unlocked", lambda *_args: None)


BUGS = {
    a_pop_is_forgotten_at_a_lock: (CALM, 1, "left behind"),
    a_write_is_resent_as_a_new_request: (CALM, 1, "not serializable"),
    a_lost_reply_counts_as_declined: (CALM, 1, "not serializable"),
    a_redirect_repeats_the_whole_pipeline: (CALM, 1, "not serializable"),
    a_pop_is_resent_as_a_new_request: (CALM, 1, "lost element"),
    a_move_ends_a_blocked_pop: (CALM, 1, "early timeout"),
    a_pop_across_slots_is_woken_only_once: (CALM, 1, "early timeout"),
    an_undelivered_element_is_not_put_back: (CALM, 1, "lost element"),
    a_write_is_a_new_request_at_another_member: (ELECTIONS, 3, "not serializable"),
    a_failover_ends_a_blocked_pop: (FAILOVERS, 3, "early timeout"),
}
"""For each bug, the profile and the size of the shards with which it shows, and the kind of violation."""


@pytest.mark.parametrize("bug", BUGS)
def test_an_injected_bug_is_detected(finds, monkeypatch, bug):
    profile, nodes, expected = BUGS[bug]
    bug(monkeypatch)
    finds(Simulator(profile, range(1, 61), nodes, simulate), expected)


def test_an_abandoned_attempt_loses_no_element_after_its_pop_was_unblocked(finds, monkeypatch):
    monkeypatch.setattr(BlockedCommand, "_is_final", lambda _command, _reply: True)
    simulator = Simulator(CALM, range(1, 201), 1, simulate)
    simulator.is_cheap = True  # so the input must also pass without the bug
    finds(simulator, "lost element")


def simulate_watches(seed, profile, nodes):
    def make():
        world = ShardedSimulation(seed, profile, nodes, 2, proxies=True)
        world.administrator._slots = WATCHED_SLOTS
        world.clients = [Watcher(world, at, world.proxies.latest) for at in range(3)]
        return world

    return run_checked(make, 0, scaled_down(seed, profile, nodes))


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 7))])
def test_a_watch_in_a_batch_holds_through_moves_and_failovers(seed):
    result = simulate_watches(seed, ELECTIONS, 3)
    assert not result.violation
    assert result.guards["watched_appends"] > 5


def test_a_watch_that_is_compared_with_another_shards_log_is_detected(finds, monkeypatch):
    decode = nested_groups._decode

    def adopt_the_watch(argv):
        argv[2] = ANY
        return decode(argv)

    monkeypatch.setattr(nested_groups, "_decode", adopt_the_watch)
    finds(Simulator(CALM, range(1, 61), 1, simulate_watches), "not serializable")
