"""The proxy's choice of protocol for FT.SEARCH during a rolling upgrade."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode
from raftkv.server.proxy import spanning
from raftkv.server.proxy.router import decode
from raftkv.versions import V9, V10
from tests.unit.commands.json_nodes import Node, to_argv


@pytest.mark.parametrize(
    ("versions", "protocols"),
    [((V9, V10), [b"_PARTIAL"]), ((V10, V9), [b"_SHARD_ROWS", b"_PARTIAL"]), ((V10, V10), [b"_SHARD_ROWS"])],
)
def test_shards_of_both_versions_answer_together(monkeypatch, versions, protocols):
    shards, asked = [(Node(), version) for version in versions], []
    for n, (shard, _) in enumerate(shards):
        shard.apply("FT.CREATE idx SCHEMA n NUMERIC", f"HSET k{n} n {n}", version=V9)

    async def read_all_slots(_router, _sender, argv):
        asked.append(argv[-1])
        return dict(enumerate(decode(encode(shard.apply(argv, version=version)[0], 3)) for shard, version in shards))

    monkeypatch.setattr(spanning, "_read_all_slots", read_all_slots)
    machine = StateMachine()
    machine.cluster_version = versions[0]
    router = SimpleNamespace(node=SimpleNamespace(machine=machine, cursors=None))
    handler = spanning.spanning_handler("FT.SEARCH", eventual=False)
    reply = asyncio.run(handler(router, SimpleNamespace(user="default"), to_argv("FT.SEARCH idx * SORTBY n DESC")))
    assert (reply.resp2, asked) == ([2, b"k1", {b"n": b"1"}, b"k0", {b"n": b"0"}], protocols)
