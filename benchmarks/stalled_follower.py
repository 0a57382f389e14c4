"""Measures write latency while the follower that gets each entry first is stalled.

Under load, the other follower gets new entries only once per ``spare_follower_delay_ms``, so a stall delays a commit by
up to that interval. ``python -m benchmarks.stalled_follower`` compares the default with 0, which sends every entry to
both followers at once. A follower is stalled with SIGSTOP: once, or in turn with the other follower.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import tempfile
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, Final, Literal, cast

from benchmarks import tools
from benchmarks.systems import RaftKV
from raftkv.admin.connection import Connection
from raftkv.config import Settings

TURN_S: Final = 0.2
"""How long the load runs before the first stall, and how long each of the alternating stalls lasts."""
CLIENTS: Final = (1, 50)
SEGMENT: Final = "16mb"
"""A log segment that holds a whole run, and is zero-filled sooner than one of the default size."""

Stall = Literal["none", "once", "alternating"]
STALLS: Final[tuple[Stall, ...]] = ("none", "once", "alternating")


def follower_pids(system: RaftKV, leader: int) -> list[int]:
    """Return the pids of the followers, beginning with the one that has acknowledged the most entries."""
    with Connection(*system.members[leader].client, timeout_s=tools.SLACK_S) as connection:
        rows = cast("list[list[Any]]", connection.request("RAFT.NODES"))
    acknowledged = {row[row.index(b"node") + 1].decode(): row[row.index(b"match_index") + 1] for row in rows}
    followers = [node for node in range(system.nodes) if node != leader]
    followers.sort(key=lambda node: -acknowledged[system.members[node].node_id])
    return [system.pid(node) for node in followers]


def stall_until_done(pids: list[int], load: Future[str], turn_s: float | None) -> None:
    """Keep one of the processes stopped until ``load`` has ended. Switch to the other one every ``turn_s``."""
    while not load.done():
        os.kill(pids[0], signal.SIGSTOP)
        try:
            wait([load], turn_s)
        finally:
            os.kill(pids[0], signal.SIGCONT)
        pids.reverse()


def measure(system: RaftKV, clients: int, stall: Stall, seconds: float) -> str:
    """Return the throughput and latencies of SET as table cells. Raises BenchError if a write fails."""
    system.settle()
    leader = system.leader()
    options = f"-p {system.ports[leader]} -c {clients} -n 2000000000 -T {seconds} -r 10000 -i PING -j"
    with ThreadPoolExecutor() as pool:
        load = pool.submit(tools.run, [tools.BUILD / "loadgen", *options.split()])
        wait([load], TURN_S)
        if stall != "none":
            stall_until_done(follower_pids(system, leader), load, TURN_S if stall == "alternating" else None)
    found = json.loads(load.result())
    if found["errs"]:
        raise tools.BenchError(f"{found['errs']} writes failed, the first with: {found['err1']}")
    if system.leader() != leader:
        raise tools.BenchError("the leader changed, so the measurement is invalid")
    return f"{found['rps']} | {found['p50']:.2f} | {found['p99']:.2f} | {found['max']:.1f}"


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each case")
    seconds = parser.parse_args().seconds
    tools.build_loadgen()
    print("| spare_follower_delay_ms | clients | stall | SET/s | p50, ms | p99, ms | max, ms |")
    print("|---|---|---|---|---|---|---|")
    for delay_ms in (Settings().spare_follower_delay_ms, 0):
        with tempfile.TemporaryDirectory() as directory:
            system = RaftKV(Path(directory))
            system.settings = {"spare_follower_delay_ms": delay_ms, "segment_bytes": SEGMENT}
            with system:
                system.wait_quiet()
                measure(system, 1, "none", TURN_S)  # a write uses up the spare segment, so that another is zero-filled
                system.wait_quiet()
                for clients in CLIENTS:
                    for stall in STALLS:
                        cells = measure(system, clients, stall, seconds)
                        print(f"| {delay_ms} | {clients} | {stall} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
