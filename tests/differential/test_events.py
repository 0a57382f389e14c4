"""Keyspace notifications for random commands match those of Redis."""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from random import Random

import pytest

from chaos.fuzz.spilling import EagerTier
from raftkv.commands.registry import Context, lookup
from raftkv.errors import RaftKVError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.watches import Watches
from raftkv.store.keyspace import Keyspace
from tests.differential.groups import GROUPS, NEWER_GROUPS, STREAMS
from tests.differential.harness import oracle_ports
from tests.integration.wire import Wire
from tests.repetition import in_soak, scaled

EXCLUDED = frozenset({b"SPOP", b"EVALSHA", b"BITFIELD"})
"""Excluded commands: SPOP is random, EVALSHA runs no script here, and Redis emits no event when BITFIELD only extends a
string.
"""
SEEDS = (range(1), in_soak(range(1, 3 + scaled(3))))
PLAIN_STREAMS = replace(
    STREAMS,
    templates=(
        *("XADD <key> <new> <field> <value>",) * 4,
        "XDEL <key> <id>+",
        "XTRIM <key> MAXLEN <count>",
        "XSETID <key> <id>",
        "XACK <key> <group> <id>",
        "XGROUP CREATE <key> <group> 0 MKSTREAM",
        "XGROUP SETID <key> <group> 0",
        "XGROUP DESTROY <key> <group>",
        "DEL <key>",
        "XGROUP CREATECONSUMER <key> <group> <consumer>",
        "XGROUP DELCONSUMER <key> <group> <consumer>",
    ),
)
"""Stream commands without implicit trimming or consumer creation, for which raftkv emits no events."""


@pytest.fixture(scope="module")
def port_of(tmp_path_factory):
    with oracle_ports(tmp_path_factory.mktemp("redis")) as found:
        yield found


class Subject:
    def __init__(self, version, *, tiered):
        self.keyspace, self.emitted, self.db, self.version = Keyspace(), [], 0, version
        events = KeyspaceNotifier(
            lambda: self.keyspace,
            lambda _, event, db, key: self.emitted.append((event, db, key)),
            reports_new_keys=True,
        )
        Watches(self.keyspace, [events]).update_hooks()
        self.events, self.tier = events, EagerTier() if tiered else None

    def run(self, argv):
        if argv[0].upper() == b"SELECT":
            self.db = int(argv[1])
            return []
        self.emitted.clear()
        if self.tier is not None:
            self.tier.spill(self.keyspace)
        context = Context(self.keyspace, self.db, 1, version=self.version)
        self.events.begin()
        with contextlib.suppress(RaftKVError):
            lookup(argv).function(context, argv)
        self.events.end(context, argv)
        return list(self.emitted)


def drain_events(listener, client):
    """Return the events that Redis has published since the last call."""
    client.do(b"PUBLISH", b"end", b"")
    found = []
    while (message := [item[1] for item in listener.read()[1]])[2] != b"end":
        found.append((message[2].removeprefix(b"__keyevent@").partition(b"__:"), message[3]))
    return [(event, int(db), key) for (db, _, event), key in found]


@pytest.mark.parametrize(
    "group",
    [
        pytest.param(PLAIN_STREAMS if group is STREAMS else group, id=group.name, marks=group.oracle.required)
        for group in (*GROUPS, *NEWER_GROUPS)
        if group.compares_events
    ],
)
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_keyspace_events_match_redis(group, port_of, seeds):
    port = port_of(group.oracle)
    with Wire(port) as client, Wire(port) as listener:
        client.do("CONFIG", "SET", "notify-keyspace-events", "EAn")
        listener.do("PSUBSCRIBE", "*")
        for seed in seeds:
            client.do("FLUSHALL")
            client.do("SELECT", 0)
            subject, tiered = Subject(group.version, tiered=False), Subject(group.version, tiered=True)
            subject.keyspace.now_ms = tiered.keyspace.now_ms = time.time_ns() // 1_000_000
            events = 0
            for argv in group.generate(Random(f"{group.name}/{seed}"), 300):
                if argv and argv[0].upper() not in EXCLUDED:
                    client.do(*argv)
                    expected = drain_events(listener, client)
                    assert subject.run(argv) == expected, (seed, argv)
                    assert tiered.run(argv) == expected, (seed, argv, "with cold values")
                    events += len(expected)
            assert events > 20
