"""The check of each new connection to a sharded cluster."""

import pytest

from raftkv.client import ConnectionLostError, ResponseError
from tests.unit.client.policy_driver import PolicyDriver
from tests.unit.client.test_router import MAP


def status(shard, cluster=b"first", incarnation=b"one"):
    return {b"role": b"leader", b"shard": shard, b"sharded_cluster": cluster, b"incarnation": incarnation}


@pytest.fixture
def policy():
    policy = PolicyDriver("a:1").policy
    policy.check_handshake("a:1", [{}, status(0)])
    policy.topology.load("a:1", MAP | {b"incarnations": [[1, b"one"]]})
    return policy


@pytest.mark.parametrize("forked", [False, True])
@pytest.mark.parametrize(
    ("reply", "problem"),
    [
        ({b"role": b"leader"}, "not in a shard"),
        (ResponseError("LOADING"), "did not say which shard"),
        (status(1, cluster=b"second"), "another sharded cluster"),
        (status(0, cluster=b"second"), "another sharded cluster"),
        (status(1, incarnation=b"two"), "another incarnation of shard 1"),
        (status(1, incarnation=b""), "another incarnation of shard 1"),
    ],
)
def test_a_node_in_the_place_of_a_shard_is_refused(policy, reply, problem, forked):
    if forked:
        policy.reset_after_fork()
    with pytest.raises(ConnectionLostError, match=f"{problem}.*original data directory"):
        policy.check_handshake("b:2", [{}, reply])
    policy.check_handshake("b:2", [{}, status(1)])


def test_a_node_of_an_older_release_is_accepted(policy):
    assert policy.check_handshake("a:1", [{}, {b"role": b"leader", b"shard": 0}])


def test_the_client_follows_shard_0_into_a_restored_cluster(policy):
    assert policy.check_handshake("a:1", [{}, status(0, b"restored", b"two")])
    assert policy.check_handshake("b:2", [{}, status(1, b"restored", b"two")])
    with pytest.raises(ConnectionLostError, match="another sharded cluster"):
        policy.check_handshake("b:2", [{}, status(1)])


def test_the_client_follows_a_recovered_shard_and_never_returns_to_its_old_members(policy):
    policy.topology.load("a:1", MAP | {b"incarnations": [[1, b"two"]], b"recovered": 9})
    policy.topology.load("a:1", MAP | {b"incarnations": [[1, b"one"]], b"recovered": 8})
    policy.check_handshake("b:2", [{}, status(1, incarnation=b"two")])
    with pytest.raises(ConnectionLostError, match="another incarnation"):
        policy.check_handshake("b:2", [{}, status(1)])
