r"""Tunnels: connections between nodes that use the peer port, but carry another protocol than Raft's.

A node that acts for one of its clients cannot use another node's client port. That address may be reachable only by
clients, and the node does not have the client's password or certificate. The peer port is reachable, and both sides
prove that they know the peer secret, as for a peer link (:mod:`raftkv.consensus.transport.links`):

    dialler   "RAFTKVT\n" | u32 length | JSON {cluster, to, node, nonce}
    acceptor  u32 length | JSON {nonce, proof, other_proofs, locates} or {error}
    dialler   u32 length | JSON {proof, request}
    acceptor  u32 length | JSON {ok} or {error}

The dialler need not be a member of the acceptor's Raft group. FAULT CUT does not affect tunnels, so a node that was cut
off can still be inspected and healed.

A node that cannot reach another by name asks a few others where they last saw it, because a restarted node dials only
some nodes. It sends {proof, locate} in place of the request, and gets {host}. Only an acceptor that sent ``locates``
understands this.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from raftkv.consensus.transport.addresses import DIAL_ERRORS, AddressBook, Greeted, TunnelTarget
from raftkv.consensus.transport.connectors import set_socket_options
from raftkv.consensus.transport.handshake import HANDSHAKE_S, HandshakeError, pack_message, read_message
from raftkv.consensus.transport.proofs import Proofs, Transcript
from raftkv.errors import RaftKVError
from raftkv.tls.errors import explain, is_tls_failure
from raftkv.util.setting_types import is_ip_address

__all__ = ["CONNECTION_REFUSED", "TUNNEL_MAGIC", "TunnelError", "TunnelTarget", "Tunnels", "is_connection_refused"]

TUNNEL_MAGIC: Final = b"RAFTKVT\n"
ASKED_MAX: Final = 3
"""How many nodes are asked at a time where another one is."""
ASK_INTERVAL_S: Final = 1.0
CONNECTION_REFUSED: Final = "connection refused"
_WRONG_MAGIC: Final = "wrong magic"
"""Part of the refusal from a release without tunnels."""


class TunnelError(RaftKVError):
    """A tunnel could not be opened, so nothing was sent through it."""

    code = "UNREACHABLE"


def is_connection_refused(error: RaftKVError) -> bool:
    """Return whether a call to one node has failed because no process listens at its address."""
    return error.definite and f": {CONNECTION_REFUSED}" in error.message


def _refuse(_request: dict[str, Any], _writer: asyncio.StreamWriter) -> asyncio.Protocol:
    raise HandshakeError("it is starting or stopping")


class Tunnels:
    """Opens and accepts the tunnels of one node."""

    def __init__(self, cluster_id: str, node_id: str, proofs: Proofs, address_book: AddressBook) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._proofs = proofs
        self._address_book = address_book
        address_book.on_trouble = self._start_search
        self._searches: dict[str, asyncio.Task[None]] = {}
        self.serve: Callable[[dict[str, Any], asyncio.StreamWriter], asyncio.Protocol] = _refuse
        """Returns the protocol for an authenticated request, or raises RaftKVError to refuse it. The protocol must
        keep a reference to the writer, which closes the connection when it is freed.
        """

    async def open(
        self, target: TunnelTarget, request: dict[str, Any]
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a tunnel, whose ``request`` goes to the target's :attr:`serve`. Raises TunnelError."""
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                reader, writer, _, proof = await self._address_book.connect(target, partial(self._greet, target))
                try:
                    writer.write(pack_message({"proof": proof, "request": request}))
                    await read_message(reader)
                except BaseException:
                    writer.close()
                    raise
        except DIAL_ERRORS as error:
            raise TunnelError(f"cannot reach {target.node_id} at {target.address}: {_reason(error)}") from None
        return reader, writer

    async def _greet(self, target: TunnelTarget, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Greeted:
        self._address_book.connector.check_certificate(writer, target.node_id)
        set_socket_options(writer)
        nonce = secrets.token_hex(32)
        hello = {"cluster": target.cluster_id, "to": target.node_id, "node": self._node_id, "nonce": nonce}
        writer.write(TUNNEL_MAGIC + pack_message(hello))
        reply = await read_message(reader)
        transcript = _transcript(target.cluster_id, target.node_id, nonce, str(reply.get("nonce", "")))
        return Greeted(reader, writer, reply, self._proofs.answer(target.node_id, reply, transcript))

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Run the handshake that follows TUNNEL_MAGIC, and hand the connection to :attr:`serve`. Raises
        HandshakeError.
        """
        hello = await read_message(reader)
        if (hello.get("cluster"), hello.get("to")) != (self._cluster_id, self._node_id):
            raise HandshakeError(f"that address belongs to node {self._node_id!r} of cluster {self._cluster_id!r}")
        peer, nonce = str(hello.get("node")), secrets.token_hex(32)
        self._address_book.connector.check_certificate(writer, peer)
        transcript = _transcript(self._cluster_id, self._node_id, str(hello.get("nonce", "")), nonce)
        reply = await self._proofs.challenge(peer, {"nonce": nonce, "locates": True}, transcript, reader, writer)
        self._address_book.on_authenticated(peer, writer)
        if "locate" in reply:
            writer.write(pack_message({"host": self._address_book.host_of(str(reply["locate"]))}))
            writer.close()
            return
        if not isinstance(request := reply.get("request"), dict):
            raise HandshakeError("the tunnel's request is not an object")
        try:
            protocol = self.serve(request, writer)
        except RaftKVError as error:
            raise HandshakeError(error.message) from None
        set_socket_options(writer)
        writer.write(pack_message({"ok": True}))
        transport = cast("asyncio.Transport", writer.transport)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    def close(self) -> None:
        """Refuse further tunnels. Those that are open belong to their protocols."""
        self.serve = _refuse

    # ------------------------------------------------------------ finding a node that has moved
    def _start_search(self, target: TunnelTarget) -> None:
        if target.node_id not in self._searches:
            self._searches[target.node_id] = task = asyncio.create_task(self._search(target))
            task.add_done_callback(lambda _: self._searches.pop(target.node_id))

    async def _search(self, target: TunnelTarget) -> None:
        """Ask other nodes, preferably of the same Raft group. No dial waits for this, so a dead node still fails fast."""
        others = [item for item in self._address_book.reached() if item[0].node_id != target.node_id]
        secrets.SystemRandom().shuffle(others)
        others.sort(key=lambda item: item[0].cluster_id != target.cluster_id)
        await asyncio.gather(asyncio.sleep(ASK_INTERVAL_S), *(self._ask(*item, target) for item in others[:ASKED_MAX]))

    async def _ask(self, asked: TunnelTarget, at: str, target: TunnelTarget) -> None:
        with suppress(*DIAL_ERRORS):
            host = await self._exchange(asked, at, target.node_id)
            if is_ip_address(host) and host != self._address_book.host_of(target.node_id):
                await self._exchange(target, host, "")  # the address book keeps an address that works

    async def _exchange(self, target: TunnelTarget, host: str, wanted: str) -> str:
        """Ask ``target``, at the IP address ``host``, where the node ``wanted`` is."""
        reader, writer, reply, proof = await self._address_book.connect_at(host, target, partial(self._greet, target))
        try:
            if not reply.get("locates"):
                return ""
            writer.write(pack_message({"proof": proof, "locate": wanted}))
            async with asyncio.timeout(HANDSHAKE_S):
                return str((await read_message(reader)).get("host"))
        finally:
            writer.close()

    async def stop(self) -> None:
        """End the searches in progress."""
        searches = list(self._searches.values())
        for task in searches:
            task.cancel()
        await asyncio.gather(*searches, return_exceptions=True)


def _transcript(*parts: str) -> Transcript:
    text = "\0".join(parts)
    return Transcript(f"tunnel acceptor\0{text}", f"tunnel dialler\0{text}")


def _reason(error: Exception) -> str:
    if isinstance(error, HandshakeError):
        return "its release does not support this; upgrade it" if _WRONG_MAGIC in error.message else error.message
    if isinstance(error, TimeoutError):
        return f"no answer within {HANDSHAKE_S:g} s"
    if is_tls_failure(error):
        return explain(error)
    if isinstance(error, ConnectionRefusedError):
        return CONNECTION_REFUSED
    return "the connection was closed" if isinstance(error, asyncio.IncompleteReadError) else str(error)
