"""The Compose files publish the console on the host's loopback address only. tests/docker runs them."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

FOLDER = Path(__file__).parents[3] / "docker"


def nodes(file):
    services = yaml.safe_load((FOLDER / file).read_text(encoding="utf-8"))["services"]
    return [service for name, service in services.items() if re.fullmatch(r"n\d", name)]


@pytest.mark.parametrize(("file", "count"), [("compose.yaml", 3), ("compose.chaos.yaml", 5)])
def test_each_node_publishes_the_console_on_loopback(file, count):
    published = set()
    for node in nodes(file):
        port = node["environment"]["RAFTKV_API_LISTEN"].removeprefix("0.0.0.0")
        (mapping,) = (mapping for mapping in node["ports"] if mapping.endswith(port))
        assert mapping.startswith("127.0.0.1:")
        published.add(re.search(r":-(\d+)", mapping)[1])
    assert len(published) == count


def test_publishing_the_api_on_another_address_does_not_publish_the_console():
    assert {node["environment"]["RAFTKV_CONSOLE"] for node in nodes("compose.api.yaml")} == {"${RAFTKV_CONSOLE:-no}"}


def test_only_the_chaos_cluster_allows_faults():
    assert {node["environment"].get("RAFTKV_FAULTS") for node in nodes("compose.chaos.yaml")} == {"yes"}
    assert {node["environment"].get("RAFTKV_FAULTS") for node in nodes("compose.yaml")} == {None}


def test_a_slow_start_is_left_to_the_chaos_run():
    chaos = yaml.safe_load((FOLDER / "compose.chaos.yaml").read_text())["services"]["chaos"]
    assert "service_healthy" not in str(chaos["depends_on"])
    assert "--wait " in chaos["command"]


@pytest.mark.parametrize(
    ("failing", "ended", "code"),
    [("none", 0, 0), ("none", 1, 1), ("none", 137, 2), ("up", 0, 2), ("wait", 0, 2), ("cp", 3, 3), ("down", 0, 0)],
)
def test_only_an_invalid_chaos_run_exits_with_1(tmp_path, failing, ended, code):
    (tmp_path / "docker").write_text(f'#!/bin/sh\ncase " $* " in *" {failing} "*) exit 1;; esac\necho {ended}\n')
    (tmp_path / "docker").chmod(0o755)
    assert subprocess.call([FOLDER / "chaos.sh"], cwd=tmp_path, env={"PATH": f"{tmp_path}:{os.defpath}"}) == code


def test_each_shard_has_its_own_members_ports_and_volumes():
    first, more = (yaml.safe_load((FOLDER / file).read_text()) for file in ("compose.yaml", "compose.shards.yaml"))
    services = more["services"]
    added = {name: service for name, service in services.items() if re.fullmatch(r"s\d-n\d", name)}
    for name, service in added.items():
        env = service["environment"]
        peers = [f"{other}={other}:17379" for other in added if other[:2] == name[:2]]
        assert (env["RAFTKV_NODE_ID"], env["RAFTKV_PEERS"]) == (name, ",".join(peers))
        assert env["RAFTKV_ADVERTISE"].split("}:")[1] == service["ports"][0].split("}:")[1] + "}"
        assert f"{name}:/var/lib/raftkv" in service["volumes"]
        assert {key: service[key] for key in first["x-node"]} == first["x-node"]
    assert more["volumes"].keys() == added.keys()
    assert services["shards"]["command"][-2:] == [f"{name}:7379" for name in added if name.endswith("n1")]
    mappings = [item for service in (*nodes("compose.yaml"), *services.values()) for item in service.get("ports", ())]
    assert len({re.search(r":-(\d+)}", mapping)[1] for mapping in mappings}) == len(mappings) == 9 + 3 + 12
