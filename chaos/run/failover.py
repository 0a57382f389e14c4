"""Checks that a failover is invisible to redis-py clients that are connected to the surviving nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from chaos.clients import Doubt
from chaos.run.nemeses import Nemesis
from chaos.run.results import Fault

PROMISE: Final = "plain clients of surviving nodes get no unknown outcome"
KILLS: Final = frozenset({"kill-leader", "kill-follower"})
"""The faults that kill a single, named node. Under other faults a request may legitimately time out."""
NODES_MIN: Final = 3


def applies(nemeses: Sequence[Nemesis], nodes: int) -> bool:
    """Return whether the check applies, which requires that a majority keeps running under these nemeses."""
    return nodes >= NODES_MIN and KILLS.issuperset(one.name for one in nemeses)


def noticed(doubts: Iterable[tuple[float, Doubt]], faults: Sequence[Fault], names: Mapping[str, str]) -> list[str]:
    """Describe each indeterminate result, except broken connections to a node that had been killed.

    ``names`` maps the nodes' addresses to their names.
    """
    return [
        f"at {time:.2f} s a client of {names[doubt.address]} got {doubt.error}"
        for time, doubt in doubts
        if not (doubt.disconnected and any(one.what == names[doubt.address] and one.begin <= time for one in faults))
    ]
