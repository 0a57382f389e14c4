"""The control commands of sharding. In the log, an order is the command ``shards <msgpack>``.

A move is ``Freeze`` (source), ``Stage`` (target), ``Give`` (source; the commit point), ``Take`` (target) and ``Done``
(source). Before ``Give``, it can end with ``Abort`` (source), ``Discard`` (target) and ``Done`` instead. Orders name
their move, so each may be repeated or arrive late. Unless stated otherwise, the result is the log index or an error.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftkv.errors import CommandError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.machine.shards.directory import DatabaseNumber, Directory, Natural, ShardNumber, Slot
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.serialization import encode_msgpack

SHARDS: Final = b"shards"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
Timestamp: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 48)]
"""A time in milliseconds that a shard can adopt, with room to count on from there."""


class _Order(Struct, frozen=True, tag=True):
    pass


class AdvanceTime(_Order, frozen=True):
    """Raises the time of a group that is about to become a shard to that of shard 0. Only an empty group does so."""

    stamp_ms: Timestamp


class Enlist(_Order, frozen=True):
    """Makes this group a shard. Shard 0 owns every slot. Any other must be empty, and owns none."""

    number: ShardNumber
    directory: Directory


class SetDirectory(_Order, frozen=True):
    """Replaces the directory: on shard 0 by the next revision, elsewhere by any later one. Otherwise the result is 0."""

    directory: Directory


class Learn(_Order, frozen=True):
    """Updates the hints about which other shard owns a slot."""

    ranges: tuple[SlotRange, ...]


class Freeze(_Order, frozen=True):
    """Begins a move, and stops logged commands for its slots. The result is the move's id."""

    first: Slot
    last: Slot
    target: ShardNumber


class Stage(_Order, frozen=True):
    """Stores part number ``part``, counted from 0, of a move's keys outside the keyspace."""

    source: ShardNumber
    move: Natural
    first: Slot
    last: Slot
    part: Natural
    data: bytes


class Give(_Order, frozen=True, omit_defaults=True):
    """Commits a move, once the target has confirmed all its ``parts``. A move without keys stages one empty part."""

    move: Natural
    parts: Natural
    shift_ms: Annotated[int, Meta(gt=-(1 << 47), lt=1 << 47)] = 0
    """What was added to the staged deadlines. It is added to the time that ``Take`` carries too."""


class Take(_Order, frozen=True):
    """Installs the staged keys. The fields are those of the source's ``Move`` after ``Give``."""

    source: ShardNumber
    move: Natural
    first: Slot
    last: Slot
    epoch: Natural
    stamp_ms: Timestamp
    parts: Natural


class Abort(_Order, frozen=True):
    """Unfreezes the slots of a move that has not been committed."""

    move: Natural


class Discard(_Order, frozen=True):
    """Drops what was staged for an aborted move."""

    source: ShardNumber
    move: Natural


class Done(_Order, frozen=True):
    """Closes a move, once the target has confirmed ``Take`` or ``Discard``."""

    move: Natural


class Unshard(_Order, frozen=True):
    """Makes shard 0 an unsharded cluster again, once all others have retired. The result is 0 if it is not ready."""


class Reserve(_Order, frozen=True):
    """Keeps an empty database empty until the directory makes it eventual, or withdraws that proposal."""

    database: DatabaseNumber


Order: TypeAlias = (
    AdvanceTime
    | Enlist
    | Unshard
    | Reserve
    | SetDirectory
    | Learn
    | Freeze
    | Stage
    | Give
    | Take
    | Abort
    | Discard
    | Done
)
_DECODER: Final = msgspec.msgpack.Decoder(Order)


def order_group(order: Order) -> Group:
    """Build the log record of an order."""
    return control_group(SHARDS, encode_msgpack(order))


def decode_order(data: bytes) -> Order:
    """Decode the argument of a logged order. Raises CommandError."""
    try:
        order: Order = _DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise CommandError("this order about shards cannot be read") from None
    return order
