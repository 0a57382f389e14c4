"""Generates commands that take a value across the sizes at which its encoding changes, in both directions."""

from __future__ import annotations

from random import Random
from typing import Final

from raftkv.commands.registry import Argv

LENGTH_THRESHOLDS: Final = (64, 100, 128, 256, 512)
"""The elements of a list chunk or a table that is packed again, a stream block, a packed sorted set, a packed set, and
a packed hash or set of integers.
"""
ELEMENT_BYTES_MAX: Final = 254
"""A longer string or element is an object of its own. 129 elements of this size exceed the bytes of a packed value."""
KEYS: Final = (b"string", b"list", b"set", b"hash", b"zset", b"stream")
_LENGTHS: Final = (1, 3, *(threshold + offset for threshold in LENGTH_THRESHOLDS for offset in (-1, 0, 1)), 600)
_WIDTHS: Final = (0, 0, 0, 8, ELEMENT_BYTES_MAX, ELEMENT_BYTES_MAX + 1)
_STEPS: Final = (1, -300, 1 << 24)
"""Integers that are this far apart outgrow 2 and 4 bytes while a set is filled."""
_FILL_STREAM: Final = b"for at = 1, #ARGV do redis.call('XADD', KEYS[1], '*', 'f', ARGV[at]) end"
_ADD: Final = {b"set": b"SADD", b"hash": b"HSET", b"zset": b"ZADD", b"list": b"RPUSH"}
_REMOVE: Final = {b"set": b"SREM", b"hash": b"HDEL", b"zset": b"ZREM"}


def resizes(rng: Random) -> list[list[Argv]]:
    """Return pipelines that each grow or shrink the same value in place. Other commands should run between them."""
    key, width = rng.choice(KEYS), rng.choice(_WIDTHS)
    first, last = rng.choice(_LENGTHS), rng.choice(_LENGTHS)
    if key == b"string":
        return [[[b"SET", key, bytes(first)]], [[b"APPEND", key, bytes(last)]], [[b"SET", key, b"1", b"KEEPTTL"]]]
    step = rng.choice(_STEPS)
    elements = [(b"%d" % (step * number)).ljust(width, b".") for number in range(max(first, last) + 2)]
    return [
        [[b"DEL", key], _add(key, elements[:first])],
        [_add(key, elements[first:])],
        [_shrink(key, elements, min(first, last))],
        [_shrink(key, elements, 1)],
    ]


def _add(key: bytes, elements: list[bytes]) -> Argv:
    if key == b"stream":
        return [b"EVAL", _FILL_STREAM, b"1", key, *elements]
    if key in {b"hash", b"zset"}:  # each field or score is the element's number
        elements = [word for element in elements for word in (element.rstrip(b"."), element)]
    return [_ADD[key], key, *elements]


def _shrink(key: bytes, elements: list[bytes], length: int) -> Argv:
    if key == b"stream":
        return [b"XTRIM", key, b"MAXLEN", b"%d" % length]
    if key == b"list":
        return [b"LTRIM", key, b"%d" % -length, b"-1"]
    return [_REMOVE[key], key, *(item.rstrip(b".") if key == b"hash" else item for item in elements[length:])]
