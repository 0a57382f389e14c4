"""Keys of several types and databases that are written once, before any move, and must be unchanged at the end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command

DATABASES: Final = (0, 2)
DEADLINE_MS: Final = 4_000_000_000_000
"""No simulated clock gets this far."""
TYPES: Final[tuple[tuple[list[bytes], list[bytes], Any], ...]] = (
    ([b"SET", b"value"], [b"GET"], b"value"),
    ([b"RPUSH", b"a", b"b"], [b"LRANGE", b"0", b"-1"], [b"a", b"b"]),
    ([b"HSET", b"field", b"value"], [b"HGET", b"field"], b"value"),
    ([b"SADD", b"member"], [b"SISMEMBER", b"member"], 1),
    ([b"ZADD", b"2", b"b", b"1", b"a"], [b"ZRANGE", b"0", b"-1"], [b"a", b"b"]),
    ([b"XADD", b"1-1", b"field", b"value"], [b"XLEN"], 1),
)
"""For each type: a write and a read, both without their key, and the read's reply."""


def _keys(count: int) -> Iterator[tuple[int, int, bytes, int]]:
    """Yield each key's number, database, name and deadline, which is -1 for none."""
    for number in range(count):
        yield number, DATABASES[number % 5 == 0], b"ballast-%d" % number, -1 if number % 7 > 2 else DEADLINE_MS + number


def ballast_entry(count: int) -> bytes:
    """Return the groups that write ``count`` keys. They may be applied more than once."""
    groups = []
    for number, database, key, deadline in _keys(count):
        name, *args = TYPES[number % len(TYPES)][0]
        expiry = encode_command([b"PEXPIREAT", key, b"%d" % deadline]) if deadline > 0 else b""
        data = encode_command([b"DEL", key]) + encode_command([name, key, *args]) + expiry
        groups.append(encode_group(Group(PLAIN, database, 2 + bool(expiry), data)))
    return b"".join(groups)


def check_ballast(count: int, query: Callable[[int, bytes, list[bytes]], Any]) -> None:
    """Check every key's value and deadline. ``query`` runs a command on the owner of a key."""
    for number, database, key, deadline in _keys(count):
        _, (name, *args), expected = TYPES[number % len(TYPES)]
        found = query(database, key, [name, key, *args]), query(database, key, [b"PEXPIRETIME", key])
        if found != (expected, deadline):
            raise Violation("lost key", f"{key.decode()} has the value and deadline {found}, not {expected, deadline}")
