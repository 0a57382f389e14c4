"""Test members with links on real sockets that record their events, and a dialler that can send false handshakes."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import struct
import time
from functools import wraps
from random import Random

import uvloop

from raftkv.consensus.membership.incarnation import NO_ANCESTRY
from raftkv.consensus.transport.links import MAGIC, PROTOCOL_VERSION, Links, NodeIdentity
from raftkv.consensus.transport.messages import encode
from raftkv.util.secret_files import RotatingSecret

LOOPBACK = "127.0.0.1"
UNREACHABLE = f"{LOOPBACK}:1"
SECRET = b"secret"
WAIT_S = 20
LARGE_BYTES = 32 * 1024 * 1024
NESTED = b"[" * 2000 + b"]" * 2000
"""Nested too deeply for json up to Python 3.12. From 3.13 it parses as a list, which is not an object."""


def on_loop(test):
    """Run a coroutine as a test, with a timeout."""

    @wraps(test)
    def run(*args, **kwargs):
        uvloop.run(asyncio.wait_for(test(*args, **kwargs), WAIT_S))

    return run


class Changes:
    """Lets a test wait until a condition holds, re-checking it after each event."""

    def __init__(self):
        self._changed = asyncio.Event()

    def note(self):
        self._changed.set()

    async def until(self, holds):
        while not holds():
            self._changed.clear()
            await self._changed.wait()


class FakeAdmission:
    """Admits every peer whose disk id is not in ``verdicts``."""

    def __init__(self):
        self.verdicts, self.refusals, self.seen, self.voter_configuration_index = {}, [], [], 7

    ancestry = NO_ANCESTRY

    def revoke_handshake(self, peer):
        pass

    def on_handshake(self, peer, disk, address, index, former, _ancestry):
        assert index in {0, 7}  # the peer's reported index, or 0 if it sent none
        verdict = self.verdicts.get(disk, "")
        if not verdict:
            self.seen.append((peer, disk, address, *former))
        return verdict

    def on_refused(self, peer, reason):
        self.refusals.append((peer, reason))


class Member:
    """The links of one node, with a record of all their events."""

    def __init__(self, node_id, addresses, *, cluster="c1", boot="", secret=SECRET):
        self.changes = Changes()
        self.reports, self.warnings, self.messages, self.applications, self.up = [], [], [], [], {}
        me = NodeIdentity(
            cluster, node_id, boot or f"boot-{node_id}", f"client-{node_id}", f"http-{node_id}", disk=f"disk-{node_id}"
        )
        self.gate, self.secret = FakeAdmission(), RotatingSecret(tuple(secret.decode().split()))
        self.links = Links(me, {}, self.secret, Random(node_id), self, time.monotonic)
        self.links.admission = self.gate
        self.links.set_members(addresses)
        self.links.on_message = lambda *item: self._noted(self.messages, item)
        self.links.on_application = lambda *item: self._noted(self.applications, item)
        self.links.on_link = self._linked
        self.inbound = []
        self.links.on_inbound = lambda *item: self._noted(self.inbound, item)
        inbound_lost = self.links.inbound_lost
        self.links.inbound_lost = lambda *item: (inbound_lost(*item), self.changes.note())

    def _noted(self, where, what):
        where.append(what)
        self.changes.note()

    def info(self, event, /, **fields):
        self._noted(self.reports, (event, fields))

    def warning(self, event, /, **fields):
        self.warnings.append(event)
        self.info(event, **fields)

    def _linked(self, peer, up):
        self.up[peer] = up
        self.changes.note()

    @property
    def port(self):
        return self.links._server.sockets[0].getsockname()[1]

    @property
    def address(self):
        return f"{LOOPBACK}:{self.port}"

    async def reported(self, text):
        await self.changes.until(lambda: any(text in fields.get("error", "") for _, fields in self.reports))

    async def linked(self, peer, up=True):
        await self.changes.until(lambda: self.up.get(peer) == up)


@contextlib.asynccontextmanager
async def members(*them):
    """Start the members one after another, on ephemeral ports."""
    try:
        for item in them:
            await item.links.start(LOOPBACK, 0)
        yield
    finally:
        for item in them:
            await item.links.stop()


def acceptor(**options):
    """Return a member that knows n2 but can never reach it."""
    return Member("n1", {"n2": UNREACHABLE}, **options)


class Dialler:
    """An independent implementation of the dialler's handshake, whose fields a test can falsify."""

    def __init__(self, port, secret=SECRET, **lies):
        self.port, self.secret = port, secret
        self.hello = {
            "version": PROTOCOL_VERSION,
            "cluster": "c1",
            "node": "n2",
            "to": "n1",
            "boot": "b2",
            "client": "c:1",
            "http": "h:1",
            "nonce": "aa" * 32,
        } | lies

    async def dial(self):
        self.reader, self.writer = await asyncio.open_connection(LOOPBACK, self.port)
        return self

    async def introduce(self, magic=MAGIC):
        await self.dial()
        self.writer.write(magic + packed(self.hello))
        answer = await self.read_frame()
        if "error" in answer:
            return answer
        text = f"dialler\0c1\0{self.hello['nonce']}\0{answer['nonce']}".encode()
        self.writer.write(packed({"proof": hmac.new(self.secret, text, "sha256").hexdigest()}))
        return await self.read_frame()

    async def read_frame(self):
        (length,) = struct.unpack("!I", await self.reader.readexactly(4))
        return json.loads(await self.reader.readexactly(length))

    async def ended(self):
        """Wait until the other side closes."""
        with contextlib.suppress(ConnectionError):
            while await self.reader.read(1 << 16):
                pass
        self.writer.close()


def packed(value):
    body = json.dumps(value).encode() if not isinstance(value, bytes) else value
    return struct.pack("!I", len(body)) + body


def frame(message):
    return b"".join(encode(message))


@contextlib.asynccontextmanager
async def pair(*, secrets=(SECRET, SECRET), **second):
    """Yield two members that dial each other, and n1's address map for n2, filled in once both are listening."""
    to_first, to_second = {"n1": UNREACHABLE}, {"n2": UNREACHABLE}
    member, other = Member("n1", to_second, secret=secrets[0]), Member("n2", to_first, secret=secrets[1], **second)
    async with members(member, other):
        to_first["n1"], to_second["n2"] = member.address, other.address
        yield member, other, to_second
