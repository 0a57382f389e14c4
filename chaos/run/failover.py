"""Checks that a failover is invisible to redis-py clients that are connected to the surviving nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from chaos.clients import IndeterminateResult
from chaos.run.nemeses import Nemesis
from chaos.run.results import Fault

PROPERTY: Final = "plain clients of surviving nodes get no unknown outcome"
KILLS: Final = frozenset({"kill-leader", "kill-follower"})
"""The faults that kill a single, named node. Under other faults a request may legitimately time out."""
NODES_MIN: Final = 3


def applies(nemeses: Sequence[Nemesis], nodes: int) -> bool:
    """Return whether a run can check that clients do not notice failovers. That needs at least three nodes and only
    nemeses that kill a single node, so that a majority keeps running.
    """
    return nodes >= NODES_MIN and KILLS.issuperset(nemesis.name for nemesis in nemeses)


def violations(
    indeterminate: Iterable[tuple[float, IndeterminateResult]], faults: Sequence[Fault], names: Mapping[str, str]
) -> list[str]:
    """Return a message for each indeterminate result that a client saw, since a failover should cause none.

    A broken connection is excused if the client's own node had been killed. ``names`` maps the nodes' addresses to
    their names.
    """
    return [
        f"at {time:.2f} s a client of {names[result.address]} got {result.error}"
        for time, result in indeterminate
        if not (
            result.disconnected and any(fault.what == names[result.address] and fault.begin <= time for fault in faults)
        )
    ]


def is_timeout(violation: str) -> bool:
    """Return whether the client or the node gave up waiting, as they also do on a slow machine."""
    return any(words in violation for words in ("TimeoutError", "request_timeout_ms", "did not answer in time"))
