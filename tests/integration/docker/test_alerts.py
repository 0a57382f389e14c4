"""A real Prometheus scrapes a real node, and the outage alerts fire."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Final
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from tests.ports import free_ports

ROOT: Final = Path(__file__).parents[3]
PROMETHEUS: Final = ROOT / "build" / "prometheus" / "bin" / "prometheus"
OUTAGES: Final = "Raftkv(NodeDown|NotOneLeader|ClusterMissing|NoTargets)"


@pytest.mark.skipif(not PROMETHEUS.exists(), reason="`make setup` installs Prometheus if micromamba is there")
def test_an_alert_fires_when_the_nodes_are_down_and_when_they_are_gone(make_cluster, tmp_path, wait_until):
    cluster = make_cluster(1)
    rules = (ROOT / "docker" / "monitoring" / "prometheus" / "alerts.yaml").read_text(encoding="utf-8")
    (tmp_path / "alerts.yaml").write_text(re.sub(r"(?m)^( +for:) \w+$", r"\1 0s", rules))
    targets = tmp_path / "targets.json"
    targets.write_text(json.dumps([{"targets": [f"127.0.0.1:{cluster.http_ports[0]}"]}]))
    discovery = {"files": [str(targets)], "refresh_interval": "1s"}
    configuration = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [{"job_name": "raftkv-db-shop", "file_sd_configs": [discovery]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(configuration))
    address = f"127.0.0.1:{free_ports(1)[0]}"

    def query(text):
        try:
            with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': text})}", timeout=10) as answer:
                return [item["metric"] for item in json.load(answer)["data"]["result"]]
        except URLError:
            return []

    def firing():
        return {item["alertname"] for item in query(f'ALERTS{{alertname=~"{OUTAGES}", alertstate="firing"}}')}

    with subprocess.Popen([PROMETHEUS, f"--web.listen-address={address}"], cwd=tmp_path) as prometheus:
        try:
            wait_until(lambda: query('raftkv_raft_role{role="leader"} == 1') and not firing(), "all is well", 60)
            cluster.kill(0)
            wait_until(lambda: firing() == {"RaftkvNodeDown", "RaftkvNotOneLeader"}, "the node is reported as down", 60)
            targets.write_text("[]")  # as Kubernetes' discovery does with absent and pending pods
            wait_until(lambda: firing() == {"RaftkvClusterMissing", "RaftkvNoTargets"}, "it is reported as gone", 60)
        finally:
            prometheus.kill()
