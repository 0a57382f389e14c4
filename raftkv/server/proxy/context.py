r"""What the two ends of an upstream connection exchange besides RESP.

An upstream connection serves many clients in turn, one *exchange* (some commands and their replies) at a time. An
exchange begins with a frame if its context differs from the previous one's:

    "\0" | u32 length | MessagePack of a Context

So a client's state is replayed without a round trip, and without commands that its user may not run. While a command
is blocked, a line feed asks to unblock it. RESP ignores a blank line, so one that arrives too late is harmless.

If the context has ``receipts``, the proxy answers a reply that holds elements with the byte "\2", just before it passes
them on (:mod:`raftkv.server.proxy.receipts`).

The commands of a session request follow a head. If the request gets no replies from the log, the answer is a failure
instead, which the error text of a script cannot imitate:

    "\1" | 16 bytes session | u64 sequence | u64 length of the commands
    "\1" | "1" if the error is definite, else "0" | error reply
"""

from __future__ import annotations

import struct
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import Command
from raftkv.errors import ForwardedError, RaftKVError
from raftkv.machine.batch import SessionRequest
from raftkv.protocol.encoder import encode
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import Client, Consistency

REQUEST_KEY: Final = "upstream"
"""The member of a tunnel's request that asks for an upstream connection."""
OWN_KEY: Final = "own"
"""The member that says whether the connection carries only unrestricted exchanges, and so needs no user."""
PROXY_KEY: Final = "proxy"
"""The member with the proxy's shard and node id."""
UNBLOCK: Final = b"\n"
RECEIPT: Final = b"\2"
WITHDRAWN: Final = b"-TRYAGAIN the proxy sent no heartbeats\r\n"
"""The reply to a blocked pop that took nothing and must be sent again (:mod:`raftkv.server.proxy.heartbeats`)."""
NILS: Final = frozenset({b"_\r\n", b"*-1\r\n", b"$-1\r\n"})
FRAME_MARK: Final = 0
SESSION_MARK: Final = 1
FAILED: Final = b"\1"
UPKEEP: Final = [b"PING"]
"""The command of an exchange whose context has an :class:`Upkeep`."""
NO_SESSIONS: Final = b"+PONG\r\n"
"""The reply of a shard below cluster version 10, which ignores the upkeep."""
SHARED_REPLY_BYTES: Final = 256 * 2**20
"""The replies to a shared exchange may take this much, even if ``client_output_buffer_limit`` is lower."""
_HEAD: Final = struct.Struct("!BI")
_SESSION_HEAD: Final = struct.Struct("!B16sQQ")
session_head: Final = partial(_SESSION_HEAD.pack, SESSION_MARK)
"""Encodes (session, sequence, length of the commands)."""


class Upkeep(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks a shard to open a session and reply with its ID, or else to renew or to close some."""

    open_ttl_ms: int = 0
    renew: tuple[bytes, ...] = ()
    close: tuple[bytes, ...] = ()


class Context(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of the client on whose behalf an exchange runs."""

    db: int
    proto: int
    consistency: Consistency
    name: str
    address: str
    watching: bool = False
    """Whether to keep the watched keys of the previous exchange."""
    multi: bool = False
    """Whether to begin a transaction. Unlike MULTI this cannot be refused, which would run the commands singly."""
    survey: bool = False
    """Whether the reply to a read also lists the slots that the shard owned at the instant of the read."""
    unrestricted: bool = False
    """Whether the commands are the proxy's own, to which the user's ACL rules do not apply."""
    shared: bool = False
    """Whether the commands are those of several clients. The proxy applies the output limit to each of them."""
    scripts: bool = False
    """Whether the commands may include scripts, which the shard marks as coming from the proxy."""
    login: bytes = b""
    """The :func:`login_of` the client, if the proxy's users may be out of date. The shard compares it with its own."""
    upkeep: Upkeep | None = None
    tracked: bool = False
    """Whether the client has CLIENT TRACKING on, so that its scripts are to report the keys that they read."""
    receipts: bool = False
    """Whether the command is a blocking pop for whose elements the proxy gives a receipt."""
    in_order: bool = False
    """Whether a session's pipeline is to stop at a command that is refused, so that no later one overtakes it."""
    lock: bytes = b""
    """The lock of a pop that has other keys before its own (:mod:`raftkv.server.proxy.first_key`)."""
    branch: int = 0
    """The ID of the branch in ``db``. The proxy's node may not know yet that it has been dropped."""

    def reply_bytes_max(self, limit: int, clients_limit: float) -> int:
        """Return the limit for the replies of an exchange, given those for one client and for all."""
        return max(limit, int(min(SHARED_REPLY_BYTES, clients_limit))) if self.shared else limit


class Sender(msgspec.Struct, frozen=True):
    """Who sends an exchange. The user selects the upstream connection, which stays logged in as that user."""

    user: str
    context: Context

    def but(self, **changes: object) -> Sender:
        """Return this sender with some fields of the context changed."""
        if changes.get("db", self.context.db) != self.context.db:
            changes["branch"] = 0
        return Sender(self.user, msgspec.structs.replace(self.context, **changes))


_DECODER: Final = msgspec.msgpack.Decoder(Context)


def sender_of(client: Client, consistency: Consistency) -> Sender:
    """Return the client's current state."""
    is_tracked = client.tracking is not None
    return Sender(
        client.user,
        Context(
            client.db, client.proto, consistency, client.name, client.address, tracked=is_tracked, branch=client.branch
        ),
    )


def login_of(client: Client) -> bytes:
    """Return a digest of what decides who may log in as the client's user."""
    user = client.account
    return sha256(encode_msgpack((user.secret, user.nopass, user.passwords))).digest()


def encode_frame(context: Context) -> bytes:
    """Return the frame that announces a context."""
    body = encode_msgpack(context)
    return _HEAD.pack(FRAME_MARK, len(body)) + body


def decode_frame(data: bytes) -> tuple[Context, bytes] | None:
    """Return the context at the start of ``data`` and the bytes after it, or None if the frame is incomplete."""
    if len(data) < _HEAD.size or len(data) < (end := _HEAD.size + _HEAD.unpack_from(data)[1]):
        return None
    return _DECODER.decode(data[_HEAD.size : end]), data[end:]


def may_be_in_session(command: Command) -> bool:
    """Return whether a command runs in the log of the shard that receives it."""
    return command.scope == "data" and cluster_wide_handler(command) is None


def decode_session_head(data: bytes | bytearray) -> tuple[SessionRequest, bytes] | None:
    """Return the session request in ``data`` and its commands, or None if they are incomplete."""
    if len(data) < (start := _SESSION_HEAD.size):
        return None
    _, session, sequence, length = _SESSION_HEAD.unpack_from(data)
    if len(data) < start + length:
        return None
    return SessionRequest(session, sequence, sequence - 1), bytes(data[start : start + length])


def encode_failure(error: RaftKVError) -> bytes:
    """Return the answer to a session request that has no replies."""
    return b"%b%d%b" % (FAILED, error.definite, encode(error, 2))


def decode_failure(data: bytes) -> RaftKVError:
    code, _, message = data[3:-2].decode(errors="replace").partition(" ")
    return ForwardedError(code, message, definite=data[1:2] == b"1")
