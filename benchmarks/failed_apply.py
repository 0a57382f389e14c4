"""How long a cluster pauses when a command fails on every replica: ``python -m benchmarks.failed_apply [--keys N]``.

The bug is injected into INCRBYFLOAT before the nodes start. Each row is the time from sending the command until the next
write is acknowledged.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import redis

import raftkv.commands  # noqa: F401 -- fills the table
from benchmarks.digests import metric
from benchmarks.expiry import VALUE, pipelines
from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch, inject
from raftkv.admin.topology import free_layout
from raftkv.commands.registry import TABLE

WITHIN_S: Final = 300.0


def break_incrbyfloat() -> None:
    """Make INCRBYFLOAT raise. Runs inside each node before it starts."""

    def broken(_context: object, argv: list[bytes]) -> None:
        raise MemoryError if argv[1] == b"memory" else ValueError

    inject(TABLE[b"INCRBYFLOAT"], "function", broken)


def measure(cluster: Cluster, client: Any, key: str, label: str) -> None:
    """Print one row, and wait for the snapshots that follow an abort."""
    last = cluster.applied(cluster.leader())
    wait_until(lambda: all(cluster.applied(node) >= last for node in cluster.running), "the followers", WITHIN_S)
    began = time.monotonic()
    reply = client.pipeline(transaction=False).incrbyfloat(key, 1).execute(raise_on_error=False)[0]
    client.set("probe", "v")
    print(f"{label}: {time.monotonic() - began:.1f} s")
    assert "was aborted; it had no effect" in str(reply), reply

    def saved() -> bool:
        return all(int((cluster.status(node) or {})["snapshot_index"]) >= index for node in cluster.running)

    index = client.execute_command("RAFT.STATUS", "applied_index")[1] - 1
    wait_until(saved, "the snapshots", WITHIN_S)
    client.execute_command("RAFT.QUARANTINE", "CLEAR")


def main() -> None:
    """Fill a cluster and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--entries", type=int, default=20_000, help="single writes in the log before the last row")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        cluster = Cluster(free_layout(3, Path(name)), request_timeout_ms=60_000)
        cluster.patches = dict.fromkeys(range(3), Patch.of(break_incrbyfloat))
        try:
            cluster.start_all()
            cluster.wait_ready()
            client: Any = redis.Redis("127.0.0.1", cluster.ports[cluster.leader()], socket_timeout=WITHIN_S, protocol=2)
            for names in pipelines(options.keys):
                client.mset(dict.fromkeys(names, VALUE))
            # Nodes compare their digests once soon after they start, which would compete for the processor.
            wait_until(lambda: metric(client, "raftkv_digest_cpu_seconds"), "the first digest", WITHIN_S)
            measure(cluster, client, "k", "keys in the log")
            measure(cluster, client, "k", "keys in a snapshot")
            measure(cluster, client, "memory", "keys in a snapshot, MemoryError")
            for _ in range(options.entries):
                client.incr("n")
            measure(cluster, client, "k", f"keys in a snapshot, {options.entries} entries in the log")
        finally:
            cluster.kill(*cluster.running)


if __name__ == "__main__":
    main()
