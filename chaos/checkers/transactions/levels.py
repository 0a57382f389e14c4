"""The consistency levels of transactions, and the dependency cycles that each prohibits."""

from __future__ import annotations

from typing import Final, NamedTuple

CYCLES: Final = ("G0", "G1c", "G-single", "G-nonadjacent", "G2-item")
"""The classes of cycles, the most severe first: only ``ww`` edges; no ``rw`` edge; one; several, but none directly after
another; any.
"""


class Level(NamedTuple):
    """A consistency level."""

    promise: str
    cycles: tuple[str, ...]
    """The prohibited classes, which are always a prefix of CYCLES."""
    realtime: bool = False
    """Whether a transaction must see those that completed before it began."""


DEFAULT_LEVEL: Final = "strict-serializable"
LEVELS: Final = {
    DEFAULT_LEVEL: Level("transactions are strictly serializable", CYCLES, realtime=True),
    "serializable": Level("transactions are serializable", CYCLES),
    # Adya's repeatable read differs from serializability only for predicates, which these transactions lack.
    "repeatable-read": Level("transactions have repeatable reads", CYCLES),
    "strong-snapshot-isolation": Level("transactions have strong snapshot isolation", CYCLES[:4], realtime=True),
    "snapshot-isolation": Level("transactions have snapshot isolation", CYCLES[:4]),
    "read-committed": Level("transactions read only committed data", CYCLES[:2]),
}
