"""The wire format of replication messages. :mod:`raftkv.eventual.replication` implements the protocol.

Add fields only at the end, each with a default, because members of different versions talk to each other.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.errors import ProtocolError
from raftkv.eventual.chunks import Chunk
from raftkv.eventual.states import StripeState
from raftkv.eventual.stripes import StripeNumber
from raftkv.eventual.timestamps import Timestamp


class DigestProbe(msgspec.Struct, array_like=True, gc=False):
    """An anti-entropy probe: the sender's version vector and digest of one stripe."""

    stripe: StripeNumber
    vector: list[Timestamp]
    digest: bytes
    sample_round: int = 0
    """Selects the sample of values that the digest covers."""


class Message(msgspec.Struct, array_like=True, gc=False):
    """The only message type of the replication protocol. Fields that do not apply keep their defaults."""

    number: int
    """The sequence number of the message on this link, from 1."""
    ack: int
    """The sequence number of the last message that the sender has received on this link."""
    hello: dict[StripeNumber, list[Timestamp]] | None = None
    wants_hello: bool = False
    """With ``hello``: whether the receiver must reply with its own hello."""
    operations: list[bytes] = []
    states: list[StripeState] = []
    clock_ms: int = 0
    """A time on the sender's clock. The sender has now sent every operation that it had at that time. 0 if more
    operations are to come.
    """
    passed: int = 0
    """With ``clock_ms``: the position in the receiver's backlog that the sender had reached by that time."""
    head: int = 0
    """The position in the sender's backlog that the receiver reaches with these operations."""
    check: DigestProbe | None = None
    """An anti-entropy probe from an earlier release. It is ignored, because those releases compute digests
    differently.
    """
    wanted_stripes: list[StripeNumber] = []
    """The stripes whose full state the sender requests."""
    ack_now: bool = False
    """Whether the receiver should acknowledge at once, because a client is waiting."""
    stripes: dict[StripeNumber, list[Timestamp]] = {}
    """The sender's current version vectors of some stripes."""
    wanted_vectors: list[StripeNumber] = []
    """The stripes whose version vectors the sender requests."""
    absent: dict[str, int] = {}
    """With ``clock_ms``: the members that the sender is not connected to, and the last contact with each."""
    chunk: Chunk | None = None
    """One chunk of a full sync of a stripe. Replaces ``states`` from cluster version 4 on."""
    probe: DigestProbe | None = None
    merging: bool = False
    """Whether the sender is merging a stripe or has yet to apply the receiver's messages, which delays its ``ack``."""
    replica: bytes = b""
    """With ``hello``: the sender's replica ID."""


_decode: Final = msgspec.msgpack.Decoder(Message).decode


def decode_message(data: bytes) -> Message:
    """Decode a message. Raise ProtocolError if it is malformed."""
    try:
        return _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        msg = f"a message about eventual databases cannot be read ({error})"
        raise ProtocolError(msg) from error
