"""The form of what members of eventual databases tell each other; when they do, says :mod:`raftkv.eventual.exchange`.

Fields are added at the end only, each with a default: members of different versions talk to each other.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.errors import ProtocolError
from raftkv.eventual.chunks import Chunk
from raftkv.eventual.shards import ShardNumber
from raftkv.eventual.stamps import Stamp
from raftkv.eventual.states import State


class Check(msgspec.Struct, array_like=True, gc=False):
    """A question whether a shard is the same there."""

    shard: ShardNumber
    vector: list[Stamp]
    digest: bytes
    turn: int = 0
    """Selects the sample of values that the digest covers."""


class Message(msgspec.Struct, array_like=True, gc=False):
    """All that one member tells another."""

    number: int
    """Counts the messages of this link, from 1."""
    heard: int
    """The number of the last message that came from there."""
    hello: dict[ShardNumber, list[Stamp]] | None = None
    greet: bool = False
    """With a hello: the other shall say hello, too."""
    operations: list[bytes] = []
    states: list[State] = []
    clock_ms: int = 0
    """All is sent that this member knew at this time of its clock; 0: more will come."""
    passed: int = 0
    """With it: how much of what the other has told had arrived by then (:attr:`Feed.head`)."""
    head: int = 0
    """How far these operations bring the receiver in the sender's feed."""
    check: Check | None = None
    """Sent by earlier releases and ignored: their digests are computed differently."""
    wants: list[ShardNumber] = []
    """Shards that the other shall send whole."""
    hurry: bool = False
    """Somebody waits for the other to confirm this."""
    shards: dict[ShardNumber, list[Stamp]] = {}
    """Of what some shards have heard by now."""
    ask: list[ShardNumber] = []
    """Shards of which the sender wants to know that."""
    absent: dict[str, int] = {}
    """With ``clock_ms``: the members that the sender is not connected to, and the last contact with each."""
    chunk: Chunk | None = None
    """In place of ``states``, from cluster version 4 on."""
    probe: Check | None = None
    merging: bool = False
    """The sender is merging a shard, and confirms nothing until it has finished."""


_decode: Final = msgspec.msgpack.Decoder(Message).decode


def decode_message(data: bytes) -> Message:
    """Raises ProtocolError for what no node of this version sends."""
    try:
        return _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        msg = f"a message about eventual databases cannot be read ({error})"
        raise ProtocolError(msg) from error
