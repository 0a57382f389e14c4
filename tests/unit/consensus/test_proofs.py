"""Nodes connect if they share a value of the peer secret."""

from __future__ import annotations

import asyncio
from itertools import product

import pytest

from raftkv.consensus.transport.tunnels import TunnelError, TunnelTarget
from raftkv.util.secret_files import EXTRA_VALUES_MAX
from tests.unit.consensus.linked import Dialler, acceptor, members, on_loop, pair

STAGES = [b"old", b"old new", b"new old", b"new"]
LONGEST = b" ".join(b"%d" % number for number in range(EXTRA_VALUES_MAX)) + b" new"


@pytest.mark.parametrize("secrets", [*product(STAGES, STAGES), (LONGEST, b"new")])
@on_loop
async def test_links_and_tunnels_need_one_common_value(secrets):
    async with pair(secrets=secrets) as (one, other, _):
        one.links.tunnels.serve = lambda *_: asyncio.Protocol()
        opening = other.links.tunnels.open(TunnelTarget("c1", "n1", one.address), {})
        if set(secrets[0].split()) & set(secrets[1].split()):
            (await opening)[1].close()
            await one.linked("n2")
            await other.linked("n1")
            assert not one.warnings + other.warnings
        else:
            with pytest.raises(TunnelError, match="peer secret differs"):
                await opening
            await one.reported("peer secret differs")
            assert not one.inbound + other.inbound


@on_loop
async def test_a_dropped_value_is_refused_from_the_next_handshake():
    member = acceptor(secret=b"new old")
    async with members(member):
        for values, says in ((("new", "old"), "'ok'"), (("new",), "peer secret differs")):
            member.secret.values = values
            for key, expected in ((b"old", says), (b"", "peer secret differs")):
                dialler = Dialler(member.port, key)
                assert expected in str(await dialler.introduce())
                dialler.writer.close()
