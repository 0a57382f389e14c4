"""Polls the nodes during a run and records their roles and terms, and when they are down."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final, Self

from chaos.run.targets import Target

POLL_S: Final = 0.25

Roles = dict[str, list[tuple[float, str, int | None]]]
"""The role changes of each node, as (time on the history's clock, role, term). Redis has no terms."""


class Observer:
    """A context manager that polls each node from its own thread."""

    def __init__(self, target: Target, now: Callable[[], float]) -> None:
        self._target = target
        self._now = now
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._watch, args=(node,)) for node in range(len(target.names))]
        self.roles: Roles = {name: [] for name in target.names}

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    @property
    def leader(self) -> str:
        """The name of the node that was last seen as the leader with the highest term, or else the newest leader."""
        last = {name: seen[-1] for name, seen in self.roles.items() if seen}
        found = [(term or 0, since, name) for name, (since, role, term) in last.items() if role == "leader"]
        return max(found)[2] if found else "none"

    def _watch(self, node: int) -> None:
        seen = self.roles[self._target.names[node]]
        while not self._stopped.wait(POLL_S):
            status = self._target.status(node)
            if status is None:
                role, term = "down", seen[-1][2] if seen else None
            else:
                role, term = status["role"], int(status["term"]) if "term" in status else None
            if not seen or (role, term) != seen[-1][1:]:
                seen.append((self._now(), role, term))
