"""``raftkv cluster status`` against real nodes."""

from __future__ import annotations

import json

import pytest

from chaos.cluster import wait_until
from tests.forks import FORKS
from tests.integration.releases import CURRENT, SECOND


def status(cluster, place, first, *words):
    def found():
        done = FORKS.run("cluster", "status", "--address", cluster.addresses[place], *words)
        return done if done.stdout.startswith(first) else None

    return wait_until(found, first, within_s=60)


@pytest.mark.parametrize("release", [CURRENT, pytest.param(SECOND, marks=pytest.mark.soak)])
def test_from_healthy_to_unavailable(make_cluster, releases, release):
    cluster = releases.found(make_cluster(start=False, eventual="1"), release)
    done = status(cluster, 0, '{"health": "healthy"', "--json")
    assert [item["state"] for item in json.loads(done.stdout)["members"]] == ["up"] * 3
    cluster.pause(2)
    assert status(cluster, 0, "degraded: n3 is").returncode == 0
    cluster.kill(1, 2)
    done = status(cluster, 0, "unavailable: quorum lost: 1 of 3", "--timeout", "1")
    assert done.returncode == 1
    assert "eventual databases still serve reads and writes at n1" in done.stdout
    assert [line.split()[1] for line in done.stdout.splitlines()[-2:]] == ["down", "down"]
