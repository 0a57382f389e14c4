"""Keyspace notifications for random commands match those of Redis."""

from __future__ import annotations

import contextlib
import shutil
import time
from dataclasses import replace
from random import Random

import pytest

from raftkv.commands.registry import Context, lookup
from raftkv.errors import RaftKVError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.watches import Watches
from raftkv.store.keyspace import Keyspace
from tests.differential.groups import GROUPS, STREAMS
from tests.differential.harness import redis_server
from tests.integration.wire import Wire
from tests.repetition import in_soak, scaled

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
EXCLUDED = frozenset({b"SPOP", b"EVALSHA", b"BITFIELD"})
"""Excluded commands: SPOP is random, EVALSHA runs no script here, and Redis emits no event when BITFIELD only extends a
string.
"""
SEEDS = (range(3), in_soak(range(3, 3 + scaled(3))))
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
def port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as found:
        yield found


class Subject:
    def __init__(self):
        self.keyspace, self.emitted, self.db = Keyspace(), [], 0
        events = KeyspaceNotifier(
            lambda: self.keyspace, lambda _, event, db, key: self.emitted.append((event, db, key))
        )
        Watches(self.keyspace, [events]).update_hooks()
        self.events = events

    def run(self, argv):
        if argv[0].upper() == b"SELECT":
            self.db = int(argv[1])
            return []
        self.emitted.clear()
        context = Context(self.keyspace, self.db, 1)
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
    "group", [PLAIN_STREAMS if group is STREAMS else group for group in GROUPS], ids=lambda group: group.name
)
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_keyspace_events_match_redis(group, port, seeds):
    with Wire(port) as client, Wire(port) as listener:
        client.do("CONFIG", "SET", "notify-keyspace-events", "EA")
        listener.do("PSUBSCRIBE", "*")
        for seed in seeds:
            client.do("FLUSHALL")
            client.do("SELECT", 0)
            subject = Subject()
            subject.keyspace.now_ms = time.time_ns() // 1_000_000
            events = 0
            for argv in group.generate(Random(f"{group.name}/{seed}"), 300):
                if argv and argv[0].upper() not in EXCLUDED:
                    client.do(*argv)
                    expected = drain_events(listener, client)
                    assert subject.run(argv) == expected, (seed, argv)
                    events += len(expected)
            assert events > 20
