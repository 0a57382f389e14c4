r"""Peer links on asyncio: one TCP connection in each direction between each pair of members.

A node sends on the connections that it opened and receives on those that it accepted, so simultaneous dials need no
tie-breaking. Before any consensus frame is read, both sides identify themselves and prove that they know the peer
secret (HMAC-SHA256 over both nonces):

    dialler   "RAFTKV1\n" | u32 length | JSON {version, cluster, to, purpose, nonce} and its :class:`Introduction`
    acceptor  u32 length | JSON {nonce, proof} and its identity, or {error}
    dialler   u32 length | JSON {proof}, and {error, refusal} if it does not admit the acceptor
    acceptor  u32 length | JSON {ok} or {error, refusal}

Any node that knows the secret may connect, even a non-member, because a lagging node does not know the newest members
(consensus.md, fault 7e). :class:`Gate` checks that the peer still has the disk that it joined with.

Nothing is pickled and every length is bounded. A full link drops messages, and Raft retransmits what is still needed.
:mod:`raftkv.consensus.lanes` schedules outgoing frames.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Protocol, cast

from raftkv.config_values import listening_hosts, split_address
from raftkv.consensus.handshake import (
    V3_FLAGS,
    HandshakeError,
    NotAdmittedError,
    pack_message,
    read_message,
    versions_of,
)
from raftkv.consensus.lanes import Outbound
from raftkv.consensus.messages import Application, FrameReader, Message
from raftkv.consensus.wires import Wires
from raftkv.errors import ProtocolError
from raftkv.replicator import Report
from raftkv.tls.mistakes import explain, is_mistake
from raftkv.tls.port import HANDSHAKE_BYTE
from raftkv.versions import LATEST, V1

MAGIC: Final = b"RAFTKV1\n"
PROTOCOL_VERSION: Final = 3
HANDSHAKE_S: Final = 2.0
READ_BYTES: Final = 256 * 1024
LIVENESS: Final = {"TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 5_000}
"""TCP keepalive options in seconds (the last in milliseconds). A machine that loses power never closes its connections.
Without these options, the restarted node would be refused as a duplicate id until the old connection timed out.
"""
REDIAL_MIN_S: Final = 0.05
REDIAL_MAX_S: Final = 1.0
_NODE_ID: Final = re.compile(r"[a-z0-9-]{1,32}")


@dataclass(frozen=True, slots=True)
class Introduction:
    """The identity that a member sends to its peers in the handshake."""

    cluster_id: str
    node_id: str
    boot_id: str
    """A fresh id for every process start, which distinguishes a restart from a second node with the same node id."""
    client_address: str
    http_address: str
    peer_address: str = ""
    """The host:port that other members dial, which may differ from the listening address."""
    disk: str = ""
    """The id of the data directory."""
    former: tuple[str, ...] = ()
    """The disk ids that the data directory had before it was corrupted."""
    version: int = LATEST
    """The highest cluster version that this node supports."""
    version_limit: int = LATEST
    """The highest cluster version that this node allows the cluster to use."""


class Gate(Protocol):
    """Decides which peers may connect. Implemented by :class:`raftkv.consensus.membership.Membership`."""

    def greet(self, peer: str, disk: str, address: str, index: int, former: tuple[str, ...]) -> str: ...
    def refused(self, peer: str, reason: str) -> None: ...
    @property
    def standing(self) -> int: ...


@dataclass(slots=True)
class PeerInfo:
    """The details that a peer reported in its handshake."""

    client_address: str = ""
    http_address: str = ""
    boot_id: str = ""
    peer_address: str = ""
    version: int = 0
    """As in :class:`Introduction`; 0 until the member has connected."""
    version_limit: int = 0
    from_version_1: bool = False


class _Framed(asyncio.Protocol):
    """Decodes the inbound frames of an authenticated peer."""

    def __init__(self, links: Links, peer: str) -> None:
        self._links = links
        self._peer = peer
        self._frames = FrameReader()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        links, peer = self._links, self._peer
        try:
            messages = self._frames.feed(data)
            if not messages:
                links.on_bytes(peer)
            for message in messages:
                if type(message) is Application:
                    links.on_bytes(peer)
                    links.on_application(peer, message.data)
                else:
                    links.on_message(peer, message)
        except ProtocolError as error:
            links.report.warning("peer sent a bad frame", peer=peer, error=error.message)
            if self._transport is not None:
                self._transport.abort()

    def connection_lost(self, _exc: Exception | None) -> None:
        self._links.inbound_lost(self._peer, self)


class Links:
    """Manages all peer connections of one node. Callbacks run on the event loop."""

    def __init__(
        self,
        me: Introduction,
        known: dict[str, str],
        secret: bytes,
        rng: Random,
        report: Report,
    ) -> None:
        """``known`` maps node ids to fallback addresses, in addition to those in the cluster configuration."""
        self.me = me
        self.gate: Gate
        """Must be set before :meth:`start`."""
        self.routes: dict[str, str] = {}
        """Local overrides of the addresses to dial, not shown in any status. Set before :meth:`start`."""
        self.wires = Wires()
        """Opens plain or TLS connections. Set before :meth:`start`."""
        self.cluster_version: Callable[[], int] = lambda: V1
        """Returns the current cluster version. Peers that do not support it are refused."""
        self.from_version_1 = False
        """Passed on to peers: this cluster has had a member of the release that supports only version 1."""
        self._known = known
        self._members: dict[str, str] = {}
        self._secret = secret
        self._rng = rng
        self.report = report
        self.info: dict[str, PeerInfo] = {}
        self._out: dict[str, Outbound] = {}
        self._inbound: dict[str, tuple[str, _Framed, asyncio.StreamWriter]] = {}
        self._refusals: dict[str, int] = {}
        """The number of consecutive refused connection attempts per peer."""
        self._called: dict[str, asyncio.Event] = {}
        """Events that are set when a peer dials this node."""
        self._diallers: dict[str, tuple[str, asyncio.Task[None]]] = {}
        """The dial task per peer, and its purpose: "member", or "back" for a non-member that needs replies."""
        self._callers: set[str] = set()
        """Peers that dialled this node on their own initiative, not just to reply."""
        self._server: asyncio.Server | None = None
        self._refused_last = ""
        self._accepting: set[asyncio.Task[None]] = set()
        self.dropped = 0
        self.on_message: Callable[[str, Message], None] = _ignore
        self.on_application: Callable[[str, bytes], None] = _ignore
        self.on_link: Callable[[str, bool], None] = _ignore
        """Called when the outbound connection to a peer opens or closes."""
        self._severed: set[str] = set()
        """Members from which this node is deliberately partitioned (fault injection)."""
        self.on_inbound: Callable[[str, bool], None] = _ignore
        """Called when the inbound connection from a peer opens or closes. Messages in flight are lost on close."""
        self.on_bytes: Callable[[str], None] = _ignore
        """Called when a peer sends data other than a complete consensus message: a partial frame or
        application data.
        """

    # ------------------------------------------------------------ lifecycle
    async def start(self, host: str, port: int) -> None:
        """Listen and dial the members. Raises OSError when the address is taken."""
        self._server = await asyncio.get_running_loop().create_server(self._arrive, listening_hosts(host), port)
        self.set_members(self._members)

    def set_members(self, members: dict[str, str]) -> None:
        """Set the peers and their addresses. Stop dialling all other nodes, except those that need replies."""
        self._members = members
        if self._server is None:
            return
        for peer in {*self._diallers, *members}:
            self._dial_or_not(peer)

    def _dial_or_not(self, peer: str) -> None:
        """Start or stop dialling ``peer``. Members are dialled, as are non-members that dialled in and need replies."""
        wanted = "member" if peer in self._members else "back" if peer in self._callers else ""
        purpose, task = self._diallers.get(peer, ("", None))
        if wanted == purpose:
            return
        if task is not None:
            task.cancel()
            del self._diallers[peer]
        if not wanted:
            self.info.pop(peer, None)  # if the peer is added again, the new configuration has its address
        else:
            self.info.setdefault(peer, PeerInfo())
            self._called.setdefault(peer, asyncio.Event())
            self._diallers[peer] = (wanted, asyncio.create_task(self._dial_for_ever(peer, wanted)))

    async def stop(self) -> None:
        """Close the listener and all connections."""
        tasks = [*(task for _, task in self._diallers.values()), *self._accepting]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for link in list(self._out.values()):
            link.close()
        for _, _, writer in list(self._inbound.values()):
            writer.close()

    def drop(self, peer: str) -> None:
        """Close both connections with ``peer``, forcing a reconnect and a new handshake."""
        link, inbound = self._out.get(peer), self._inbound.get(peer)
        if link is not None:
            link.close()
        if inbound is not None:
            inbound[2].transport.abort()

    def drop_older(self) -> None:
        """Disconnect peers that do not support the cluster version. The next handshake reports the reason to them."""
        for peer in [peer for peer, info in self.info.items() if info.version < self.cluster_version()]:
            self.drop(peer)

    def sever(self, peers: set[str]) -> None:
        """Block connections with ``peers`` in both directions, until a later call omits them."""
        healed, self._severed = self._severed - peers, peers
        for peer in peers:
            self.drop(peer)
        for peer in healed & self._called.keys():
            self._called[peer].set()

    # ------------------------------------------------------------ out
    def send(self, peer: str, message: Message) -> bool:
        """Queue a message. Return False if there is no link or its buffer is full."""
        link = self._out.get(peer)
        if link is None:
            return False
        sent = link.send(message)
        if not sent and not link.transport.is_closing():
            self.dropped += 1
        return sent

    def send_beside(self, peer: str, message: Message) -> bool:
        """Write a small message from another thread. Return False if the event loop must send it instead."""
        link = self._out.get(peer)
        return link is not None and link.send_beside(message)

    def addresses(self, peer: str) -> list[str]:
        """Return the addresses of ``peer``, best first: from its handshake, the configuration, then the settings."""
        info = self.info.get(peer)
        said = info.peer_address if info is not None else ""
        return list(dict.fromkeys(filter(None, (said, self._members.get(peer, ""), self._known.get(peer, "")))))

    def connected(self, peer: str) -> bool:
        """Return whether the outbound connection to ``peer`` is open."""
        link = self._out.get(peer)
        return link is not None and not link.transport.is_closing()

    def both_ways(self, peer: str) -> bool:
        """Return whether the connections to and from ``peer`` are both open."""
        return peer in self._inbound and self.connected(peer)

    def linked(self, peer: str) -> bool:
        """Return whether either connection with ``peer`` is open, so that :attr:`info` describes its running
        process.
        """
        return peer in self._inbound or self.connected(peer)

    def has_ended(self, peer: str) -> bool:
        """Return whether the process of ``peer`` has exited, judging by refused connections at all its addresses."""
        refusals = self._refusals.get(peer, 0)
        return 0 < len(self.addresses(peer)) <= refusals and peer not in self._inbound

    async def _dial_for_ever(self, peer: str, purpose: str) -> None:
        delay = REDIAL_MIN_S
        last = ""
        attempt = 0
        while True:
            try:
                link = await self._dial(peer, purpose, attempt)
            except (TimeoutError, OSError, asyncio.IncompleteReadError, HandshakeError, ValueError) as error:
                attempt += 1
                last = self._link_refused(peer, error, last)
                called = await self._called_within(peer, delay * (0.5 + self._rng.random()))
                delay = REDIAL_MIN_S if called else min(delay * 2, REDIAL_MAX_S)
                continue
            delay, last = REDIAL_MIN_S, ""
            self._out[peer] = link
            self._refusals.pop(peer, None)
            self.on_link(peer, True)
            try:
                await link.ended
            finally:
                self._out.pop(peer, None)
                link.close()
                self.on_link(peer, False)

    def _link_refused(self, peer: str, error: Exception, last: str) -> str:
        """Record and log a failed dial, unless its error text equals ``last``. Return the error text."""
        self._refusals[peer] = self._refusals.get(peer, 0) + 1 if isinstance(error, ConnectionRefusedError) else 0
        say, text = self.report.info, f"{type(error).__name__}: {error}"
        if isinstance(error, HandshakeError):
            if error.refusal:
                self.gate.refused(peer, error.refusal)
            say, text = say if error.passes else self.report.warning, error.message
        elif is_mistake(error):
            say, text = self.report.warning, explain(error)
        if text != last and not isinstance(error, ConnectionError):
            say("peer link refused", peer=peer, error=text)
        return text

    async def _called_within(self, peer: str, seconds: float) -> bool:
        """Wait before redialling. Return True early if ``peer`` dials in, because it is up and needs replies."""
        called = self._called[peer]
        try:
            async with asyncio.timeout(seconds):
                await called.wait()
        except TimeoutError:
            return False
        called.clear()
        return True

    async def _dial(self, peer: str, purpose: str, attempt: int) -> Outbound:
        if peer in self._severed:
            msg = f"this node is cut off from {peer} (FAULT CUT)"
            raise HandshakeError(msg)
        route = self.routes.get(peer, "")
        addresses = [route] if route else self.addresses(peer)
        if not addresses:
            msg = f"no address of {peer} is known"
            raise HandshakeError(msg)
        address = addresses[attempt % len(addresses)]
        host, port = split_address(address)
        async with asyncio.timeout(HANDSHAKE_S):
            reader, writer = await self.wires.dial(host, port)
            try:
                await self._introduce(peer, purpose, address, reader, writer)
                _tune(writer)
                return Outbound(reader, writer)
            except BaseException:
                writer.close()
                raise

    async def _introduce(
        self, peer: str, purpose: str, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._check_certificate(writer, peer)
        nonce = self._nonce()
        hello = self._hello() | {"version": PROTOCOL_VERSION, "cluster": self.me.cluster_id, "to": peer, "nonce": nonce}
        hello["purpose"] = purpose
        writer.write(MAGIC + pack_message(hello))
        answer = await read_message(reader)
        if answer.get("node") != peer:
            msg = f"{address} is node {answer.get('node')!r}, not {peer!r}"
            raise HandshakeError(msg)
        theirs = str(answer.get("nonce", ""))
        self._check_proof(answer, "acceptor", nonce, theirs)
        proof = {"proof": self._proof("dialler", nonce, theirs)}
        try:
            self._admit(peer, answer)
        except HandshakeError as error:
            verdict = error.verdict if isinstance(error, NotAdmittedError) else ""
            writer.write(pack_message(proof | {"error": error.message, "refusal": verdict}))
            raise
        writer.write(pack_message(proof))
        await read_message(reader, proven=True)

    # ------------------------------------------------------------ in
    def _arrive(self) -> asyncio.Protocol:
        return self.wires.accept(
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(READ_BYTES), self._accept),
            pack_message({"error": "it requires TLS of members (tls_peers), and this node connected without TLS"}),
        )

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._accepting.add(task)
            task.add_done_callback(self._accepting.discard)
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                peer, boot, back = await self._welcome(reader, writer)
        except HandshakeError as error:
            if error.message != self._refused_last:
                self._refused_last = error.message
                say = self.report.info if error.passes else self.report.warning
                say("peer refused", address=str(writer.get_extra_info("peername")), error=error.message)
            verdict = error.verdict if isinstance(error, NotAdmittedError) else ""
            writer.write(pack_message({"error": error.message, "refusal": verdict}))
            writer.close()
            return
        except (TimeoutError, OSError, asyncio.IncompleteReadError, ValueError):
            writer.close()
            return
        except asyncio.CancelledError:  # by stop(); asyncio's streams report a cancelled task as an error of the loop
            writer.close()
            return
        _tune(writer)
        protocol = _Framed(self, peer)
        transport = cast("asyncio.Transport", writer.transport)
        protocol.connection_made(transport)
        old = self._inbound.get(peer)
        if old is not None:
            old[2].transport.abort()
            self.on_inbound(peer, False)
        self._inbound[peer] = (boot, protocol, writer)
        self.on_inbound(peer, True)
        if back:
            self._callers.discard(peer)
        else:
            self._callers.add(peer)
        self._dial_or_not(peer)
        if peer in self._called:
            self._called[peer].set()
        early = bytes(cast("Any", reader)._buffer)
        transport.set_protocol(protocol)
        if early:
            protocol.data_received(early)
        transport.resume_reading()

    async def _welcome(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> tuple[str, str, bool]:
        """Run the acceptor's handshake. Return (node id, boot id, whether the peer dialled only to reply)."""
        magic = await reader.readexactly(len(MAGIC))
        if magic[0] == HANDSHAKE_BYTE:
            msg = "it came with TLS, and this node has tls_peers = no"
            raise HandshakeError(msg)
        if magic != MAGIC:
            msg = "not a raftkv peer (wrong magic); clients use the other port"
            raise HandshakeError(msg)
        hello = await read_message(reader)
        peer, boot = str(hello.get("node")), str(hello.get("boot"))
        self._check_hello(hello, peer, boot)
        self._check_certificate(writer, peer)
        theirs, nonce = str(hello.get("nonce", "")), self._nonce()
        proof = self._proof("acceptor", theirs, nonce)
        writer.write(pack_message(self._hello() | {"nonce": nonce, "proof": proof}))
        answer = await read_message(reader, with_proof=True)
        self._check_proof(answer, "dialler", theirs, nonce)
        if "error" in answer:
            refusal = str(answer.get("refusal", ""))
            self.gate.refused(peer, refusal)
            raise HandshakeError(str(answer["error"]), refusal)
        self._admit(peer, hello)
        writer.write(pack_message({"ok": True}))
        return peer, boot, hello.get("purpose") == "back"

    def _check_hello(self, hello: dict[str, Any], peer: str, boot: str) -> None:
        if hello.get("version") != PROTOCOL_VERSION:
            msg = f"peer protocol version {hello.get('version')!r}, this node speaks {PROTOCOL_VERSION}"
            raise HandshakeError(msg)
        if hello.get("cluster") != self.me.cluster_id:
            msg = (
                f"cluster id {hello.get('cluster')!r}, but node {self.me.node_id!r} belongs to {self.me.cluster_id!r}: data of "
                "another cluster, or of before a recovery, does not mix with it"
            )
            raise HandshakeError(msg)
        if hello.get("to") != self.me.node_id:
            msg = f"meant for node {hello.get('to')!r}, this is {self.me.node_id!r}"
            raise HandshakeError(msg)
        if not _NODE_ID.fullmatch(peer):
            msg = f"{peer[:128]!r} is not a node id"
            raise HandshakeError(msg)
        if peer in self._severed:
            msg = f"{self.me.node_id} is cut off from {peer} (FAULT CUT)"
            raise HandshakeError(msg)
        if peer == self.me.node_id:
            msg = f"node id {peer!r} is this node's own: two nodes were started with the same --id"
            raise HandshakeError(msg)
        old = self._inbound.get(peer)
        if old is not None and old[0] != boot and not old[2].transport.is_closing():
            msg = f"another process is connected as node {peer!r}: two nodes were started with the same --id"
            raise HandshakeError(msg)

    def inbound_lost(self, peer: str, protocol: _Framed) -> None:
        """Handle the closing of an inbound connection."""
        current = self._inbound.get(peer)
        if current is not None and current[1] is protocol:
            del self._inbound[peer]
            self._callers.discard(peer)
            self.on_inbound(peer, False)
            self._dial_or_not(peer)

    # ------------------------------------------------------------ proof
    def _hello(self) -> dict[str, Any]:
        me = self.me
        return {
            "node": me.node_id, "boot": me.boot_id, "client": me.client_address, "http": me.http_address,
            "peer": me.peer_address, "disk": me.disk, "configuration": self.gate.standing,
            "former": me.former, "speaks": V3_FLAGS, "supports": me.version, "limit": me.version_limit,
            "from_version_1": self.from_version_1,
        }  # fmt: skip

    def _check_certificate(self, writer: asyncio.StreamWriter, peer: str) -> None:
        if doubt := self.wires.doubt(writer, peer):
            raise HandshakeError(doubt)

    def _nonce(self) -> str:
        return f"{self._rng.getrandbits(256):064x}"

    def _proof(self, side: str, dialler_nonce: str, acceptor_nonce: str) -> str:
        text = f"{side}\0{self.me.cluster_id}\0{dialler_nonce}\0{acceptor_nonce}".encode()
        return hmac.new(self._secret, text, "sha256").hexdigest()

    def _check_proof(self, answer: dict[str, Any], side: str, dialler_nonce: str, acceptor_nonce: str) -> None:
        expected = self._proof(side, dialler_nonce, acceptor_nonce)
        if not hmac.compare_digest(str(answer.get("proof", "")).encode(), expected.encode()):
            msg = "the peer secret differs: set the same peer_secret on every node"
            raise HandshakeError(msg)

    def _admit(self, peer: str, hello: dict[str, Any]) -> None:
        """Record an authenticated peer's details. Raises HandshakeError if its disk id or version is not accepted."""
        client, http, boot, address, disk = (
            str(hello.get(name, "")) for name in ("client", "http", "boot", "peer", "disk")
        )
        index = hello.get("configuration")
        former = tuple(map(str, said)) if isinstance(said := hello.get("former"), list) else ()
        verdict = self.gate.greet(peer, disk, address, index if isinstance(index, int) else 0, former)
        if verdict:
            raise NotAdmittedError(peer, verdict)
        version, limit = versions_of(hello)
        self.info[peer] = PeerInfo(client, http, boot, address, version, limit, hello.get("from_version_1") is True)
        if version < (needed := self.cluster_version()):
            msg = f"node {peer!r} supports cluster version {version}, and this cluster is at {needed}: upgrade {peer}"
            raise HandshakeError(msg)


def _tune(writer: asyncio.StreamWriter) -> None:
    raw = writer.get_extra_info("socket")
    if raw is not None:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in LIVENESS.items():
            if hasattr(socket, name):  # Linux
                raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _ignore(*_: object) -> None:
    return None
