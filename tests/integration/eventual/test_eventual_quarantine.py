"""Snapshots and full syncs of a real node that has a quarantined key."""

import os

import pytest
import redis
from typer.testing import CliRunner

from chaos.patches import Patch
from raftkv.admin import probe
from raftkv.cli.app import app
from raftkv.offline.eventual import SNAPSHOTS
from raftkv.store.slots import key_slot
from tests.injected import bugs
from tests.integration.eventual.nodes import clients, wait_served


def test_snapshots_go_on_and_keep_the_acknowledged_writes(make_cluster):
    cluster = make_cluster(1, eventual="1", snapshot_log_bytes=1 << 20, segment_bytes=1 << 20)
    wait_served(cluster)
    (client,), seen = clients(cluster), set()
    client.sadd("unloggable", "acknowledged")
    cluster.kill(0)
    cluster.patches[0] = Patch.of(bugs.break_eventual_keys)
    cluster.start(0)
    wait_served(cluster)
    with pytest.raises(redis.ResponseError, match="internal error"):
        client.sadd("unloggable", "refused")

    def has_replaced_all_snapshots():
        client.set("large", os.urandom(200_000))
        seen.update((cluster.members[0].data / SNAPSHOTS).glob("*.snap"))
        return len(seen) > 2

    cluster.wait_until(has_replaced_all_snapshots, "three snapshots")
    with pytest.raises(redis.ResponseError, match="quarantined"):
        client.smembers("unloggable")
    cluster.kill(0)
    cluster.start(0)
    wait_served(cluster)
    assert set(client.smembers("unloggable")) == {"acknowledged"}


def test_a_member_that_was_down_gets_the_stripe_of_a_quarantined_key(make_cluster):
    cluster = make_cluster(2, start=False, eventual="1", pending_drain_threshold=10)
    cluster.patches[0] = Patch.of(bugs.break_eventual_keys)
    cluster.start(0)
    cluster.start(1)
    wait_served(cluster)
    one, two = clients(cluster)
    cluster.kill(1)
    names = [f"{{unloggable}}{number}" for number in range(50)]
    for name in names:
        one.set(name, 1)
    with pytest.raises(redis.ResponseError, match="internal error"):
        one.sadd("unloggable", "refused")
    with pytest.raises(redis.ResponseError, match="could be incomplete"):
        one.dbsize()
    cluster.start(1)
    wait_served(cluster)
    cluster.wait_until(lambda: two.exists(*names) == len(names), "the other keys of the stripe")


def test_a_node_with_a_quarantined_key_in_database_0_counts_as_serving(make_cluster):
    cluster = make_cluster(1, start=False, eventual="0")
    cluster.patches[0] = Patch.of(bugs.break_eventual_keys)
    cluster.start(0)
    cluster.wait_until(lambda: probe.serves(cluster.members[0].client), "a read")
    (client,) = clients(cluster, 0)
    with pytest.raises(redis.ResponseError, match="internal error"):
        client.sadd("unloggable", "refused")
    with pytest.raises(redis.ResponseError, match="could be incomplete"):
        client.dbsize()
    assert probe.serves(cluster.members[0].client)


@pytest.fixture
def cluster(make_cluster):
    """One node, in whose database 1 the only key is quarantined."""
    cluster = make_cluster(1, start=False, eventual="1")
    cluster.patches[0] = Patch.of(bugs.break_eventual_keys)
    cluster.start(0)
    wait_served(cluster)
    (client,) = clients(cluster)
    client.delete("served")
    with pytest.raises(redis.ResponseError, match="internal error"):
        client.sadd("unloggable", "refused")
    return cluster


def test_an_export_is_refused_until_the_quarantine_ends(cluster, tmp_path):
    arguments = ["export", "--port", str(cluster.ports[0]), str(path := tmp_path / "dump.rdb")]
    done = CliRunner().invoke(app, arguments)
    assert (done.exit_code, path.exists()) == (1, False)
    assert "database 1 is quarantined" in done.stderr
    cluster.kill(0)
    cluster.start(0)
    wait_served(cluster)
    assert CliRunner().invoke(app, arguments).exit_code == 0


def test_no_count_leaves_out_a_quarantined_key(cluster):
    (client,), slot = clients(cluster), key_slot(b"unloggable")
    for words in (["COUNTKEYSINSLOT", slot], ["GETKEYSINSLOT", slot, 1]):
        with pytest.raises(redis.ResponseError, match=r"^QUARANTINED"):
            client.execute_command("CLUSTER", *words)
    assert client.info("keyspace")["db1"]["keys"] == 1
