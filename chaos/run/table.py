"""Runs every workload under every kind of fault and summarizes the verdicts and downtimes in a Markdown table."""

from __future__ import annotations

import json
import statistics
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from chaos.judges import Answer
from chaos.run.nemeses import NEMESES, chosen
from chaos.run.start import Wishes, start

GROUPS: Final = (
    "partition", "clients-cut", "slow,throttled,lossy", "kill", "pause", "restart", "power", "clock", "disk,flip", "members",
    "transfer,snapshots",
)  # fmt: skip
"""The groups of faults that alternate within one run. Each fault occurs several times a minute."""
CLIENTS: Final = 30
HEAD: Final = (
    "| fault | times | runs | operations | unknown | verdict | median downtime | max downtime | after healing |",
    "|---|---|---|---|---|---|---|---|---|",
)


def run(groups: Sequence[str], seconds: float, times: int, runs: Path) -> tuple[Answer, str]:
    """Run the groups and return the worst verdict and the table. Raise ConfigError for an unknown group."""
    for group in groups:
        chosen(group)
    found: list[dict[str, Any]] = []
    for group in groups:
        for seed in range(1, times + 1):
            before = set(runs.glob("*")) if runs.exists() else set()
            command = f"raftkv chaos run --workload all --nemesis {group} --time {seconds:g} --concurrency {CLIENTS} --seed {seed}"
            start(Wishes("all", group, seconds, CLIENTS, "dev", 3, "", "", seed, "", "", "", runs, command))
            (directory,) = set(runs.glob("*")) - before
            found.append(json.loads((directory / "results.json").read_text("utf-8")))
    answers: set[Answer] = {one["verdict"] for one in found}
    worst: Answer = "refuted" if "refuted" in answers else "unknown" if "unknown" in answers else "ok"
    return worst, "\n".join([*HEAD, *rows(found)])


def rows(results: Sequence[dict[str, Any]]) -> list[str]:
    """Return one row per kind of fault. Its operation counts and verdicts cover all runs that included the fault."""
    runs: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    outages: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for one in results:
        for fault in one["availability"]:
            runs[fault["name"]].append(one)
            outages[fault["name"]].append(fault)
    lines = []
    for name in filter(runs.__contains__, NEMESES):
        counts = [one["counts"] for one in runs[name]]
        verdicts = sorted({one["verdict"] for one in runs[name]})
        healed = [one["after_heal_s"] for one in outages[name] if one["after_heal_s"] is not None]
        lines.append(
            f"| {name} | {sum(one['times'] for one in outages[name])} | {len(runs[name])} "
            f"| {sum(sum(one.values()) for one in counts):,} | {sum(one['info'] for one in counts):,} | {', '.join(verdicts)} "
            f"| {statistics.median(one['median_s'] for one in outages[name]):.2f} s "
            f"| {max(one['longest_s'] for one in outages[name]):.2f} s | {max(healed, default=0.0):.2f} s |"
        )
    return lines
