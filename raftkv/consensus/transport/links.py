r"""Peer links on asyncio: one TCP connection in each direction between each pair of members.

A node sends on the connections that it opened and receives on those that it accepted, so simultaneous dials need no
tie-breaking. Before any consensus frame is read, both sides identify themselves and prove that they know the peer
secret (:mod:`raftkv.consensus.transport.proofs`):

    dialler   "RAFTKV1\n" | u32 length | JSON {version, cluster, to, purpose, nonce} and its :class:`NodeIdentity`
    acceptor  u32 length | JSON {nonce, proof, other_proofs} and its identity, or {error}
    dialler   u32 length | JSON {proof}, and {error, refusal} if it does not admit the acceptor
    acceptor  u32 length | JSON {ok} or {error, refusal}

Any node that knows the secret may connect, even a non-member, because a lagging node does not know the newest members
(consensus.md, fault 7e). :class:`PeerAdmission` checks that the peer still has the disk that it joined with.

Nothing is pickled and every length is bounded. A full link drops messages, and Raft retransmits what is still needed.
:mod:`raftkv.consensus.transport.lanes` schedules outgoing frames, and :mod:`raftkv.consensus.transport.addresses` finds
a peer whose IP address has changed.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from random import Random
from typing import Any, Final, Protocol, cast

from raftkv.consensus.membership.incarnation import Ancestry
from raftkv.consensus.transport.addresses import DIAL_ERRORS, AddressBook, Greeted, TunnelTarget
from raftkv.consensus.transport.connectors import out_of_order_packets, set_socket_options
from raftkv.consensus.transport.handshake import (
    HANDSHAKE_S,
    V3_FLAGS,
    HandshakeError,
    NotAdmittedError,
    PeerLoadingError,
    pack_message,
    read_message,
    versions_of,
)
from raftkv.consensus.transport.lanes import Outbound
from raftkv.consensus.transport.latency import RoundTrips
from raftkv.consensus.transport.messages import Application, FrameReader, Message, Ping, Pong
from raftkv.consensus.transport.peer_clocks import PeerClocks
from raftkv.consensus.transport.proofs import Proofs, Transcript
from raftkv.consensus.transport.tunnels import TUNNEL_MAGIC, Tunnels
from raftkv.errors import ProtocolError
from raftkv.replicator import Report
from raftkv.tls.errors import explain, is_tls_failure
from raftkv.tls.port import HANDSHAKE_BYTE
from raftkv.util.callbacks import ignore
from raftkv.util.secret_files import RotatingSecret
from raftkv.util.setting_types import listening_hosts
from raftkv.versions import LATEST, PLACEMENT, V1

MAGIC: Final = b"RAFTKV1\n"
PROTOCOL_VERSION: Final = 3
READ_BYTES: Final = 256 * 1024
REDIAL_MIN_S: Final = 0.05
REDIAL_MAX_S: Final = 1.0
_NODE_ID: Final = re.compile(r"[a-z0-9-]{1,32}")


@dataclass(frozen=True, slots=True)
class NodeIdentity:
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
    arithmetic: str = ""
    """The fingerprint of this machine's arithmetic."""


class PeerAdmission(Protocol):
    """Decides which peers may connect. Implemented by :class:`raftkv.consensus.membership.manager.Membership`."""

    def on_handshake(
        self, peer: str, disk: str, address: str, index: int, former: tuple[str, ...], ancestry: Ancestry
    ) -> str: ...
    def revoke_handshake(self, peer: str) -> None: ...
    def on_refused(self, peer: str, reason: str) -> None: ...
    @property
    def voter_configuration_index(self) -> int: ...
    @property
    def ancestry(self) -> Ancestry: ...


@dataclass(slots=True)
class PeerInfo:
    """The details that a peer reported in its handshake."""

    client_address: str = ""
    http_address: str = ""
    boot_id: str = ""
    peer_address: str = ""
    version: int = 0
    """As in :class:`NodeIdentity`; 0 until the member has connected."""
    version_limit: int = 0
    from_version_1: bool = False
    arithmetic: str = ""
    """Empty for a release before 0.3.0."""


class _InboundProtocol(asyncio.Protocol):
    """Decodes the inbound frames of an authenticated peer."""

    def __init__(self, links: Links, peer: str) -> None:
        self._links = links
        self._peer = peer
        self._frames = FrameReader()
        self._transport: asyncio.Transport | None = None
        self.out_of_order = 0
        """The number of packets that had arrived out of order when :meth:`Links.is_recovering` last looked."""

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
                elif type(message) is Ping:  # pings are no sign of life, because a halted node sends them too
                    links.clocks.on_report(peer, message.wall_ms)
                    links.send(peer, Pong(message.sent_us))
                elif type(message) is Pong:
                    links.on_pong(peer, message)
                else:
                    links.on_message(peer, message)
            if self._frames.is_within_frame:
                links.on_partial_frame(peer)
        except ProtocolError as error:
            links.report.warning("peer sent a bad frame", peer=peer, error=error.message)
            if self._transport is not None:
                self._transport.abort()
        links.on_read()

    def connection_lost(self, _exc: Exception | None) -> None:
        self._links.inbound_lost(self._peer, self)


class Links:
    """Manages all peer connections of one node. Callbacks run on the event loop."""

    def __init__(
        self,
        me: NodeIdentity,
        known: dict[str, str],
        secret: RotatingSecret,
        rng: Random,
        report: Report,
        monotonic: Callable[[], float],
    ) -> None:
        """``known`` maps node ids to fallback addresses, in addition to those in the cluster configuration."""
        self.me = me
        self.admission: PeerAdmission
        """Must be set before :meth:`start`."""
        self.address_book = AddressBook()
        """Its connector and routes must be set before :meth:`start`."""
        self._proofs = Proofs(secret)
        self.tunnels = Tunnels(me.cluster_id, me.node_id, self._proofs, self.address_book)
        self.cluster_version: Callable[[], int] = lambda: V1
        """Returns the current cluster version. Peers that do not support it are refused."""
        self.from_version_1 = False
        """Whether this cluster has ever had a member that supports only cluster version 1. The handshake passes the
        flag on to peers (:mod:`raftkv.server.writes.lineage`).
        """
        self._known = known
        self._members: dict[str, str] = {}
        self._rng = rng
        self.report = report
        self.info: dict[str, PeerInfo] = {}
        self.round_trips = RoundTrips(monotonic)
        self.clocks = PeerClocks(monotonic)
        self.wall_ms: Callable[[], int] = lambda: 0
        """Reads the wall clock that this node reports to its peers. Set before :meth:`start`."""
        self._out: dict[str, Outbound] = {}
        self._inbound: dict[str, tuple[str, _InboundProtocol, asyncio.StreamWriter]] = {}
        self._refusals: dict[str, int] = {}
        """The number of consecutive refused connection attempts per peer."""
        self.loading: set[str] = set()
        """The peers that have said that they are loading their data, and have not accepted a connection since."""
        self._dialled_in: dict[str, asyncio.Event] = {}
        """Events that are set when a peer dials this node."""
        self._diallers: dict[str, tuple[str, asyncio.Task[None]]] = {}
        """The task that dials each peer, and its purpose: "member", or "back" for a non-member that dialled this node
        and needs replies.
        """
        self._callers: set[str] = set()
        """Peers that dialled this node on their own initiative, rather than only to reply to this node's messages."""
        self._server: asyncio.Server | None = None
        self._refused_last = ""
        self._accepting: set[asyncio.Task[None]] = set()
        self.dropped = 0
        self.on_message: Callable[[str, Message], None] = ignore
        self.on_read: Callable[[], None] = ignore
        """Called after all messages of one read from a connection have been delivered."""
        self.on_application: Callable[[str, bytes], None] = ignore
        self.on_link: Callable[[str, bool], None] = ignore
        """Called when the outbound connection to a peer opens or closes."""
        self._severed: set[str] = set()
        """Members from which this node is deliberately partitioned (fault injection)."""
        self.on_inbound: Callable[[str, bool], None] = ignore
        """Called when the inbound connection from a peer opens or closes. Messages in flight are lost on close."""
        self.on_bytes: Callable[[str], None] = ignore
        """Called when a peer sends data other than a complete consensus message: a partial frame or
        application data.
        """
        self.on_partial_frame: Callable[[str], None] = ignore
        """Called when a read ends in the middle of a message, so that more of the peer's data is on its way."""

    # ------------------------------------------------------------ lifecycle
    async def start(self, host: str, port: int) -> None:
        """Listen and dial the members. Raises OSError when the address is taken."""
        self._server = await asyncio.get_running_loop().create_server(
            self._protocol_factory, listening_hosts(host), port
        )
        self.set_members(self._members)

    def set_members(self, members: dict[str, str]) -> None:
        """Set the cluster members to keep connections to, as a mapping from node id to address.

        Stop dialling non-members, except those that have connected to this node and so need a connection for replies.
        """
        self._members = members
        if self._server is None:
            return
        for peer in {*self._diallers, *members}:
            self._update_dialler(peer)

    def _update_dialler(self, peer: str) -> None:
        """Start or stop the task that keeps an outbound connection to ``peer``.

        This node connects to every member. It also connects to a non-member that has connected to it, because replies
        travel only on outbound connections.
        """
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
            self._dialled_in.setdefault(peer, asyncio.Event())
            self._diallers[peer] = (wanted, asyncio.create_task(self._dial_loop(peer, wanted)))

    async def stop(self) -> None:
        """Close the listener and all connections."""
        tasks = [*(task for _, task in self._diallers.values()), *self._accepting]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.tunnels.stop()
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
        """Disconnect the peers whose release is too old for the current cluster version. A peer learns the reason in
        the handshake when it reconnects.
        """
        for peer in [peer for peer, info in self.info.items() if info.version < self.cluster_version()]:
            self.drop(peer)

    @property
    def severed(self) -> tuple[str, ...]:
        """The peers that :meth:`sever` blocks."""
        return tuple(sorted(self._severed))

    def sever(self, peers: set[str]) -> None:
        """Simulate a network partition: close and block the connections to and from ``peers``. Each call replaces the
        previous set of blocked peers.
        """
        healed, self._severed = self._severed - peers, peers
        for peer in peers:
            self.drop(peer)
        for peer in healed & self._dialled_in.keys():
            self._dialled_in[peer].set()

    # ------------------------------------------------------------ out
    def send(self, peer: str, message: Message) -> bool:
        """Queue a message. Return False if there is no link or its buffer is full."""
        link = self._out.get(peer)
        if link is None:
            return False
        if link.send(message):
            return True
        if not link.transport.is_closing():
            self.dropped += 1
        return False

    def send_threadsafe(self, peer: str, message: Message) -> bool:
        """Write a small message from another thread. Return False if the event loop must send it instead."""
        link = self._out.get(peer)
        return link is not None and link.send_threadsafe(message)

    def since_backlog_s(self, peer: str) -> float:
        """Return the time since entries or snapshot chunks for ``peer`` last waited in this process; 0 while they do."""
        link = self._out.get(peer)
        return math.inf if link is None else link.since_backlog_s

    def unsent_bytes(self, peer: str) -> int:
        """Return the size of the frames for ``peer`` that wait in this process."""
        link = self._out.get(peer)
        return 0 if link is None else link.queued_bytes

    def is_recovering(self, peer: str) -> bool:
        """Return whether packets from ``peer`` have arrived since the last call that TCP had to hold back, because an
        earlier one was lost.
        """
        if peer not in self._inbound:
            return False
        _, protocol, writer = self._inbound[peer]
        before, protocol.out_of_order = protocol.out_of_order, out_of_order_packets(writer)
        return protocol.out_of_order > before

    def addresses(self, peer: str) -> list[str]:
        """Return the known addresses of ``peer`` in order of preference: the one that the peer reported in its
        handshake, the one in the Raft configuration, and the one in this node's settings.
        """
        info = self.info.get(peer)
        reported = info.peer_address if info is not None else ""
        return list(dict.fromkeys(filter(None, (reported, self._members.get(peer, ""), self._known.get(peer, "")))))

    def tunnel_target(self, peer: str) -> TunnelTarget | None:
        """Return where to open a tunnel to the member ``peer``, or None if no address is known."""
        address = self.address_book.routes.get(peer) or next(iter(self.addresses(peer)), "")
        return TunnelTarget(self.me.cluster_id, peer, address) if address else None

    def connected(self, peer: str) -> bool:
        """Return whether the outbound connection to ``peer`` is open."""
        link = self._out.get(peer)
        return link is not None and not link.transport.is_closing()

    def both_ways(self, peer: str) -> bool:
        """Return whether the connections to and from ``peer`` are both open."""
        return peer in self._inbound and self.connected(peer)

    def inbound_boot_id(self, peer: str) -> str:
        """Return the boot ID of the process whose connection from ``peer`` is open, or an empty string."""
        return self._inbound[peer][0] if peer in self._inbound else ""

    def linked(self, peer: str) -> bool:
        """Return whether the inbound or the outbound connection with ``peer`` is open. If so, the peer's handshake
        details in :attr:`info` are up to date.
        """
        return peer in self._inbound or self.connected(peer)

    def has_exited(self, peer: str) -> bool:
        """Return whether the process of ``peer`` has exited, judging by refused connections at all its addresses."""
        refusals = self._refusals.get(peer, 0)
        return 0 < len(self.addresses(peer)) <= refusals and peer not in self._inbound

    async def _dial_loop(self, peer: str, purpose: str) -> None:
        delay = REDIAL_MIN_S
        last = ""
        attempt = 0
        while True:
            try:
                link = await self._dial(peer, purpose, attempt)
            except DIAL_ERRORS as error:
                attempt += 1
                last = self._on_dial_failed(peer, error, last)
                called = await self._wait_to_redial(peer, delay * (0.5 + self._rng.random()))
                delay = REDIAL_MIN_S if called else min(delay * 2, REDIAL_MAX_S)
                continue
            delay, last = REDIAL_MIN_S, ""
            self._out[peer] = link
            self._refusals.pop(peer, None)
            self.loading.discard(peer)
            self.on_link(peer, True)
            try:
                await self._ping_until_closed(peer, link)
            finally:
                self._out.pop(peer, None)
                self.round_trips.forget(peer)
                link.close()
                self.on_link(peer, False)

    async def _ping_until_closed(self, peer: str, link: Outbound) -> None:
        sent = 0
        while self.info[peer].version in PLACEMENT and not link.closed.done():
            link.send(self.round_trips.ping(self.wall_ms()))
            sent += 1
            await asyncio.wait([link.closed], timeout=self.round_trips.interval_s(sent))
        await link.closed

    def on_pong(self, peer: str, pong: Pong) -> None:
        """Record a round trip, unless the connection that carried the ping has closed meanwhile."""
        if peer in self._out:
            self.round_trips.on_pong(peer, pong)

    def _on_dial_failed(self, peer: str, error: Exception, last: str) -> str:
        """Record and log a failed dial, unless its error text equals ``last``. Return the error text."""
        self._refusals[peer] = self._refusals.get(peer, 0) + 1 if isinstance(error, ConnectionRefusedError) else 0
        log, text = self.report.info, f"{type(error).__name__}: {error}"
        if isinstance(error, PeerLoadingError):
            self.loading.add(peer)
        elif isinstance(error, HandshakeError):
            if error.refusal:
                self.admission.on_refused(peer, error.refusal)
            log, text = log if error.is_transient else self.report.warning, error.message
        elif is_tls_failure(error):
            log, text = self.report.warning, explain(error)
        if text != last and not isinstance(error, ConnectionError):
            log("peer link refused", peer=peer, error=text)
        return text

    async def _wait_to_redial(self, peer: str, seconds: float) -> bool:
        """Wait up to ``seconds`` before the next attempt to connect to ``peer``.

        Return True early if ``peer`` connects to this node meanwhile. The peer is then known to be up, and replies to
        it need an outbound connection.
        """
        called = self._dialled_in[peer]
        try:
            async with asyncio.timeout(seconds):
                await called.wait()
        except TimeoutError:
            return False
        called.clear()
        return True

    async def _dial(self, peer: str, purpose: str, attempt: int) -> Outbound:
        if peer in self._severed:
            raise HandshakeError(f"this node is cut off from {peer} (FAULT CUT)")
        route = self.address_book.routes.get(peer, "")
        addresses = [route] if route else self.addresses(peer)
        if not addresses:
            raise HandshakeError(f"no address of {peer} is known")
        target = TunnelTarget(self.me.cluster_id, peer, addresses[attempt % len(addresses)])
        greeted = await self.address_book.connect(target, partial(self._greet, target, purpose))
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await self._finish_handshake(peer, greeted)
            set_socket_options(greeted.writer)
            return Outbound(greeted.reader, greeted.writer)
        except BaseException:
            greeted.writer.close()
            raise

    async def _greet(
        self, target: TunnelTarget, purpose: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> Greeted:
        peer, address = target.node_id, target.address
        self.address_book.connector.check_certificate(writer, peer)
        nonce = self._nonce()
        hello = self._hello() | {"version": PROTOCOL_VERSION, "cluster": self.me.cluster_id, "to": peer, "nonce": nonce}
        hello["purpose"] = purpose
        writer.write(MAGIC + pack_message(hello))
        reply = await read_message(reader)
        if reply.get("node") != peer:
            raise HandshakeError(f"{address} is node {reply.get('node')!r}, not {peer!r}")
        proof = self._proofs.answer(peer, reply, self._transcript(nonce, str(reply.get("nonce", ""))))
        return Greeted(reader, writer, reply, proof)

    async def _finish_handshake(self, peer: str, greeted: Greeted) -> None:
        reader, writer, reply, proof = greeted.reader, greeted.writer, greeted.reply, {"proof": greeted.proof}
        try:
            self._admit(peer, reply)
        except HandshakeError as error:
            verdict = error.verdict if isinstance(error, NotAdmittedError) else ""
            writer.write(pack_message(proof | {"error": error.message, "refusal": verdict}))
            raise
        writer.write(pack_message(proof))
        await read_message(reader, proven=True)

    # ------------------------------------------------------------ in
    def _protocol_factory(self) -> asyncio.Protocol:
        return self.address_book.connector.accept(
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(READ_BYTES), self._accept),
            pack_message({"error": "it requires TLS between members (tls_peers), and this node connected without TLS"}),
        )

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._accepting.add(task)
            task.add_done_callback(self._accepting.discard)
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                magic = await reader.readexactly(len(MAGIC))
                if magic == TUNNEL_MAGIC:
                    await self.tunnels.accept(reader, writer)
                    return
                peer, boot, back = await self._handshake_inbound(magic, reader, writer)
        except HandshakeError as error:
            if error.message != self._refused_last:
                self._refused_last = error.message
                log = self.report.info if error.is_transient else self.report.warning
                log("peer refused", address=str(writer.get_extra_info("peername")), error=error.message)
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
        set_socket_options(writer)
        protocol = _InboundProtocol(self, peer)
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
        self._update_dialler(peer)
        if peer in self._dialled_in:
            self._dialled_in[peer].set()
        early = bytes(cast("Any", reader)._buffer)
        transport.set_protocol(protocol)
        if early:
            protocol.data_received(early)
        transport.resume_reading()

    async def _handshake_inbound(
        self, magic: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[str, str, bool]:
        """Run the handshake on an accepted connection. Return (node id, boot id, reply only).

        The last value is True if the peer opened this connection only to send replies, because it does not count this
        node as a member.
        """
        if magic[0] == HANDSHAKE_BYTE:
            raise HandshakeError("it connected with TLS, and this node has tls_peers = no")
        if magic != MAGIC:
            raise HandshakeError("not a raftkv peer (wrong magic); clients use the other port")
        hello = await read_message(reader)
        peer, boot = str(hello.get("node")), str(hello.get("boot"))
        self._check_hello(hello, peer, boot)
        self.address_book.connector.check_certificate(writer, peer)
        nonce = self._nonce()
        transcript = self._transcript(str(hello.get("nonce", "")), nonce)
        reply = await self._proofs.challenge(peer, self._hello() | {"nonce": nonce}, transcript, reader, writer)
        if "error" in reply:
            refusal = str(reply.get("refusal", ""))
            self.admission.on_refused(peer, refusal)
            raise HandshakeError(str(reply["error"]), refusal)
        self._admit(peer, hello)
        self.address_book.on_authenticated(peer, writer)
        writer.write(pack_message({"ok": True}))
        return peer, boot, hello.get("purpose") == "back"

    def _check_hello(self, hello: dict[str, Any], peer: str, boot: str) -> None:
        if hello.get("version") != PROTOCOL_VERSION:
            raise HandshakeError(f"peer protocol version {hello.get('version')!r}, this node speaks {PROTOCOL_VERSION}")
        if hello.get("cluster") != self.me.cluster_id:
            raise HandshakeError(
                f"cluster id {hello.get('cluster')!r}, but node {self.me.node_id!r} belongs to "
                f"{self.me.cluster_id!r}: the data is from another cluster, or from before a recovery; check "
                "cluster_id and the data directory"
            )
        if hello.get("to") != self.me.node_id:
            raise HandshakeError(f"meant for node {hello.get('to')!r}, this is {self.me.node_id!r}")
        if not _NODE_ID.fullmatch(peer):
            raise HandshakeError(f"{peer[:128]!r} is not a node id")
        if peer in self._severed:
            raise HandshakeError(f"{self.me.node_id} is cut off from {peer} (FAULT CUT)")
        if peer == self.me.node_id:
            raise HandshakeError(f"node id {peer!r} is this node's own: two nodes were started with the same --id")
        old = self._inbound.get(peer)
        if old is not None and old[0] != boot and not old[2].transport.is_closing():
            raise HandshakeError(
                f"another process is connected as node {peer!r}: two nodes were started with the same --id"
            )

    def inbound_lost(self, peer: str, protocol: _InboundProtocol) -> None:
        """Handle the closing of an inbound connection."""
        current = self._inbound.get(peer)
        if current is not None and current[1] is protocol:
            del self._inbound[peer]
            self._callers.discard(peer)
            self.on_inbound(peer, False)
            self._update_dialler(peer)

    # ------------------------------------------------------------ proof
    def _hello(self) -> dict[str, Any]:
        me = self.me
        return {
            "node": me.node_id,
            "boot": me.boot_id,
            "client": me.client_address,
            "http": me.http_address,
            "peer": me.peer_address,
            "disk": me.disk,
            "configuration": self.admission.voter_configuration_index,
            "former": me.former,
            "ancestry": asdict(self.admission.ancestry),
            "speaks": V3_FLAGS,
            "supports": me.version,
            "limit": me.version_limit,
            "from_version_1": self.from_version_1,
            "arithmetic": me.arithmetic,
        }

    def _nonce(self) -> str:
        return f"{self._rng.getrandbits(256):064x}"

    def _transcript(self, dialler_nonce: str, acceptor_nonce: str) -> Transcript:
        text = f"{self.me.cluster_id}\0{dialler_nonce}\0{acceptor_nonce}"
        return Transcript(f"acceptor\0{text}", f"dialler\0{text}")

    def _admit(self, peer: str, hello: dict[str, Any]) -> None:
        """Record the details in an authenticated peer's handshake. Raises HandshakeError if the peer was removed from
        the cluster, has an unexpected disk id or incarnation, or does not support the current cluster version.
        """
        client, http, boot, address, disk, arithmetic = (
            str(hello.get(name, "")) for name in ("client", "http", "boot", "peer", "disk", "arithmetic")
        )
        index = hello.get("configuration")
        former = tuple(map(str, reported)) if isinstance(reported := hello.get("former"), list) else ()
        ancestry = Ancestry.decode(hello.get("ancestry"))
        verdict = self.admission.on_handshake(
            peer, disk, address, index if isinstance(index, int) else 0, former, ancestry
        )
        if verdict:
            raise NotAdmittedError(peer, verdict)
        version, limit = versions_of(hello)
        from_version_1 = hello.get("from_version_1") is True
        self.info[peer] = PeerInfo(client, http, boot, address, version, limit, from_version_1, arithmetic)
        if version < (needed := self.cluster_version()):
            self.admission.revoke_handshake(peer)
            raise HandshakeError(
                f"node {peer!r} supports cluster version {version}, and this cluster is at {needed}: upgrade {peer}"
            )
