"""Runs clusters with injected bugs until a checker detects each bug, and reports how many runs that took."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from chaos.patches import NO_PATCH, Patch
from chaos.run.injected_bugs import INJECTED_BUGS, InjectedBug, inject_bug
from chaos.run.nemeses import select_nemeses
from chaos.run.runner import Plan
from chaos.run.sharded_run import new_run
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import LocalCluster
from chaos.workloads import WORKLOADS
from raftkv.errors import ConfigError

NODES: Final = 3
WRITES: Final = 100
"""The number of writes to wait for before and after each fault."""
BUGGY_TIMEOUT_S: Final = 20.0
"""The recovery timeout with an injected bug. It is short, because such a cluster may never recover."""
HEALTHY_TIMEOUT_S: Final = 60.0
"""The recovery timeout without an injected bug."""


class Detection(NamedTuple):
    """The result of testing one injected bug."""

    name: str
    runs: int
    """The number of runs that were made."""
    reason: str
    """The violation that the expected checker reported, or an empty string if the bug was not detected."""


def detect_all(name: str, runs: Path) -> bool:
    """Test all injected bugs, or only ``name``, print a table, and return whether all were detected.

    Raise ConfigError for an unknown name.
    """
    if name and name not in INJECTED_BUGS:
        raise ConfigError(f"unknown bug {name!r}; valid bugs: {', '.join(INJECTED_BUGS)}")
    names = [name] if name else list(INJECTED_BUGS)
    print(row("bug", "workload", "nemesis", "runs", "anomaly"))
    missed = 0
    for item in names:
        bug = INJECTED_BUGS[item]
        detection = detect(item, runs)
        missed += not detection.reason
        found = f"{detection.runs} of {bug.runs}"
        wanted = f" as {', '.join(bug.anomalies)}" if bug.anomalies else ""
        reason = detection.reason or f"NOT DETECTED{wanted}; see {runs / item}"
        print(row(item, bug.workload, bug.nemesis, found, reason), flush=True)
    print(f"{len(names) - missed} of {len(names)} were caught")
    return not missed


def row(*cells: str) -> str:
    """Format a row of the table."""
    widths = (24, 15, 19, 7, 0)
    return "".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip()


def detect(name: str, runs: Path) -> Detection:
    """Inject the bug ``name`` and repeat its chaos scenario until the expected checker reports a violation, or the
    bug's maximum number of runs is reached.

    If the bug is not detected, the files of the last run stay under the directory ``runs`` for inspection.
    """
    bug = INJECTED_BUGS[name]
    patch = Patch.of(inject_bug, name)
    directory = runs / name
    for number in range(1, bug.runs + 1):
        shutil.rmtree(directory, ignore_errors=True)
        found = run_scenario(bug, number, directory, patch)
        if reason := evidence_of(bug, found):
            shutil.rmtree(directory)
            return Detection(name, number, reason)
    return Detection(name, bug.runs, "")


def evidence_of(bug: InjectedBug, found: dict[str, Any]) -> str:
    """Return what the results of a run say about ``bug``, or an empty string unless they have all that it must produce."""
    refuted = [check for check in found["checks"] if (check["name"], check["verdict"]) == (bug.model, "refuted")]
    if bug.anomalies:
        counts = refuted[0]["anomalies"] if refuted else {}
        named = all(name in counts for name in bug.anomalies)
        return ", ".join(f"{name} ({count:,})" for name, count in counts.items()) if named else ""
    reasons = [f"{item['key']}: {item['reason']}" for item in found["violations"] if item["check"] == bug.model]
    return next(iter([*reasons, *(check["note"] for check in refuted)]), "")


def run_scenario(bug: InjectedBug, seed: int, directory: Path, patch: Patch = NO_PATCH) -> dict[str, Any]:
    """Run the workload and nemeses that expose ``bug`` once, and return the results. ``patch`` injects the bug;
    without it, the history should be valid.
    """
    nemeses = select_nemeses(bug.nemesis, sharded=bug.shards > 1, tier=bug.tier)
    timeout_s = BUGGY_TIMEOUT_S if patch else HEALTHY_TIMEOUT_S
    rng = Random(seed)  # noqa: S311 -- reproducible, no secret
    wanted, files = frozenset(nemesis.needs for nemesis in nemeses), directory / "nodes"
    if bug.tier:
        wanted |= {"tier"}
    target = (
        ShardedTarget(files, bug.shards, 1, wanted, rng, patch=patch)
        if bug.shards > 1
        else LocalCluster(files, NODES, wanted, rng, patch=patch, timeout_s=timeout_s, **dict(bug.settings))
    )
    try:
        plan = Plan(
            [WORKLOADS[bug.workload]],
            nemeses,
            bug.seconds,
            bug.clients,
            seed,
            directory,
            "raftkv chaos plants",
            converged_within_s=timeout_s,
            writes_between=WRITES,
            features=bug.features,
        )
        new_run(plan, target, _discard_progress).execute()
    finally:
        target.close()
    found: dict[str, Any] = json.loads((directory / "results.json").read_text(encoding="utf-8"))
    return found


def _discard_progress(_text: str) -> None:
    """Discard progress messages, so that only the table is printed."""
