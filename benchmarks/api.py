"""``python -m benchmarks.api``: CPU time per HTTP request, compared with etcd's JSON gateway.

The clients are Python threads and slower than either server, so no throughput is reported.
"""

from __future__ import annotations

import base64
import http.client
import json
import sys
import tempfile
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

from benchmarks.processor import CpuMeter
from benchmarks.systems import Etcd, RaftKV
from benchmarks.tools import BenchError
from raftkv.admin.topology import LOOPBACK

CLIENTS: Final = 32
REQUESTS_EACH: Final = 200
VALUE: Final = "x" * 64


def measure(system: RaftKV | Etcd, port: int, path: str, body: object = None, *, once: bool = False) -> None:
    """Send requests to the leader at ``port`` and print one row."""
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())

    def work(_client: int) -> None:
        with closing(http.client.HTTPConnection(LOOPBACK, port, timeout=30)) as connection:
            for _ in range(REQUESTS_EACH):
                connection.request(method, path, data, {"Idempotency-Key": uuid.uuid4().hex} if once else {})
                response = connection.getresponse()
                content = response.read()
                if response.status != 200:
                    raise BenchError(f"{system.name}, {path}: {content!r}")

    meter = CpuMeter(system.roles())
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(work, range(CLIENTS)))
    cost = meter.cost(CLIENTS * REQUESTS_EACH)
    name = f"{system.name} {method} {path}{', idempotency key' if once else ''}"
    print(f"{name:40} leader {sum(cost['leader']):5.0f} us   each follower {sum(cost['follower']):5.0f} us")


def main() -> None:
    """Measure a three-node cluster of each system in turn."""
    with tempfile.TemporaryDirectory() as folder, RaftKV(Path(folder)) as raftkv:
        port = raftkv.api_ports[raftkv.leader()]
        measure(raftkv, port, "/kv/key", {"value": VALUE})
        measure(raftkv, port, "/kv/key", {"value": VALUE}, once=True)
        measure(raftkv, port, "/kv/key")
    with tempfile.TemporaryDirectory() as folder, Etcd(Path(folder)) as etcd:
        port = etcd.client_ports[etcd.leader()]
        key, value = (base64.b64encode(item.encode()).decode() for item in ("key", VALUE))
        measure(etcd, port, "/v3/kv/put", {"key": key, "value": value})
        measure(etcd, port, "/v3/kv/range", {"key": key})


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(f"benchmarks: {error}")
