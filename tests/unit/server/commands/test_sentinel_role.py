"""ROLE reports a Sentinel to one reserved user, because redis-rs checks the role of every connection."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("leader", ["n1", "n2", ""])
def test_the_sentinel_user_sees_a_sentinel_on_every_node(server, leader):
    if leader != "n1":
        server.node.replicator.follow(leader)
    server.client.user = "raftkv-sentinel"
    assert server.line("ROLE") == [b"sentinel", [b"raftkv", b"mymaster"]]


@pytest.mark.parametrize("user", ["default", "sentinel"])
def test_other_users_see_the_data_node(server, user):
    server.client.user = user
    assert server.line("ROLE")[0] == b"master"
