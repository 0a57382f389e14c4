"""Runs clusters with injected bugs until a checker detects each bug, and reports how many runs that took."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from chaos.run.nemeses import chosen
from chaos.run.plants import PLANTS, Plant
from chaos.run.runner import Plan, Run
from chaos.run.targets import Processes
from chaos.workloads import WORKLOADS
from raftkv.errors import ConfigError

NODES: Final = 3
WRITES: Final = 100
"""The number of writes to wait for before and after each fault."""
PATIENCE_S: Final = 20.0
"""The recovery timeout with an injected bug. It is short, because such a cluster may never recover."""
SOUND_WITHIN_S: Final = 60.0
"""The recovery timeout without an injected bug."""


class Caught(NamedTuple):
    """The result of testing one injected bug."""

    name: str
    runs: int
    """The number of runs that were made."""
    said: str
    """The violation that the expected checker reported, or an empty string if the bug was not detected."""


def catch_all(name: str, runs: Path) -> bool:
    """Test all injected bugs, or only ``name``, print a table, and return whether all were detected.

    Raise ConfigError for an unknown name.
    """
    if name and name not in PLANTS:
        raise ConfigError(f"there is no bug {name!r}; there are: {', '.join(PLANTS)}")
    names = [name] if name else list(PLANTS)
    print(row("bug", "workload", "nemesis", "runs", "anomaly"))
    missed = 0
    for one in names:
        plant = PLANTS[one]
        caught = catch(one, runs)
        missed += not caught.said
        found = f"{caught.runs} of {plant.runs}"
        print(row(one, plant.workload, plant.nemesis, found, caught.said or f"NOT DETECTED; see {runs / one}"), flush=True)
    print(f"{len(names) - missed} of {len(names)} were caught")
    return not missed


def row(*cells: str) -> str:
    """Format a row of the table."""
    widths = (24, 15, 19, 7, 0)
    return "".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip()


def catch(name: str, runs: Path) -> Caught:
    """Run a bug's scenario until the expected checker reports it or the runs are used up.

    If the bug is not detected, the last run is kept for inspection.
    """
    plant = PLANTS[name]
    patch = f"from chaos.run.plants import plant\n\nplant({name!r})"
    directory = runs / name
    for number in range(1, plant.runs + 1):
        shutil.rmtree(directory, ignore_errors=True)
        found = judged(plant, number, directory, patch)
        reasons = [f"{one['key']}: {one['reason']}" for one in found["violations"] if one["check"] == plant.judge]
        if reasons:
            shutil.rmtree(directory)
            return Caught(name, number, reasons[0])
    return Caught(name, plant.runs, "")


def judged(plant: Plant, seed: int, directory: Path, patch: str = "") -> dict[str, Any]:
    """Run a bug's scenario once and return the results. Without ``patch``, the run should be valid."""
    nemeses, patience_s = chosen(plant.nemesis), PATIENCE_S if patch else SOUND_WITHIN_S
    rng = Random(seed)  # noqa: S311 -- reproducible, no secret
    target = Processes(
        directory / "nodes", NODES, frozenset(one.needs for one in nemeses), rng, patch=patch, patience_s=patience_s,
        **dict(plant.settings),
    )  # fmt: skip
    try:
        plan = Plan(
            [WORKLOADS[plant.workload]], nemeses, plant.seconds, plant.clients, seed, directory, "raftkv chaos plants",
            converged_within_s=patience_s, writes_between=WRITES,
        )  # fmt: skip
        Run(plan, target, _say_nothing).go()
    finally:
        target.close()
    found: dict[str, Any] = json.loads((directory / "results.json").read_text(encoding="utf-8"))
    return found


def _say_nothing(_text: str) -> None:
    """Discard progress messages, so that only the table is printed."""
