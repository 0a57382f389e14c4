"""Payloads for RESTORE and FUNCTION RESTORE: valid ones, and damaged ones with a correct checksum."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from random import Random
from typing import Final

from raftkv.store import listpack
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.primitives import length

_FOOTER_BYTES: Final = 10
_SPLICES: Final = (
    *(b"", b"\x00", b"\x01", b"\x7f", b"\xff", b"\xc0\x80", b"\xc3", b"\x80\xff\xff\xff\xff"),
    *(length(number) for number in (2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1)),
    *(listpack.integer(number) for number in (-1, -(2**63), 2**63 - 1)),
    *(struct.pack("<d", float(text)) for text in ("nan", "-inf", "-0")),
)


def _string(data: bytes) -> bytes:
    return length(len(data)) + data


def compact_payloads() -> list[bytes]:
    """Return payloads in the compact encodings that only Redis writes."""
    pack = _string(listpack.listpack([listpack.element(word) for word in (b"a", b"1", b"b", b"-70000")]))
    ziplist = _string(struct.pack("<IIH", 16, 13, 2) + b"\x00\x01a\x03\xf2\xff")
    bodies = [
        *(bytes([code]) + pack for code in (16, 17, 20)),  # hash, sorted set, set
        *(bytes([code]) + ziplist for code in (10, 12, 13)),  # list, sorted set, hash
        b"\x12\x01\x02" + pack,  # a quicklist of listpacks
        b"\x0e\x01" + ziplist,  # a quicklist of ziplists
        b"\x0b" + _string(struct.pack("<IIhh", 2, 2, -1, 7)),  # an intset
        b"\x09" + _string(b"\x01\x01a\x01\x001\xff"),  # a zipmap
        b"\x03\x02\x01a\x031.5\x01b\xfe",  # scores as text
        b"\x00\xc1\x39\x30",  # an integer
        b"\x00\xc3\x05\x14\x00a\xe0\x0a\x00",  # LZF
    ]
    return [with_footer(body) for body in bodies]


def damaged(rng: Random, payloads: Iterable[bytes]) -> bytes:
    """Return one of the payloads with a few bytes changed, inserted or removed."""
    body = bytearray(rng.choice(list(payloads))[:-_FOOTER_BYTES])
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        at = rng.randrange(len(body) + 1)
        piece = rng.choice(_SPLICES) if rng.random() < 0.6 else rng.randbytes(1)
        body[at : at + rng.choice((0, 1, 1, len(piece), len(piece)))] = piece
    return with_footer(bytes(body))
