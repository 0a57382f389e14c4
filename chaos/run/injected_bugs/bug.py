"""Describes an injected bug."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

Replacement = tuple[Any, str, Any]
"""The object to patch, the name of its attribute, and the new value."""


@dataclass(frozen=True, slots=True)
class InjectedBug:
    """A bug, and the scenario that exposes it."""

    description: str
    seen_in: str
    """The systems that had this bug or a similar one, or *folklore* for a common mistake."""
    replacements: Sequence[Replacement]
    workload: str
    nemesis: str
    model: str
    """The model whose checker must report a violation, or the name of another check that must fail."""
    runs: int = 3
    """The number of runs within which the bug must be detected."""
    seconds: float = 8.0
    clients: int = 16
    settings: Sequence[tuple[str, Any]] = ()
    """Node settings under which the faulty code runs, however few operations a slow machine completes."""
    shards: int = 1
    tier: bool = False
    features: frozenset[str] = frozenset()
    anomalies: Sequence[str] = ()
    """The anomalies that the checker must name, all in one run. It may find others too."""
