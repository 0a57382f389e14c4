"""The proxy's hot functions in Python. They define the results of those in ``proxy.c``."""

from __future__ import annotations

import re
from array import array
from binascii import crc_hqx
from typing import Final, TypeAlias

from raftkv.fast.plain import parse

Part: TypeAlias = tuple[int, bytes, int]
"""A shard's number, its encoded commands, and their count."""

_SIZE: Final = re.compile(rb"0|-?[1-9][0-9]{0,17}")
_KEY_COUNT: Final = re.compile(rb"[1-9][0-9]{0,8}")
_SIZE_MAX: Final = 2**31 - 1


def split_by_shard(
    data: bytes, count: int, owners: array[int], table: dict[bytes, int], placed: tuple[tuple[bytes, int], ...] = ()
) -> tuple[bytes, list[Part]] | None:
    """Split ``count`` canonical commands by the owner of each one's keys. Return the index of each command's
    part, as 16-bit numbers, and the parts. Return None if a command has no key that the table can find, or
    has keys in several slots.

    ``owners`` has a 16-bit shard number for each slot. ``table`` maps an upper-case name to ``first | step << 8 |
    last << 16``: the positions of its keys, where a step of 0 means one key, and a last position of 0 means no end. A
    negative value is the position of a key count, which the keys follow. ``placed`` has the key prefixes that have
    a slot of their own.
    """
    order, at = array("H"), 0
    parts: dict[int, tuple[int, list[bytes]]] = {}
    if (routed := _with_slots(data, count, table, placed)) is None:
        return None
    for argv, slot in routed:
        index, members = parts.setdefault(owners[slot], (len(parts), []))
        size = len(str(len(argv))) + 3 + sum(len(str(len(word))) + len(word) + 5 for word in argv)
        order.append(index)
        members.append(data[at : at + size])
        at += size
    return order.tobytes(), [(shard, b"".join(members), len(members)) for shard, (_, members) in parts.items()]


def describe_commands(
    data: bytes, count: int, table: dict[bytes, int], placed: tuple[tuple[bytes, int], ...] = ()
) -> tuple[bytes, set[bytes]] | None:
    """Return the slot of each command, as little-endian 16-bit numbers, and the names as they are spelled. Return None
    where :func:`split_by_shard` does.
    """
    if (routed := _with_slots(data, count, table, placed)) is None:
        return None
    return b"".join(slot.to_bytes(2, "little") for _, slot in routed), {argv[0] for argv, _ in routed}


def _with_slots(
    data: bytes, count: int, table: dict[bytes, int], placed: tuple[tuple[bytes, int], ...]
) -> list[tuple[list[bytes], int]] | None:
    commands, end = parse(data, 0, max(count, 0), len(data), len(data))
    slots = [{_slot_of(key, placed) for key in _keys_at(argv, table.get(argv[0].upper(), 0))} for argv in commands]
    if count < 1 or len(commands) < count or end < len(data) or any(len(own) != 1 for own in slots):
        return None
    return [*zip(commands, map(set.pop, slots), strict=True)]


def _keys_at(argv: list[bytes], position: int) -> list[bytes]:
    if position < 0:
        is_count = -position < len(argv) and _KEY_COUNT.fullmatch(argv[-position])
        return argv[1 - position :][: int(argv[-position])] if is_count else []
    first, step, last = position & 0xFF, position >> 8 & 0xFF, position >> 16 or len(argv)
    return argv[first : last + 1 : step or len(argv)] if first else []


def merge_replies(order: bytes, replies: list[bytes]) -> bytes | None:
    """Put the replies to the parts from :func:`split_by_shard` in command order. Return None if they do not add up."""
    offsets, merged = [0] * len(replies), []
    for part in array("H", order):
        if part >= len(replies):
            return None
        start = offsets[part]
        offsets[part], missing = advance_replies(replies[part], start, 1)
        if missing:
            return None
        merged.append(replies[part][start : offsets[part]])
    return b"".join(merged) if offsets == [*map(len, replies)] else None


def advance_replies(data: bytes | bytearray, at: int, missing: int) -> tuple[int, int]:
    """Skip up to ``missing`` replies from offset ``at``. Return the new offset, and how many are still missing.

    The elements of an unfinished aggregate count as missing, so a call with more data can continue from the result.
    """
    while missing > 0:
        end = data.find(b"\n", at)
        if end < at + 2 or data[end - 1] != ord("\r") or not data[at]:
            break
        mark, after = data[at], end + 1
        if mark in b"$=!*~>%":
            text = data[at + 1 : end - 1]
            if not _SIZE.fullmatch(text) or (size := int(text)) > _SIZE_MAX:
                break
            if mark not in b"$=!":
                missing += max(0, size) * (2 if mark == ord("%") else 1)
            elif size >= 0:
                after += size + 2
                if after > len(data):
                    break
        at, missing = after, missing - 1
    return at, missing


def _slot_of(key: bytes, placed: tuple[tuple[bytes, int], ...]) -> int:
    for prefix, slot in placed:
        if key.startswith(prefix):
            return slot
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closed else key, 0) & 0x3FFF
