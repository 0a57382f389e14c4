"""``results.json``: what the runner knows beside the history. Fields that it does not know here are passed over."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import msgspec

FORMAT: Final = 1
Judgement: TypeAlias = Literal["ok", "refuted", "unknown"]


class Deed(msgspec.Struct, frozen=True):
    """An operation that a violation shows; the fields are those of ``chaos.history.Operation``."""

    process: int | str
    action: str
    key: str = ""
    model: str = ""
    argument: Any = None
    outcome: str = "info"
    result: Any = None
    invoked: float = 0.0
    completed: float | None = None
    """None: nobody knows whether it happened."""


class Violation(msgspec.Struct, frozen=True):
    """What no promise allows, and the operations that show it."""

    reason: str
    check: str = ""
    key: str = ""
    witnesses: tuple[Deed, ...] = ()
    context: tuple[Deed, ...] = ()
    """Other operations around them."""


class Check(msgspec.Struct, frozen=True):
    """One judge's verdict on one workload."""

    name: str
    verdict: Judgement
    about: str = ""
    workload: str = ""
    judged: int | None = None
    note: str = ""
    seconds: float | None = None


class Fault(msgspec.Struct, frozen=True):
    """What was done to the cluster."""

    name: str
    begin: float
    end: float | None = None
    """None: it was never taken back."""
    what: str = ""
    undone: float | None = None
    """When the nemesis took it back; the cluster recovered from then until ``end``."""
    recovered: bool | None = True
    """False: the runner gave up at ``end``. None: the run was interrupted."""


class Availability(msgspec.Struct, frozen=True):
    """How long clients had no success because of one kind of fault."""

    name: str
    times: int | None = None
    longest_s: float | None = None
    median_s: float | None = None
    after_heal_s: float | None = None


class Cluster(msgspec.Struct, frozen=True):
    """What was struck."""

    kind: str = ""
    nodes: tuple[str, ...] = ()
    settings: dict[str, Any] = {}


class Results(msgspec.Struct, frozen=True):
    """The whole file."""

    verdict: Judgement
    format: int = FORMAT
    id: str = ""
    started: str = ""
    seed: int | str | None = None
    command: str = ""
    versions: dict[str, Any] = {}
    cluster: Cluster = Cluster()
    clients: int | None = None
    workloads: tuple[str, ...] = ()
    nemeses: tuple[str, ...] = ()
    load: tuple[float, float] | None = None
    """From when to when clients worked."""
    healed: float | None = None
    checks: tuple[Check, ...] = ()
    violations: tuple[Violation, ...] = ()
    faults: tuple[Fault, ...] = ()
    availability: tuple[Availability, ...] = ()
    longest_gap_s: float | None = None
    roles: dict[str, tuple[tuple[float, str, int | None], ...]] = {}
    """For each node, from when on it had which role in which term."""
    logs: dict[str, str] = {}
    findings: tuple[str, ...] = ()
    """Errors that no client should ever see."""


def read(path: Path) -> Results:
    """The results of a run. Raises ValueError, with the path and the place in it, when they are none."""
    try:
        found = msgspec.convert(json.loads(path.read_text(encoding="utf-8")), Results)
    except (ValueError, msgspec.ValidationError) as error:
        raise ValueError(f"{path} does not hold the results of a chaos run: {error}") from error
    if found.format > FORMAT:
        raise ValueError(f"{path} has format {found.format}, this version reads up to {FORMAT}: use a newer raftkv")
    return found
