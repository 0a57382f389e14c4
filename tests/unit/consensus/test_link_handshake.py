"""Which peers the link handshake refuses, and the reasons that it reports."""

from __future__ import annotations

import asyncio
import hmac
import struct

import pytest

from raftkv.consensus.transport import links as links_module
from raftkv.consensus.transport.handshake import HANDSHAKE_BYTES_MAX
from raftkv.consensus.transport.links import MAGIC
from raftkv.consensus.transport.messages import Application, Vote
from raftkv.errors import ProtocolError
from tests.unit.consensus.linked import (
    LOOPBACK,
    NESTED,
    SECRET,
    Dialler,
    Member,
    acceptor,
    frame,
    members,
    on_loop,
    packed,
    pair,
)


# ------------------------------------------------------------------ what an acceptor refuses
@pytest.mark.parametrize(
    ("lie", "text"),
    [
        ({"version": 1}, "peer protocol version 1, this node speaks 3"),
        ({"version": None}, "peer protocol version None"),
        ({"cluster": "c2"}, "cluster id 'c2', but node 'n1' belongs to 'c1'"),
        ({"to": "n3"}, "meant for node 'n3', this is 'n1'"),
        ({"node": "n1"}, "node id 'n1' is this node's own: two nodes were started with the same --id"),
        ({"node": "n 9"}, "'n 9' is not a node id"),
        ({"node": ["n2"]}, "is not a node id"),
        ({"secret": b"wrong"}, "the peer secret differs"),
    ],
    ids=str,
)
@on_loop
async def test_an_invalid_peer_is_refused_with_the_reason(lie, text):
    node = acceptor()
    async with members(node):
        dialler = Dialler(node.port, **lie)
        answer = await dialler.introduce()
        assert text in answer["error"]
        await dialler.ended()
        await node.reported(text)
        assert node.messages == []
        assert node.links.info["n2"].boot_id == ""
        assert "wrong" not in str(node.reports)


@on_loop
async def test_a_non_peer_protocol_is_refused():
    node = acceptor()
    async with members(node):
        dialler = Dialler(node.port)
        assert "wrong magic" in (await dialler.introduce(magic=b"GET / HT"))["error"]
        await dialler.ended()


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (struct.pack("!I", HANDSHAKE_BYTES_MAX + 1), "handshake message of 4097 bytes exceeds the limit of 4096"),
        (packed([1, 2]), "handshake message is not an object"),
        (packed(NESTED), "handshake message is "),
        (packed({"error": "go away"}), "go away"),
    ],
)
@on_loop
async def test_a_malformed_handshake_is_refused(sent, text):
    node = acceptor()
    async with members(node):
        dialler = await Dialler(node.port).dial()
        dialler.writer.write(MAGIC + sent)
        assert text in (await dialler.read_frame())["error"]
        await dialler.ended()
        await node.reported(text)


@pytest.mark.parametrize("sent", [packed(b"no json"), packed(b"\xff\xfe"), packed(b"{}")[:5]])
@on_loop
async def test_garbage_or_a_truncated_handshake_closes_the_connection(sent):
    node = acceptor()
    async with members(node):
        dialler = await Dialler(node.port).dial()
        dialler.writer.write(MAGIC + sent)
        dialler.writer.write_eof()
        await dialler.ended()


@on_loop
async def test_an_unfinished_handshake_times_out(monkeypatch):
    monkeypatch.setattr(links_module, "HANDSHAKE_S", 0.05)
    node = acceptor()
    async with members(node):
        dialler = await Dialler(node.port).dial()
        dialler.writer.write(MAGIC)
        await dialler.ended()
        monkeypatch.undo()
        assert await Dialler(node.port).introduce() == {"ok": True}


@on_loop
async def test_a_second_process_with_the_same_id_is_refused_while_the_first_is_connected():
    node = acceptor()
    async with members(node):
        first, second = Dialler(node.port, boot="first"), Dialler(node.port, boot="second")
        assert await first.introduce() == {"ok": True}
        assert "another process is connected as node 'n2'" in (await second.introduce())["error"]
        first.writer.write(frame(Vote(3)))
        await node.changes.until(lambda: node.messages)
        first.writer.close()
        await node.changes.until(lambda: not node.links._inbound)
        assert await Dialler(node.port, boot="second").introduce() == {"ok": True}
        assert node.links.info["n2"].boot_id == "second"


@on_loop
async def test_a_redial_from_the_same_process_replaces_its_old_connection():
    node = acceptor()
    async with members(node):
        old, new = Dialler(node.port), Dialler(node.port)
        assert await old.introduce() == {"ok": True}
        assert await new.introduce() == {"ok": True}
        await old.ended()
        new.writer.write(frame(Vote(3)))
        await node.changes.until(lambda: node.messages)
        assert node.messages == [("n2", Vote(3))]
        assert node.inbound == [("n2", True), ("n2", False), ("n2", True)], "answers on the old one may be lost"


@on_loop
async def test_frames_sent_right_after_the_handshake_are_not_lost():
    node = acceptor()
    async with members(node):
        dialler = await Dialler(node.port).dial()
        dialler.writer.write(MAGIC + packed(dialler.hello))
        answer = await dialler.read_frame()
        text = f"dialler\0c1\0{dialler.hello['nonce']}\0{answer['nonce']}".encode()
        proof = hmac.new(SECRET, text, "sha256").hexdigest()
        dialler.writer.write(packed({"proof": proof}) + frame(Vote(1)) + frame(Application(b"early"))[:-1])
        await node.changes.until(lambda: node.messages)
        assert node.applications == []
        dialler.writer.write(b"y" + frame(Vote(2)))
        await node.changes.until(lambda: len(node.messages) == 2)
        assert node.messages == [("n2", Vote(1)), ("n2", Vote(2))]
        assert node.applications == [("n2", b"early")]


@pytest.mark.parametrize("bad", [b"\0\0\0\0", b"\xff\xff\xff\xff", b"\0\0\0\x01\xee", struct.pack("!IB", 2, 13) + b"x"])
@on_loop
async def test_a_bad_frame_closes_only_its_link(bad):
    node = acceptor()
    async with members(node):
        dialler = Dialler(node.port)
        await dialler.introduce()
        dialler.writer.write(frame(Vote(1)))
        await node.changes.until(lambda: node.messages)
        dialler.writer.write(bad + frame(Vote(2)))
        await dialler.ended()
        assert node.messages == [("n2", Vote(1))]
        assert [event for event, _ in node.reports] == ["peer sent a bad frame"] == node.warnings
        assert await Dialler(node.port).introduce() == {"ok": True}


@on_loop
async def test_an_unreadable_forwarded_batch_closes_its_link_and_is_logged():
    async with pair() as (one, other, _):
        await asyncio.gather(one.linked("n2"), other.linked("n1"))

        def refuse(_peer, data):
            msg = f"parcel of {len(data)} bytes"
            raise ProtocolError(msg)

        other.links.on_application = refuse
        assert one.links.send("n2", Application(b"x" * 7))
        await asyncio.gather(other.reported("parcel of 7 bytes"), one.linked("n2", up=False))
        await one.linked("n2")
        assert one.links.send("n2", Vote(1))
        await other.changes.until(lambda: other.messages)
        assert [event for event, _ in other.reports] == ["peer sent a bad frame"]


# ------------------------------------------------------------------ what a dialler refuses
@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (packed({"node": "n7", "nonce": "x", "proof": "y"}), "is node 'n7', not 'n2'"),
        (packed({"node": "n2", "nonce": "x", "proof": "y"}), "the peer secret differs"),
        (packed({"node": "n2"}), "the peer secret differs"),
        (packed({"error": "no room"}), "no room"),
        (packed({"error": "gone", "refusal": "removed"}), "gone"),
        (packed(NESTED), "handshake message is "),
        (struct.pack("!I", 2**32 - 1), "handshake message of 4294967295 bytes"),
    ],
)
@on_loop
async def test_a_dialler_rejects_an_unauthenticated_acceptor_and_retries(answer, text):
    calls = asyncio.Queue()

    async def impostor(reader, writer):
        await reader.readexactly(len(MAGIC))
        writer.write(answer)
        calls.put_nowait(await reader.read())
        writer.close()

    server = await asyncio.start_server(impostor, LOOPBACK, 0)
    node = Member("n1", {"n2": f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}"})
    async with members(node):
        await node.reported(text)
        for _ in range(2):
            assert b"proof" not in await calls.get()
        assert not node.up
        assert len(node.reports) == 1  # a repeated refusal is logged only once
        assert node.warnings == ["peer link refused"]
        assert not node.gate.refusals, "somebody at its address must not stop this node"
    server.close()
