"""Peer links on real sockets: delivery, reconnection, and what a full link drops."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from unittest.mock import Mock

import pytest
import uvloop

from raftkv.consensus.transport import lanes as lanes_module
from raftkv.consensus.transport.links import MAGIC, PeerInfo
from raftkv.consensus.transport.messages import AppendEntries, Application, Heartbeat, TermNotice, Vote
from raftkv.versions import V9, V10
from tests.unit.consensus.linked import (
    LARGE_BYTES,
    LOOPBACK,
    UNREACHABLE,
    WAIT_S,
    Member,
    acceptor,
    frame,
    members,
    on_loop,
    pair,
)


@on_loop
async def test_two_members_connect_and_exchange_messages_in_order():
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        assert one.links.both_ways("n2")
        sent = [Vote(1), Application(b"x" * 300_000), Heartbeat(2, 3, 0), Application(b""), TermNotice(4)]
        assert all(one.links.send("n2", message) for message in sent)
        assert other.links.send("n1", Vote(9))
        await other.changes.until(lambda: len(other.messages) == 3 and len(other.applications) == 2)
        await one.changes.until(lambda: one.messages)
        assert other.messages == [("n1", Vote(1)), ("n1", Heartbeat(2, 3, 0)), ("n1", TermNotice(4))]
        assert other.applications == [("n1", b"x" * 300_000), ("n1", b"")]
        assert one.messages == [("n2", Vote(9))]
        assert (one.links.info["n2"].client_address, one.links.info["n2"].http_address) == ("client-n2", "http-n2")
        assert (other.links.info["n1"].client_address, other.links.info["n1"].boot_id) == ("client-n1", "boot-n1")


@pytest.mark.parametrize("version", [V9, V10])
@on_loop
async def test_only_peers_that_know_pings_get_them_and_a_ping_is_no_sign_of_life(version):
    async with pair() as (one, other, _):
        other.links.me = replace(other.links.me, version=version, version_limit=version)
        signs, on_pong = [], other.links.round_trips.on_pong
        other.links.on_bytes = signs.append
        other.links.round_trips.on_pong = lambda *pong: (on_pong(*pong), other.changes.note())
        one.links.round_trips.ping = Mock(wraps=one.links.round_trips.ping)
        await asyncio.gather(one.linked("n2"), other.changes.until(lambda: other.links.round_trips.seconds))
        assert other.links.round_trips.seconds["n1"] > 0
        assert one.links.round_trips.ping.called == (version == V10)
        assert (signs, other.messages, one.messages) == ([], [], [])
        await one.links.stop()
        await other.linked("n1", up=False)
        assert other.links.round_trips.seconds == {}


@on_loop
async def test_a_peers_clock_is_known_before_its_first_vote():
    async with pair() as (one, other, _):
        loop = asyncio.get_running_loop()
        clocks = loop.create_future()
        other.links.wall_ms = lambda: 10**12
        other.links.on_link = lambda peer, _up: loop.call_soon(other.links.send, peer, Vote(1))
        one.links.on_message = lambda peer, _vote: clocks.set_result(one.links.clocks.estimates_ms([peer]))
        assert await asyncio.wait_for(clocks, WAIT_S) == [pytest.approx(10**12, abs=1000 * WAIT_S)]


@on_loop
async def test_part_of_a_frame_and_packets_out_of_order_are_reported(monkeypatch):
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.changes.until(lambda: other.links.both_ways("n1")))
        assert not other.links.is_recovering("n1")
        assert not other.links.is_recovering("n9")
        monkeypatch.setattr("raftkv.consensus.transport.links.out_of_order_packets", lambda _writer: 3)
        assert [other.links.is_recovering("n1") for _ in range(2)] == [True, False]
        partial = asyncio.get_running_loop().create_future()
        other.links.on_partial_frame = lambda peer: partial.done() or partial.set_result(peer)
        assert one.links.send("n2", Application(b"x" * LARGE_BYTES))
        assert await partial == "n1"


@on_loop
async def test_a_broken_link_is_reported_and_redialled():
    async with pair() as (one, other, _):
        await one.linked("n2")
        one.links._out["n2"].transport.abort()
        assert not one.links.send("n2", Vote(1))
        await one.linked("n2", up=False)
        await one.linked("n2")
        assert one.links.send("n2", Vote(2))
        await other.changes.until(lambda: other.messages)
        assert other.messages == [("n1", Vote(2))]


@on_loop
async def test_a_break_in_one_direction_is_reported_at_the_receiving_end():
    async with pair() as (one, other, to_second):
        await one.changes.until(lambda: one.links.both_ways("n2"))
        await other.changes.until(lambda: other.links.both_ways("n1"))
        to_second["n2"] = UNREACHABLE
        other.links.info["n1"] = one.links.info["n2"] = PeerInfo()
        one.links._out["n2"].close()
        await other.changes.until(lambda: ("n1", False) in other.inbound)
        assert other.links.connected("n1")
        assert not other.links.both_ways("n1")
        assert ("n2", False) not in one.inbound


@on_loop
async def test_a_restarted_member_reconnects_with_its_new_boot_id():
    async with pair() as (one, other, to_second):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        await other.links.stop()
        await one.linked("n2", up=False)
        async with asyncio.timeout(WAIT_S):
            while not one.links.has_exited("n2"):  # noqa: ASYNC110 -- there is no event to wait for
                await asyncio.sleep(0.01)
        again = Member("n2", {"n1": one.address}, boot="second life")
        async with members(again):
            to_second["n2"] = again.address
            await asyncio.gather(one.linked("n2"), again.linked("n1"))
            assert one.links.info["n2"].boot_id == "second life"
            assert not one.links.has_exited("n2")


@on_loop
async def test_a_secret_that_differs_is_refused_by_both_sides():
    async with pair(secrets=(b"one", b"other")) as (one, other, _):
        await asyncio.gather(one.reported("the peer secret differs"), other.reported("the peer secret differs"))
        assert not one.links.send("n2", Vote(1))
        assert not one.up


@on_loop
async def test_another_cluster_is_refused_and_told_why():
    async with pair(cluster="c2") as (one, other, _):
        await asyncio.gather(
            one.reported("cluster id 'c2', but node 'n1' belongs to 'c1'"),
            other.reported("cluster id 'c2', but node 'n1' belongs to 'c1'"),
        )
        assert not other.up


@on_loop
async def test_an_unknown_node_is_admitted_and_dialled_back_at_its_address():
    member, stranger = Member("n1", {}), Member("n9", {"n1": UNREACHABLE})
    async with members(member, stranger):
        stranger.links.me = replace(stranger.links.me, peer_address=stranger.address)
        stranger.links.set_members({"n1": member.address})
        await asyncio.gather(member.linked("n9"), stranger.linked("n1"))
        assert set(member.gate.seen) == {("n9", "disk-n9", stranger.address)}
        stranger.links.set_members({})
        await member.linked("n9", up=False)
        assert "n9" not in member.links.info, "what it said of itself is forgotten with it"


@on_loop
async def test_a_route_overrides_every_other_address():
    async with pair() as (one, other, to_second):
        one.links.address_book.routes, to_second["n2"] = {"n2": other.address}, UNREACHABLE
        await one.linked("n2")


@on_loop
async def test_the_handshake_carries_former_disk_ids():
    async with pair() as (one, other, _):
        one.links.me = replace(one.links.me, disk="d3", former=("d1", "d2"))
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        one.links.drop("n2")
        await asyncio.gather(one.linked("n2", up=False), other.linked("n1", up=False))
        await one.linked("n2")
        assert ("n1", "d3", "", "d1", "d2") in other.gate.seen


@on_loop
async def test_dropped_links_are_reopened():
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        one.links.drop("n2")
        await asyncio.gather(one.linked("n2", up=False), other.linked("n1", up=False))
        await asyncio.gather(one.linked("n2"), other.linked("n1"))


@on_loop
async def test_stopping_during_a_handshake_logs_no_event_loop_error():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context))
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        reader, writer = await asyncio.open_connection(*one.address.split(":"))
        writer.write(MAGIC)
        async with asyncio.timeout(5):
            while not one.links._accepting:  # noqa: ASYNC110 -- there is no event to wait for
                await asyncio.sleep(0.001)
        await one.links.stop()
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        writer.close()
    assert errors == []


@on_loop
async def test_a_foreign_disk_is_refused_and_its_node_is_notified():
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        one.gate.verdicts["disk-n2"] = "foreign disk"
        one.links._out["n2"].transport.abort()
        one.links._inbound["n2"][2].transport.abort()
        await other.reported("is not part of the cluster: foreign disk")
        assert other.gate.refusals[-1] == ("n1", "foreign disk")
        assert not one.gate.refusals
        for member in (one, other):  # regardless of which side dialled
            assert {"peer refused", "peer link refused"} & set(member.warnings)
        assert not any("rotocol error" in fields.get("error", "") for _, fields in one.reports + other.reports)
        assert not one.links.connected("n2")


@on_loop
async def test_waiting_for_readmission_logs_no_warning():
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        one.gate.verdicts["disk-n2"] = "repairing"
        one.links._out["n2"].transport.abort()
        one.links._inbound["n2"][2].transport.abort()
        await asyncio.gather(*(member.reported("replaces a damaged one") for member in (one, other)))
        assert not one.warnings + other.warnings


@on_loop
async def test_a_member_that_moved_is_found_where_the_settings_say():
    member, other = Member("n1", {}), Member("n2", {})
    async with members(member, other):
        member.links._known["n2"] = other.address
        member.links.set_members({"n2": UNREACHABLE})
        await member.linked("n2")


# ------------------------------------------------------------------ bounds
@on_loop
async def test_a_full_link_drops_and_counts_messages(monkeypatch):
    monkeypatch.setattr(lanes_module, "BUFFER_BYTES_MAX", 100_000)
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))
        _, protocol, _ = other.links._inbound["n1"]
        protocol._transport.pause_reading()
        message = Application(b"x" * 50_000)
        sent = 0
        while one.links.send("n2", message):
            sent += 1
        assert one.links.dropped == 1
        link = one.links._out["n2"]
        assert link.queued_bytes + link.transport.get_write_buffer_size() <= 100_000 + len(frame(message))
        assert one.links.connected("n2")
        protocol._transport.resume_reading()
        await other.changes.until(lambda: len(other.applications) == sent)
        assert one.links.send("n2", message)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_heartbeat_overtakes_a_large_entry_on_a_real_connection(run):
    async def check():
        async with asyncio.timeout(WAIT_S), pair() as (one, other, _):
            await asyncio.gather(one.linked("n2"), other.linked("n1"))
            arrived = []
            other.links.on_message = lambda _peer, message: (arrived.append(message), other.changes.note())
            entries = [(b"x" * LARGE_BYTES, 8, 3)]
            assert one.links.send("n2", AppendEntries(3, 1, 7, 7, 3, entries))
            assert one.links.send("n2", AppendEntries(3, 2, 8, 8, 3, [(b"small", 9, 3)]))
            assert one.links.send("n2", Heartbeat(3, 3, 7))
            await other.changes.until(lambda: len(arrived) == 3)
            assert [message.sequence for message in arrived] == [3, 1, 2]
            assert arrived[1].entries == entries

    run(check())


@on_loop
async def test_without_a_link_nothing_is_queued():
    node = acceptor()
    async with members(node):
        assert not node.links.send("n2", Vote(1))
        assert not node.links.connected("n2")
        assert node.links.dropped == 0


@on_loop
async def test_a_port_in_use_is_an_error_of_the_start():
    node, late = acceptor(), acceptor()
    async with members(node):
        with pytest.raises(OSError, match="address already in use"):
            await late.links.start(LOOPBACK, node.port)
