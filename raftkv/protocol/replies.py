"""What a command may return. The encoder turns it into RESP2 or RESP3.

=================  =======================================  ==========================
Python             RESP2                                    RESP3
=================  =======================================  ==========================
``None``           null bulk string                         null
``NIL_ARRAY``      null array                               null
``str``            simple string                            simple string
``bytes``          bulk string                              bulk string
``int``            integer                                  integer
``bool``           integer 0 or 1                           boolean
``float``          bulk string                              double
``Coordinate``     bulk string, up to 17 decimals           double, the same text
``list, tuple``    array                                    array
``dict``           flat array of key, value                 map
``SetReply``       array                                    set
``Push``           array                                    push
``Pairs``          flat array                               array of two-element arrays
``Named``          array of two-element arrays              map
``Verbatim``       bulk string                              verbatim string
``BigNumber``      bulk string                              big number
``ByProtocol``     its ``resp2``                            its ``resp3``
``RaftKVError``    error                                    error
``Raw``            already encoded for the connection       the same
=================  =======================================  ==========================
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

Reply: TypeAlias = Any
"""One of the types of the table above; nested in containers at will."""

OK: Final = "OK"
QUEUED: Final = "QUEUED"


class NilArray:
    """The type of :data:`NIL_ARRAY`."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "NIL_ARRAY"


NIL_ARRAY: Final = NilArray()
"""``*-1`` in RESP2, as EXEC (aborted), LPOP key count (missing key) and others answer."""


class Coordinate(float):
    """A number that Redis writes without an exponent, and with as many decimals as there are."""

    @property
    def text(self) -> bytes:
        """``13.36138933897018433``, ``-5``"""
        text = f"{self:.17f}".rstrip("0").rstrip(".")
        return b"0" if text == "-0" else text.encode()


class SetReply(list[Any]):
    """Members of a set, in a deterministic order."""


class Push(list[Any]):
    """Not the answer to a command, or not only: a message, or that a subscription began."""


class Pairs(list[tuple[Any, Any]]):
    """Member and score, field and value: flat in RESP2, nested pairs in RESP3."""

    def __init__(self, items: Iterable[tuple[Any, Any]] = ()) -> None:
        super().__init__(items)


class Named(list[tuple[Any, Any]]):
    """Names and what belongs to each, as XREAD answers them; a name may come twice."""


@dataclass(frozen=True, slots=True)
class Verbatim:
    """Text for people (INFO, LOLWUT): ``kind`` is ``txt`` or ``mkd``."""

    text: bytes
    kind: str = "txt"


@dataclass(slots=True)
class ByProtocol:
    """A reply that has another shape in RESP3, as some of RedisJSON's have."""

    resp2: Reply
    resp3: Reply


class BigNumber(bytes):
    """The digits of an integer of any length, as a script may answer one."""


class Raw(bytes):
    """Bytes that are already RESP."""
