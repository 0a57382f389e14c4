"""Builds the reply to a transaction from the encoded replies of its parts.

The recipe is a *layout*. It is stored with the decision, so that any node can answer a retry.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Final, TypeAlias

import msgspec
from msgspec import Struct

from raftkv.errors import PartialError
from raftkv.fast import advance_replies, merge_replies
from raftkv.protocol.encoder import encode
from raftkv.serialization import encode_msgpack

Source: TypeAlias = tuple[int, int]
"""A shard, and the position of a command in its part."""


class Merge(IntEnum):
    """How several replies become one. The numbers are stored in the log."""

    FIRST = 0
    SUM = 1
    KEY_ORDER = 2
    """Each reply is an array with an item for each key."""
    STREAMS = 3
    """Each reply is that of XREAD for one stream."""
    COUNTS = 4
    """Each reply is a map with the same names, and integers to add up."""


class Merged(Struct, array_like=True, omit_defaults=True, gc=False):
    """The reply to a command that ran as one or more commands of the parts."""

    sources: list[Source]
    merge: Merge = Merge.FIRST
    writes: bool = False
    order: list[int] = []
    """For KEY_ORDER, the position in ``sources`` of each key."""
    computed: bytes = b""
    """The reply, if the coordinator has computed it. The sources are then its effects, which must all succeed."""


Step: TypeAlias = bytes | Merged
"""The reply to one command: already encoded, or to be merged."""

_COPIED_BYTES_MAX: Final = 256 * 1024
_VIEW_BYTES: Final = 200
"""The size of a memoryview."""
_DECODER: Final = msgspec.msgpack.Decoder(tuple[bool, list[Step]])


def encode_layout(steps: Sequence[Step], *, is_multi: bool) -> bytes:
    """Return the layout of the replies ``steps``, which EXEC returns as an array."""
    return encode_msgpack((is_multi, steps))


def constant_layout(reply: bytes) -> bytes:
    """Return the layout of an encoded reply that does not depend on the parts."""
    return encode_layout([reply], is_multi=False)


def computed_reply(layout: bytes) -> bytes:
    """Return the reply to a single command that the coordinator has run."""
    _, (step,) = _DECODER.decode(layout)
    return step if isinstance(step, bytes) else step.computed


def assemble(layout: bytes, replies: Mapping[int, Sequence[bytes]]) -> bytes:
    """Return the client's encoded reply. ``replies`` has, by shard, the encoded reply to each command of its part."""
    is_multi, steps = _DECODER.decode(layout)
    merged = [step if isinstance(step, bytes) else _merge(step, replies) for step in steps]
    return b"".join([b"*%d\r\n" % len(steps), *merged] if is_multi else merged)


def _merge(step: Merged, replies: Mapping[int, Sequence[bytes]]) -> bytes:
    found = [replies[shard][at] for shard, at in step.sources]
    errors = [reply for reply in found if reply.startswith(b"-")]
    if not errors:
        return step.computed or _MERGES[step.merge](found, step.order)
    if not step.writes or len(errors) == len(found):
        return errors[0]
    shard, _ = step.sources[found.index(errors[0])]
    cause = errors[0][1:-2].decode(errors="replace")
    return encode(PartialError(f"the command ran only in part, so check its keys; shard {shard} replied: {cause}"), 2)


def _in_key_order(arrays: list[bytes], order: list[int]) -> bytes:
    """Copy the items of large arrays only once, because those may take much of the node's memory."""
    if sum(map(len, arrays)) <= _COPIED_BYTES_MAX:
        items = [data[data.index(b"\n") + 1 :] for data in arrays]
        return b"*%d\r\n%b" % (len(order), merge_replies(struct.pack(f"{len(order)}H", *order), items) or b"")
    views, offsets = [memoryview(array) for array in arrays], [array.index(b"\n") + 1 for array in arrays]
    pieces: list[bytes | memoryview] = [b"*%d\r\n" % len(order)]
    for source in order:
        start = offsets[source]
        offsets[source] = end = advance_replies(arrays[source], start, 1)[0]
        pieces.append((views if end - start > _VIEW_BYTES else arrays)[source][start:end])
    return b"".join(pieces)


def _streams(replies: list[bytes], _order: list[int]) -> bytes:
    found = [reply for reply in replies if reply.startswith((b"*1\r\n", b"%1\r\n"))]
    if not found:
        return replies[0]
    return b"%c%d\r\n%b" % (found[0][0], len(found), b"".join([reply[4:] for reply in found]))


def _counts(replies: list[bytes], _order: list[int]) -> bytes:
    rows = zip(*(reply.split(b"\r\n") for reply in replies), strict=True)
    return b"\r\n".join([b":%d" % sum(int(item[1:]) for item in row) if row[0][:1] == b":" else row[0] for row in rows])


_MERGES: Final[dict[Merge, Callable[[list[bytes], list[int]], bytes]]] = {
    Merge.FIRST: lambda replies, _: replies[0],
    Merge.SUM: lambda replies, _: b":%d\r\n" % sum(int(reply[1:]) for reply in replies),
    Merge.KEY_ORDER: _in_key_order,
    Merge.STREAMS: _streams,
    Merge.COUNTS: _counts,
}
