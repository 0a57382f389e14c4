"""loadgen as a cluster client, and with a file of requests."""

from __future__ import annotations

import shutil
from functools import partial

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
    assert tools.resp(second, "get", seconds=0.05, routing="cluster", **load).errors == 0


def test_loadgen_sends_each_line_of_a_file_as_one_request(make_sharded, monkeypatch, tmp_path):
    monkeypatch.setattr(tools, "BUILD", tmp_path / "build")
    tools.build_loadgen()
    port, lines = make_sharded(1)[0].ports[0], tmp_path / "lines"
    load = partial(tools.resp, port, "set", seconds=60, keys=1, clients=1, pipeline=2, requests=6, lines=lines)

    lines.write_text("".join(f"MULTI; INCR {key}; EXEC\n" for key in "abc"))
    sample = load(expect="*1\r\n:")
    assert (sample.commands, sample.errors) == (6, 0)
    assert send_command(port, "MGET", *"abc") == [b"2"] * 3
    assert load(expect="+OK").errors == 6

    lines.write_text("PING\nPING; PING\n")
    with pytest.raises(tools.BenchError, match="equally many commands"):
        load()
