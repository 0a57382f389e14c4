"""``python -m benchmarks.forwarding --other DIR``: what a forwarded SET costs, compared with another checkout.

Two clusters of three nodes run side by side, one from each source tree. A follower of each is loaded in short
alternating turns, so that both see the same noise. The result is the median over the turns of the CPU time that a SET
costs all three nodes together, and of the latency of a single client.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from benchmarks import tools
from benchmarks.processor import exact_cpu_s
from chaos.cluster import Cluster
from raftkv.admin.children import search_path
from raftkv.admin.topology import free_layout

KEYS: Final = 10_000
CASES: Final = ((50, 1), (50, 16), (1, 1))
"""Clients, and commands in each pipeline."""
NO_SNAPSHOTS: Final = {"snapshot_entries": 100_000_000, "snapshot_log_bytes": "64gb"}


def start(stack: ExitStack, source: Path) -> Cluster:
    """Start a cluster that runs the code in ``source``."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-forwarding-")))
    cluster = stack.enter_context(closing(Cluster(free_layout(3, directory), 0, **NO_SNAPSHOTS)))
    cluster.extra_env = {node: search_path(source) for node in range(3)}
    cluster.start_all()
    cluster.wait_ready()
    return cluster


def cpu_seconds(cluster: Cluster) -> float:
    """Return the total CPU time of all nodes."""
    return sum(exact_cpu_s(pid) for pid in cluster.pids if pid is not None)


def turn(cluster: Cluster, port: int, clients: int, pipeline: int, seconds: float) -> tuple[float, float]:
    """Run one turn. Return the CPU time per SET and the median latency, both in microseconds."""
    before = cpu_seconds(cluster)
    sample = tools.resp(port, "set", clients=clients, pipeline=pipeline, seconds=seconds, keys=KEYS)
    if sample.errors:
        raise tools.BenchError(f"{sample.errors} errors, the first: {sample.error}")
    return 1e6 * (cpu_seconds(cluster) - before) / sample.commands, 1000 * sample.p50_ms


def row(name: str, pairs: list[tuple[float, float]]) -> str:
    """Format a row: the medians of both trees, and the median and quartiles of the per-turn ratios."""
    low, middle, high = statistics.quantiles([this / other for this, other in pairs])
    this, other = (statistics.median(side) for side in zip(*pairs, strict=True))
    return f"| {name} | {this:.1f} | {other:.1f} | {middle:.3f} | {low:.3f} to {high:.3f} |"


def main() -> int:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--other", type=Path, required=True, help="another checkout, with its C extension built")
    parser.add_argument("--turns", type=int, default=20, help="turns per case and cluster")
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each turn")
    parser.add_argument("--leader", action="store_true", help="load the leader instead of a follower")
    options = parser.parse_args()
    if not (options.other / "raftkv" / "__init__.py").exists() or options.turns < 2:
        parser.error("--other must be a checkout of raftkv, and --turns at least 2")
    tools.build_loadgen()
    with ExitStack() as stack:
        clusters = [start(stack, source) for source in (Path(__file__).parents[1], options.other)]
        leaders = [cluster.leader() for cluster in clusters]
        ports = [
            cluster.ports[at if options.leader else (at + 1) % 3] for cluster, at in zip(clusters, leaders, strict=True)
        ]
        print("| clients x pipeline | this, µs | other, µs | ratio | quartiles |\n|---|---|---|---|---|")
        for clients, pipeline in CASES:
            turns = []
            for number in range(options.turns + 1):
                order = (0, 1) if number % 2 else (1, 0)
                turns.append({at: turn(clusters[at], ports[at], clients, pipeline, options.seconds) for at in order})
            del turns[0]  # warm-up
            print(row(f"{clients}x{pipeline}, CPU", [(turn[0][0], turn[1][0]) for turn in turns]), flush=True)
            if clients == 1:
                print(row("1x1, latency", [(turn[0][1], turn[1][1]) for turn in turns]))
        if leaders != [cluster.leader() for cluster in clusters]:
            print("A leader changed during the run, so the figures are void.", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
