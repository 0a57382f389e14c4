"""loadgen as a cluster client."""

from __future__ import annotations

import shutil

import pytest

from benchmarks import tools
from benchmarks.turns import send_command
from chaos.cluster import wait_until

pytestmark = pytest.mark.skipif(not shutil.which("gcc"), reason="gcc is not installed")

KEYS = 500


def test_loadgen_routes_by_slot_and_follows_redirects(make_sharded, monkeypatch, tmp_path):
    monkeypatch.setattr(tools, "BUILD", tmp_path / "build")
    tools.build_loadgen()
    cluster = make_sharded(1, spares=1)
    first, second = (shard.ports[0] for shard in cluster.shards)
    load = {"clients": 3, "pipeline": 4, "keys": KEYS}

    with tools.background_resp(first, "set", seconds=60, routing="cluster", **load) as finish:
        wait_until(lambda: send_command(first, "DBSIZE") == KEYS, "every key is written")
        cluster.add(1)
        send_command(second, "FLUSHALL")
        wait_until(lambda: send_command(second, "DBSIZE") + send_command(first, "DBSIZE") == KEYS, "writes follow")
        assert finish().errors == 0

    assert tools.resp(first, "get", seconds=0.05, **load).error.startswith("-MOVED")
    for routing in ("cluster", "shard"):
        assert tools.resp(second, "get", seconds=0.05, routing=routing, **load).errors == 0

    send_command(first, "FLUSHALL")
    assert tools.resp(second, "get", seconds=0.05, routing="shard", **load).errors == 0
