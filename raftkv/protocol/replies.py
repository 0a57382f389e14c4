"""The Python types that a command may return, and their encodings in RESP2 and RESP3.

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
``NamedPairs``     array of two-element arrays              map
``Verbatim``       bulk string                              verbatim string
``BigNumber``      bulk string                              big number
``ByProtocol``     its ``resp2``                            its ``resp3``
``RaftKVError``    error                                    error
``Raw``            already encoded for the connection       the same
=================  =======================================  ==========================
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, TypeAlias

Reply: TypeAlias = Any
"""Any type from the table in the module docstring. Containers may be nested."""

OK: Final = "OK"
QUEUED: Final = "QUEUED"


class NilArray:
    """The type of :data:`NIL_ARRAY`."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "NIL_ARRAY"


NIL_ARRAY: Final = NilArray()
"""The null array (``*-1`` in RESP2), returned by an aborted EXEC, by LPOP with a count on a missing key, and others."""


class Coordinate(float):
    """A float that Redis formats without an exponent, with up to 17 decimals."""

    __slots__ = ()

    @property
    def text(self) -> bytes:
        """The formatted number, such as ``13.36138933897018433`` or ``-5``."""
        text = f"{self:.17f}".rstrip("0").rstrip(".")
        return b"0" if text == "-0" else text.encode()


class SetReply(list[Any]):
    """Members of a set, in a deterministic order."""


class Push(list[Any]):
    """A push message, such as a pub/sub message or a subscription confirmation."""


class Pairs(list[tuple[Any, Any]]):
    """Pairs such as member and score, or field and value: a flat array in RESP2, nested pairs in RESP3."""


class NamedPairs(list[tuple[Any, Any]]):
    """Name and value pairs as XREAD returns them: nested pairs in RESP2, a map in RESP3. A name may repeat."""


@dataclass(frozen=True, slots=True)
class Verbatim:
    """Human-readable text (INFO, LOLWUT). ``kind`` is ``txt`` or ``mkd``."""

    text: bytes
    kind: str = "txt"


@dataclass(slots=True)
class ByProtocol:
    """A reply whose structure differs between RESP2 and RESP3, like some RedisJSON replies."""

    resp2: Reply
    resp3: Reply


class BigNumber(bytes):
    """The digits of an integer of any length, which a script may return."""


class Raw(bytes):
    """Bytes that are already RESP."""
