"""The Compose files publish the console on the host's loopback address only. tests/docker runs them."""

from __future__ import annotations

import re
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
