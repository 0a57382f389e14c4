"""The benchmarks' raftkv clusters run with the settings, programs and addresses that they stand for."""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.single import OneRaftKV, fill
from benchmarks.systems import Host, OtherRaftKV, RaftKVOnHosts
from raftkv.config import Settings


def test_a_node_has_the_default_timeouts_and_reports_its_recovery(tmp_path):
    with OneRaftKV(tmp_path) as system:
        fill(system.port, 100)
        assert min(system.recover()) >= 0
        system.heal()
        with system.cluster.connect(0) as connection:
            assert connection.request("DBSIZE") == 100
            _, timeout_ms = connection.request("CONFIG", "GET", "election-timeout-ms")
        assert int(timeout_ms) == Settings().election_timeout_ms
    assert system.pids() == []


def test_another_checkout_runs_on_its_own_interpreter_and_sources(tmp_path):
    checkout, record = tmp_path / "checkout", tmp_path / "path"
    python = OtherRaftKV.python(checkout)
    python.parent.mkdir(parents=True)
    sources = Path(__file__).parents[3]
    python.write_text(
        f'#!/bin/sh\necho "$PYTHONPATH" > "{record}"\nPYTHONPATH="{sources}" exec "{sys.executable}" "$@"\n'
    )
    python.chmod(0o755)
    system = OtherRaftKV(tmp_path, checkout)
    system.nodes = 1
    with system:
        assert record.read_text().strip() == str(checkout)


def test_each_host_runs_its_node_at_its_own_addresses(tmp_path):
    hosts = [Host(f"127.0.1.{number}", f"127.0.2.{number}", ("env", f"PLACE={number}")) for number in (1, 2, 3)]
    with RaftKVOnHosts(tmp_path, hosts) as system:
        for node, host in enumerate(hosts):
            assert system.members[node].client[0] == host.client
            assert f"PLACE={node + 1}".encode() in Path(f"/proc/{system.pid(node)}/environ").read_bytes()
