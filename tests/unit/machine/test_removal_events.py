"""A notifier that observes only removals emits the same expiry and eviction events as one that observes every command."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands.events import EVICTED, EXPIRED
from raftkv.machine import expiry
from raftkv.machine.batch import TXN, encode_group, header
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ANY, ceiling_group, evict_group, full_group
from raftkv.machine.shards.transfer import expire_slots
from raftkv.server.pubsub.notifications import Notifications
from raftkv.store.slots import SLOTS
from raftkv.versions import LATEST, V3
from tests.unit.server.test_memory import commands

LINES = """SET k v PX n|SET k v PX n|SET k v PX n|SET k v|DEL k|PEXPIRE k n|PEXPIRE k 0|PERSIST k|HSET k f v|RPUSH k v|LPOP k
HPEXPIRE k n FIELDS 1 f|RENAME k k|MOVE k 1|SWAPDB 0 1|SETRANGE k 3000 v|EVAL redis.call('PSETEX',KEYS[1],2,1) 1 k""".replace(
    "\n", "|"
).split("|")


class Node:
    def __init__(self, *, removals_only):
        self.machine = machine = StateMachine(collect_replies=False)
        self.events = []
        notifier = KeyspaceNotifier(lambda: machine.keyspace, self._notify)
        machine.observe(notifier, wanted=True, removals_only=removals_only)

    def _notify(self, kind, *event):
        if kind in {EXPIRED, EVICTED}:
            self.events.append((self.machine.index, kind, *event))


def random_group(rng):
    def word(kind):
        return {"k": f"k{rng.randrange(30)}", "n": str(rng.randint(1, 9))}.get(kind, kind)

    database, draw = rng.randrange(2), rng.random()
    if draw < 0.1:
        return evict_group(database, [word("k").encode() for _ in range(8)], 0, expiring=draw < 0.05)
    if draw < 0.13:
        return ceiling_group(0, 1000, ANY)
    group = commands(*(" ".join(map(word, rng.choice(LINES).split())) for _ in range(rng.randint(1, 12))))
    return group._replace(database=database, kind=TXN if draw > 0.8 else group.kind)


@pytest.mark.parametrize("version", [V3, LATEST])
def test_both_kinds_of_observer_see_the_same_removals(monkeypatch, version):
    monkeypatch.setattr(expiry, "WORK_PER_ENTRY", 4)  # leaves a backlog, which commands then meet
    rng, nodes = Random(version), [Node(removals_only=False), Node(removals_only=True)]
    for index in range(1, 600):
        entry = header(2 * index, version) + encode_group(random_group(rng))
        for node in nodes:
            node.machine.apply(index, entry)
    for node in nodes:
        keyspace = node.machine.keyspace
        lines = ceiling_group(0, None), full_group(full=False), commands("SET last v PX 1")
        node.machine.apply(600, header(1200, version) + b"".join(map(encode_group, lines)))
        keyspace.now_ms += 100
        expire_slots(keyspace, range(SLOTS), node.machine.runner.report_removed)
    assert nodes[0].events == nodes[1].events
    assert {event[1] for event in nodes[1].events} == {EXPIRED, EVICTED}
    assert (600, EXPIRED, b"expired", 0, b"last") in nodes[1].events


@pytest.mark.parametrize(
    ("classes", "sees_commands"), [("Ex", False), ("Kxe", False), ("Exh", True), ("Exn", True), ("KA", True)]
)
def test_only_events_of_commands_take_writes_off_the_fast_path(classes, sees_commands):
    machine = StateMachine()
    notifications = Notifications(machine, None)
    for chosen in ("KEA", "Ex", classes):
        notifications.apply_settings(type("Settings", (), {"notify_keyspace_events": chosen}))
    assert bool(machine.runner.observers) == (machine.keyspace[0].key_filter is not None) == sees_commands
    assert bool(machine.runner.removal_observers) != sees_commands
