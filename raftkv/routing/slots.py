"""The presumed owners of the slots. They are only hints: a shard redirects the requests for slots that it does not own."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import NamedTuple

from raftkv.protocol.slots import SLOTS


class Redirect(NamedTuple):
    """A MOVED reply."""

    slot: int
    address: str
    shard: int | None
    """Only a proxy is told the shard's number."""


def parse_redirect(message: str, sender: str = "") -> Redirect | None:
    """Parse what follows MOVED in a reply from the node at ``sender``. Return None if it is malformed."""
    words = message.split()
    if len(words) not in {2, 3} or not all(map(str.isdigit, words[::2])):
        return None
    host, _, port = words[1].rpartition(":")
    host = host or sender.rpartition(":")[0]  # an empty host means the host that replied
    address = f"[{host}]:{port}" if ":" in host and host[0] != "[" else f"{host}:{port}"
    return Redirect(int(words[0]) % SLOTS, address, int(words[2]) if words[2:] else None) if port.isdigit() else None


def owner_table(ranges: Iterable[tuple[int, int, int]], default: int = 0) -> array[int]:
    """Return the shard of each slot, given (first slot, last slot, shard) for each range."""
    owners = array("H", [default]) * SLOTS
    for first, last, shard in ranges:
        owners[first : last + 1] = array("H", [shard]) * (last + 1 - first)
    return owners
