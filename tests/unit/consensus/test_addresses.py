"""Dialling by name when DNS is stale, slow or failing. Every connection here comes from 127.0.0.1."""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftkv.consensus.transport import addresses
from raftkv.consensus.transport.tunnels import TunnelError, TunnelTarget
from tests.unit.consensus.linked import LOOPBACK, Member, members, on_loop

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")
ELSEWHERE = "127.0.0.2"


@pytest.fixture
def dns(monkeypatch):
    """Names that are not in ``answers`` hang until the test ends."""
    state, ended = SimpleNamespace(answers={}, asked=[]), threading.Event()

    def getaddrinfo(name, *_, **__):
        state.asked.append(name)
        if name not in state.answers:
            ended.wait()
        if not state.answers.get(name):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in state.answers[name]]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield state
    ended.set()


@asynccontextmanager
async def called(host=LOOPBACK, routes=()):
    """Yield n1 and n2 once n2, which listens on ``host``, has dialled n1. n1 knows n2 only by name."""
    known = {}
    one = Member("n1", known)
    one.links.address_book.routes = dict(routes)
    async with members(one):
        other = Member("n2", {"n1": one.address})
        other.links.tunnels.serve = lambda *_: asyncio.Protocol()
        await other.links.start(host, 0)
        known["n2"] = f"n2.test:{other.port}"
        try:
            await one.changes.until(lambda: one.inbound)
            yield one, other
        finally:
            await other.links.stop()


async def open_tunnel(member, to):
    node = to.links.me.node_id
    _, writer = await member.links.tunnels.open(TunnelTarget("c1", node, f"{node}.test:{to.port}"), {})
    host = writer.get_extra_info("peername")[0]
    writer.close()
    return host


@pytest.mark.parametrize("at_old_address", ["nothing", "silence", "another node", "another secret"])
@on_loop
async def test_a_stale_address_is_harmless(dns, at_old_address):
    dns.answers["n2.test"] = [ELSEWHERE]
    stranger = Member("n3", {}) if at_old_address == "another node" else Member("n2", {}, secret=b"other")
    async with called() as (one, other):
        with socket.socket() as silent:
            if at_old_address == "silence":
                silent.bind((ELSEWHERE, other.port))
                silent.listen()
            elif at_old_address != "nothing":
                await stranger.links.start(ELSEWHERE, other.port)
            await one.linked("n2")
            assert await open_tunnel(one, other) == LOOPBACK
        await stranger.links.stop()
    assert not stranger.inbound + stranger.gate.seen + one.gate.refusals


@on_loop
async def test_the_name_is_preferred_to_the_address_of_a_gateway(dns, monkeypatch):
    monkeypatch.setattr(addresses, "STAGGER_S", 60)
    dns.answers["n2.test"] = ["127.0.0.3", ELSEWHERE]
    async with called(ELSEWHERE) as (one, other):
        await one.linked("n2")
        other.links.drop("n1")
        await one.changes.until(lambda: one.inbound.count(("n2", True)) == 2)
        assert one.links.address_book.host_of("n2") == await open_tunnel(one, other) == ELSEWHERE


@on_loop
async def test_a_route_is_never_bypassed(dns):
    dns.answers["n2.test"] = [ELSEWHERE]
    async with called(routes={"n2": "n2.test:1"}) as (one, other):
        with pytest.raises(TunnelError, match="connection refused"):
            await open_tunnel(one, other)
        assert not one.links.address_book.host_of("n2")


@on_loop
async def test_the_error_is_that_of_the_name(dns):
    dns.answers["n2.test"] = []
    async with called(ELSEWHERE) as (one, other):
        with pytest.raises(TunnelError, match="Name or service not known"):
            await open_tunnel(one, other)


@on_loop
async def test_hanging_lookups_delay_no_other(dns):
    dns.answers["n1.test"] = [LOOPBACK]
    one, other = Member("n1", {}), Member("n2", {f"x{number}": f"x{number % 40}.test:1" for number in range(80)})
    one.links.tunnels.serve = lambda *_: asyncio.Protocol()
    async with members(one, other):
        assert await open_tunnel(other, one) == LOOPBACK
        assert len(dns.asked) == len(set(dns.asked))
