"""The history that simulated clients have observed, and the final check of a node's state against it.

Every key's observed value is a monotonically increasing number (:mod:`chaos.sim.workloads.clients`).
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
from typing import Any

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember


@dataclass(slots=True)
class KeyBounds:
    """The known bounds on a key's monotonically increasing value."""

    floor: int = 0
    """The highest value acknowledged or read. No later read may return less."""
    ceiling: int = 0
    """The highest value requested. No read may return more."""
    risen: list[tuple[float, int]] = field(default_factory=list)
    """The (time, value) of each increase of the floor, in order."""

    def raise_floor(self, now: float, value: int) -> None:
        """Record that ``value`` was acknowledged or read at time ``now``, so that no later read may return less."""
        if value > self.floor:
            self.floor = value
            self.risen.append((now, value))

    def floor_at(self, time: float) -> int:
        """Return the highest value that had been acknowledged or read by ``time``."""
        position = bisect_right(self.risen, time, key=lambda item: item[0])
        return self.risen[position - 1][1] if position else 0


@dataclass(slots=True)
class Appended:
    """An element that a client tried to append to a list. Kept in request order."""

    token: bytes
    acknowledged: bool = False


@dataclass(slots=True)
class History:
    """Everything that the clients have requested and observed."""

    keys: dict[bytes, KeyBounds] = field(default_factory=dict)
    lists: dict[bytes, list[Appended]] = field(default_factory=dict)
    counted: dict[int, str] = field(default_factory=dict)
    """Maps each INCR reply to the client that got it. No value may be returned twice."""
    acknowledged: int = 0
    unknown: int = 0
    refused: int = 0
    reads: int = 0
    seen: dict[tuple[str, int, bytes], int] = field(default_factory=dict)
    """The last value read per (node, incarnation, key). No later read there may return less."""
    last_acknowledged_s: float = 0.0
    """The time of the latest acknowledgement."""

    def key(self, name: bytes) -> KeyBounds:
        """Return the key's bounds, creating them on first use."""
        return self.keys.setdefault(name, KeyBounds())


def check_history(history: History, member: SimMember) -> None:
    """Check the final state of ``member`` against the clients' history."""

    def value(*argv: bytes) -> Any:
        return member.query(list(argv), member.machine.stamp_ms)

    for name, key in history.keys.items():
        if name not in history.lists:
            found = int(value(b"GET", name) or 0)
            if not key.floor <= found <= key.ceiling:
                raise Violation("lost write", f"{name.decode()} is {found}, not {key.floor}..{key.ceiling}")
    for name, elements in history.lists.items():
        check_list(name, elements, value(b"LRANGE", name, b"0", b"-1"))


def check_list(name: bytes, requested: list[Appended], found: object) -> None:
    """Check that the list holds every acknowledged element once and in order, and nothing that was never sent."""
    assert isinstance(found, list)
    tokens = [bytes(item).rstrip(b".") for item in found]
    if len(set(tokens)) != len(tokens):
        raise Violation("applied twice", f"{name.decode()} holds an element twice: {tokens}")
    positions = {token: position for position, token in enumerate(tokens)}
    last = -1
    for appended in requested:
        position = positions.pop(appended.token.rstrip(b"."), None)
        if position is None and appended.acknowledged:
            raise Violation("lost write", f"{name.decode()} lacks {appended.token.decode()}, which was acknowledged")
        if position is not None and position < last:
            raise Violation(
                "order", f"{name.decode()}: {appended.token.decode()} precedes an element that was sent earlier"
            )
        last = last if position is None else position
    if positions:
        raise Violation("invented", f"{name.decode()} holds elements that no client sent: {sorted(positions)[:3]}")
