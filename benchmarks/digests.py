"""Digest comparisons and state repair on three nodes: ``python -m benchmarks.digests [--keys N] [--set-members N]``.

It prints the processor time of a digest and its share of a core in an idle cluster, how long a comparison keeps a
client waiting, and how long a state repair takes.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import redis

from benchmarks.expiry import PIPELINE, VALUE, pipelines
from benchmarks.systems import RaftKV, wait_until
from raftkv.consensus.repair.verification import PERIOD_S

IDLE_S: Final = 10.0
WITHIN_S: Final = 300.0


def metric(client: Any, name: str) -> float:
    """The value of a metric without labels."""
    lines = client.execute_command("RAFT.METRICS").decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


def processor_s(client: Any) -> float:
    """Return the CPU time of the node's own process."""
    return metric(client, "process_cpu_seconds_total")


def children_cpu_s(client: Any) -> float:
    """Return the CPU time of the node's exited child processes."""
    fields = Path(f"/proc/{client.info('server')['process_id']}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def measure_comparison(leader: Any) -> None:
    """Print the cost of one comparison."""
    wait_until(lambda: _verify(leader), "a comparison begins", WITHIN_S)
    began, longest_s = time.monotonic(), 0.0
    while metric(leader, "raftkv_digest_verified_age_seconds") > time.monotonic() - began:
        for _ in range(20):
            sent = time.monotonic()
            leader.ping()
            longest_s = max(longest_s, time.monotonic() - sent)
            time.sleep(0.005)
    cpu_s = metric(leader, "raftkv_digest_cpu_seconds")
    print(f"digest: {cpu_s:.2f} s of processor time, {100 * cpu_s / PERIOD_S:.2f}% of a core when idle")
    print(f"longest PING meanwhile: {1000 * longest_s:.0f} ms")
    before = processor_s(leader)
    time.sleep(IDLE_S)
    print(f"the idle leader otherwise: {100 * (processor_s(leader) - before) / IDLE_S:.1f}% of a core")


def _verify(leader: Any) -> bool:
    try:
        return bool(leader.execute_command("RAFT.VERIFY"))
    except redis.ResponseError:  # one is in progress
        return False


def measure_repair(leader: Any, follower: Any) -> None:
    """Print how long a follower is paused when the leader has to write a snapshot for it."""
    leader.set("probe", "v")
    source = leader.info("raft")["raft_node"]
    began, before, written = time.monotonic(), processor_s(follower), children_cpu_s(leader)
    follower.execute_command("RAFT.REPAIR", source)
    wait_until(lambda: not follower.info("raft")["raft_state_repair"], "the repair has ended", WITHIN_S)
    print(
        f"repair: {time.monotonic() - began:.1f} s; the follower's processor time {processor_s(follower) - before:.1f} s"
    )
    print(f"the source's processor time for its snapshot: {children_cpu_s(leader) - written:.1f} s")


def main() -> None:
    """Fill a cluster and measure both."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--set-members", type=int, default=0, help="also store one set of this size")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, RaftKV(Path(name)) as system:
        clients = [redis.Redis("127.0.0.1", port, socket_timeout=WITHIN_S) for port in system.ports]
        writer = clients[system.leader()]
        for names in pipelines(options.keys):
            writer.mset(dict.fromkeys(names, VALUE))
        for first in range(0, options.set_members, PIPELINE):
            writer.sadd("large", *range(first, min(first + PIPELINE, options.set_members)))
        leader = clients.pop(system.leader())
        measure_comparison(leader)
        measure_repair(leader, clients[0])


if __name__ == "__main__":
    main()
