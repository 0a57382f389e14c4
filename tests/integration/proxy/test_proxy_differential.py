"""The proxy port answers random commands as an unsharded cluster does, while their slots move."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from raftkv.commands.registry import lookup
from raftkv.errors import CommandError
from raftkv.store.slots import key_slot
from tests.differential.groups import GROUPS
from tests.differential.harness import replies_match, report
from tests.differential.resp import Connection
from tests.integration.proxy.test_proxy_changes import repeating

PIPELINE = 25
UNLIKE = {b"FLUSHDB", b"FLUSHALL", b"SWAPDB", b"SCAN", b"SPOP", b"RANDOMKEY", b"SORT", b"SORT_RO"}
"""Commands that a rebalance refuses, that choose at random, or whose cursors or patterns depend on the slots."""


def is_comparable(argv):
    try:
        return argv[0].upper() not in UNLIKE and len({*map(key_slot, lookup(argv).keys_of(argv))}) <= 1
    except CommandError:
        return argv[0].upper() not in UNLIKE


@pytest.mark.soak
def test_replies_match_an_unsharded_cluster(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    port = make_sharded(1, fsync="no")[0].members[0].client_port
    with closing(Connection(port)) as plain, closing(Connection(sharded.proxy_ports[0][0])) as proxy:
        for number, group in enumerate(GROUPS * 2):
            tag = b"{a}" * (number < len(GROUPS))
            keys = tuple(tag + key for key in group.pools["key"])
            generated = replace(group, pools=group.pools | {"key": keys}).generate(Random(number), 600)
            commands = [*filter(is_comparable, generated)]
            for connection in (plain, proxy):
                connection.request([[b"HELLO", b"%d" % (2 + number % 2)], [b"FLUSHALL"], [b"SELECT", b"0"]])
            with repeating(lambda key=keys[0]: sharded.move_key(key, 1 - sharded.owner(key))):
                for start in range(0, len(commands), PIPELINE):
                    batch = commands[start : start + PIPELINE]
                    for at, pair in enumerate(zip(proxy.request(batch), plain.request(batch), strict=True), start):
                        assert replies_match(commands[at], *pair), report(commands, at, *pair, group.name)
