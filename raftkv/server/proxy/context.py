r"""What the two ends of an upstream connection exchange besides RESP.

An upstream connection serves many clients in turn, one *exchange* (some commands and their replies) at a time. An
exchange begins with a frame if its context differs from the previous one's:

    "\0" | u32 length | MessagePack of a Context

So a client's state is replayed without a round trip, and without commands that its user may not run. While a command
is blocked, a line feed asks to unblock it. RESP ignores a blank line, so one that arrives too late is harmless.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import Final

import msgspec

from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import Client, Consistency

REQUEST_KEY: Final = "upstream"
"""The member of a tunnel's request that asks for an upstream connection."""
UNBLOCK: Final = b"\n"
WITHDRAWN: Final = b"-TRYAGAIN the proxy sent no heartbeats\r\n"
"""The reply to a blocked pop that took nothing and must be sent again (:mod:`raftkv.server.proxy.heartbeats`)."""
NILS: Final = frozenset({b"_\r\n", b"*-1\r\n", b"$-1\r\n"})
FRAME_MARK: Final = 0
SHARED_REPLY_BYTES: Final = 256 * 2**20
"""The replies to a shared exchange may take this much, even if ``client_output_buffer_limit`` is lower."""
_HEAD: Final = struct.Struct("!BI")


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

    def reply_bytes_max(self, limit: int) -> int:
        """Return the limit for the replies of an exchange, given that for one client."""
        return max(limit, SHARED_REPLY_BYTES) if self.shared else limit


class Sender(msgspec.Struct, frozen=True):
    """Who sends an exchange. The user selects the upstream connection, which stays logged in as that user."""

    user: str
    context: Context

    def but(self, **changes: object) -> Sender:
        """Return this sender with some fields of the context changed."""
        return Sender(self.user, msgspec.structs.replace(self.context, **changes))


_DECODER: Final = msgspec.msgpack.Decoder(Context)


def sender_of(client: Client, consistency: Consistency) -> Sender:
    """Return the client's current state."""
    return Sender(client.user, Context(client.db, client.proto, consistency, client.name, client.address))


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
