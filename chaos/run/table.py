"""Runs every workload under every kind of fault and summarizes the verdicts and downtimes in a Markdown table."""

from __future__ import annotations

import json
import statistics
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from chaos.checkers.models import VERDICT_LABELS, Validity
from chaos.run.nemeses import NEMESES, select_nemeses
from chaos.run.start import RunOptions, start

GROUPS: Final = (
    "partition",
    "clients-cut",
    "slow,throttled,lossy",
    "kill",
    "pause",
    "restart",
    "power",
    "clock",
    "disk,flip",
    "members",
    "wipe",
    "old-disks-minority",
    "transfer,snapshots",
)
"""The groups of faults that alternate within one run. Each fault occurs several times a minute."""
CLIENTS: Final = 30
HEAD: Final = (
    "| fault | times | runs | operations | unknown | verdict | median downtime | max downtime | after healing |",
    "|---|---|---|---|---|---|---|---|---|",
)


def run(groups: Sequence[str], seconds: float, times: int, runs: Path) -> tuple[Validity, str]:
    """Run all workloads ``times`` times under each selection of nemeses in ``groups``, such as ``partition``. Return
    the worst verdict and a Markdown table of the results. Raise ConfigError for an unknown nemesis.
    """
    for group in groups:
        select_nemeses(group)
    found: list[dict[str, Any]] = []
    for group in groups:
        for seed in range(1, times + 1):
            before = set(runs.glob("*")) if runs.exists() else set()
            command = f"raftkv chaos run --workload all --nemesis {group} --time {seconds:g} --concurrency {CLIENTS} --seed {seed}"
            start(RunOptions("all", group, seconds, CLIENTS, "dev", 3, "", "", seed, "", "", "", runs, command))
            (directory,) = set(runs.glob("*")) - before
            found.append(json.loads((directory / "results.json").read_text("utf-8")))
    verdicts: set[Validity] = {item["verdict"] for item in found}
    worst: Validity = "refuted" if "refuted" in verdicts else "unknown" if "unknown" in verdicts else "ok"
    return worst, "\n".join([*HEAD, *rows(found)])


def rows(results: Sequence[dict[str, Any]]) -> list[str]:
    """Return one row per kind of fault. Its operation counts and verdicts cover all runs that included the fault."""
    runs: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    outages: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for result in results:
        for fault in result["availability"]:
            runs[fault["name"]].append(result)
            outages[fault["name"]].append(fault)
    lines = []
    for name in filter(runs.__contains__, NEMESES):
        counts = [item["counts"] for item in runs[name]]
        verdicts = sorted({VERDICT_LABELS[item["verdict"]] for item in runs[name]})
        healed = [item["after_heal_s"] for item in outages[name] if item["after_heal_s"] is not None]
        lines.append(
            f"| {name} | {sum(item['times'] for item in outages[name])} | {len(runs[name])} "
            f"| {sum(sum(count.values()) for count in counts):,} | {sum(count['info'] for count in counts):,} | {', '.join(verdicts)} "
            f"| {statistics.median(item['median_s'] for item in outages[name]):.2f} s "
            f"| {max(item['longest_s'] for item in outages[name]):.2f} s | {max(healed, default=0.0):.2f} s |"
        )
    return lines
