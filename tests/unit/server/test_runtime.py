"""The component lifecycle, group events, peer message routing and the housekeeping timer."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.config import Settings
from raftkv.errors import ProtocolError
from raftkv.server.pubsub import FailoverAnnouncer
from raftkv.server.runtime import Component, ComponentSet, GroupEvents, Housekeeper, PeerRouter, Periodic
from raftkv.server.telemetry import containment


@pytest.fixture
def contained(monkeypatch):
    """Turn containment on, as in a running node, and record the reports and the reasons to halt."""
    found = SimpleNamespace(reports=[], halts=[])
    monkeypatch.setattr(containment, "_halt", found.halts.append)
    monkeypatch.setattr(containment, "report", lambda where, _error: found.reports.append(where))
    return found


def fail(*_args):
    raise ZeroDivisionError


class Recorder(Component):
    def __init__(self, name, calls):
        self.record = lambda phase: calls.append(f"{phase} {name}")

    def attach(self, events):
        self.record("attach")

    def apply_settings(self, settings):
        self.record(f"timeout={settings.timeout}")

    async def start(self):
        self.record("start")

    def step(self):
        self.record("step")

    async def drain(self):
        await asyncio.sleep(0)
        self.record("drain")

    async def stop(self):
        self.record("stop")


# ---------------------------------------------------------------- components
def test_every_phase_visits_nested_components_in_order_and_skips_disabled_ones():
    calls = []
    a, b, c = (Recorder(name, calls) for name in "abc")
    components = ComponentSet(a, None, ComponentSet(b, Component()), c)
    components.attach(GroupEvents())
    components.apply_settings(Settings(timeout=7))
    asyncio.run(components.start())
    components.step()
    asyncio.run(components.drain())
    asyncio.run(components.stop())
    phases = ("attach", "timeout=7", "start", "step", "drain", "stop")
    assert calls == [f"{phase} {name}" for phase in phases for name in "abc"]


def test_a_failed_start_starts_no_later_component_and_all_can_be_stopped():
    calls = []
    first = Recorder("a", calls)
    first.start = Mock(side_effect=OSError("address in use"))
    components = ComponentSet(first, Recorder("b", calls))
    with pytest.raises(OSError, match="in use"):
        asyncio.run(components.start())
    asyncio.run(components.stop())
    assert calls == ["stop a", "stop b"]


def test_a_failing_step_does_not_skip_later_ones(contained):
    calls = []
    ComponentSet(ComponentSet(Periodic(fail), Recorder("a", calls)), Recorder("b", calls)).step()
    assert calls == ["step a", "step b"]
    assert (contained.reports, contained.halts) == (["housekeeping"], [])


def test_a_step_that_fails_inside_the_consensus_layer_halts_the_replica(contained):
    from raftkv.consensus.node import RaftNode

    ComponentSet(Periodic(lambda: RaftNode.is_alive(None, "n2"))).step()
    assert len(contained.halts) == 1


def test_housekeeping_runs_at_once_survives_an_exception_and_ends_at_stop():
    loop, step = Mock(), Mock(side_effect=[None, ZeroDivisionError])
    housekeeper = Housekeeper(loop, step)
    housekeeper.stop()  # as after a failed start
    housekeeper.start()
    assert step.call_count == 1
    with pytest.raises(ZeroDivisionError):
        loop.call_later.call_args.args[1]()
    assert loop.call_later.call_count == 2
    housekeeper.stop()
    loop.call_later.return_value.cancel.assert_called_once()


# ---------------------------------------------------------------- events
@pytest.mark.parametrize(("name", "arguments"), [("link_changed", ("n2", True)), ("leader_changed", ("n2",))])
def test_a_failing_listener_reaches_neither_the_replica_nor_other_listeners(contained, name, arguments):
    event, calls = getattr(GroupEvents(), name), []
    event.subscribe(lambda *args: calls.append((1, args)))
    event.subscribe(fail)
    event.subscribe(lambda *args: calls.append((2, args)))
    event.emit(*arguments)
    assert calls == [(1, arguments), (2, arguments)]
    assert contained.reports == ["peer"]


def test_an_event_without_a_boundary_passes_exceptions_to_its_emitter(contained):
    event = GroupEvents().snapshot_received
    event.subscribe(fail)
    with pytest.raises(ZeroDivisionError):
        event.emit()
    assert not contained.reports


def test_groups_share_no_listeners_or_handlers():
    one, other, listener = GroupEvents(), GroupEvents(), Mock()
    one.leader_changed.subscribe(listener)
    one.messages.register(b"C", listener)
    other.messages.register(b"C", Mock())
    other.leader_changed.emit("n2")
    other.messages.dispatch("n2", b"C")
    listener.assert_not_called()


def test_a_failover_is_announced_only_when_a_known_address_changes():
    events, announced = GroupEvents(), []
    addresses = {"n1": "a:1", "n2": "b:2"}
    FailoverAnnouncer(lambda node: addresses.get(node, ""), lambda *pair: announced.append(pair)).attach(events)
    for leader in ("n1", "", "n1", "", "n3", "n2"):
        events.leader_changed.emit(leader)
    assert announced == [("a:1", "b:2")]


# ---------------------------------------------------------------- peer messages
def test_messages_are_routed_whole_by_their_first_byte():
    router, calls, others = PeerRouter(fail), [], []
    router.register(b"C", lambda *message: calls.append(message))
    router.register_default(lambda _peer, data: others.append(data))
    for data in (b"Call", b"\x91C", b""):
        router.dispatch("n2", data)
    assert (calls, others) == ([("n2", b"Call")], [b"\x91C", b""])


def test_a_message_without_a_handler_is_a_protocol_error():
    with pytest.raises(ProtocolError, match="no component handles"):
        PeerRouter(fail).dispatch("n2", b"X")


@pytest.mark.parametrize("prefix", [b"", b"AB", b"C"])
def test_a_prefix_must_be_one_unused_byte(prefix):
    router = PeerRouter(fail)
    router.register(b"C", fail)
    with pytest.raises(ValueError, match="prefix"):
        router.register(prefix, fail)


def test_there_is_only_one_default_handler():
    router = PeerRouter(fail)
    router.register_default(fail)
    with pytest.raises(ValueError, match="already registered"):
        router.register_default(fail)


def test_only_a_malformed_message_closes_the_link(contained):
    events, failures = GroupEvents(), Mock()
    events.message_failed.subscribe(failures)
    events.messages.register(b"A", Mock(side_effect=ProtocolError("malformed")))
    events.messages.register(b"B", fail)
    with pytest.raises(ProtocolError):
        events.messages.dispatch("n2", b"A")
    assert (failures.call_count, contained.reports) == (0, [])
    events.messages.dispatch("n2", b"B")
    assert (failures.call_count, contained.reports) == (1, ["peer"])
