"""Autopilot evens out real shards while a client that never retries keeps writing."""

from collections import Counter
from random import Random

import pytest

from chaos.cluster import wait_until
from chaos.shards import slot_of
from raftkv.admin.shards import is_running, slots_of
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards.balancing import READINGS_KEPT
from tests.integration.cli.test_shards import shards
from tests.repetition import in_soak

pytestmark = pytest.mark.integration
KEYS = [f"key:{number}" for number in range(6000)]


def pipeline(connection, commands):
    connection.send(encode_commands([[str(word).encode() for word in argv] for argv in commands]))
    return [connection.read() for _ in commands]


def owners_in(status):
    owners = {slot: shard["number"] for shard in status["shards"] for slot in slots_of(shard["ranges"])}
    return {key: owners[slot_of(key)] for key in KEYS}


def shares(status, amounts):
    totals = Counter()
    for key, owner in owners_in(status).items():
        totals[owner] += amounts[key]
    return [round(totals[shard] / totals.total(), 3) for shard in range(3)]


@pytest.mark.parametrize("nodes", [1, in_soak(3)])
@pytest.mark.parametrize("skewed", ["both", in_soak("memory"), in_soak("load")])
def test_80_percent_on_one_shard_comes_within_20_percent_of_even(make_sharded, skewed, nodes):
    cluster, rng, written = make_sharded(3, nodes, proxy=True), Random(1), Counter()
    heavy = {key: 8 if owner == 1 else 1 for key, owner in owners_in(cluster.status()).items()}
    memory, load = (heavy if skewed in {name, "both"} else dict.fromkeys(KEYS, 1) for name in ("memory", "load"))
    with cluster.connect_proxy() as client:

        def is_even():
            keys = rng.choices(KEYS, [*load.values()], k=300)
            for key, reply in zip(keys, pipeline(client, [("HINCRBY", key, "count", 1) for key in keys]), strict=True):
                written[key] += 1
                assert reply == written[key]
            status = cluster.status()
            found = shares(status, memory) + shares(status, load)
            return not is_running(status) and all(abs(3 * share - 1) < 0.2 for share in found)

        for owner in range(3):
            with cluster.connect(owner) as direct:
                commands = [
                    ("HSET", key, "data", "x" * 1000 * memory[key])
                    for key, at in owners_in(cluster.status()).items()
                    if at == owner
                ]
                assert set(pipeline(direct, commands)) == {1}
        assert not is_even()
        interval = 1 if skewed == "both" else 5  # telling hot slots from cold ones takes more samples
        assert f"64.0 MiB every {interval} s" in shards(cluster, "autopilot", "on", "--interval", interval).stdout
        wait_until(is_even, "the shards are even", max(180, 2 * READINGS_KEPT * interval))
        for words in ("MAYBE",), ("OFF", "INTERVAL", 1), ("ON", "INTERVAL"), ("ON", "INTERVAL", 0), ("ON", "X", 1):
            assert "INTERVAL" in client.call("RAFT.SHARDS", "AUTOPILOT", *words)
    text, status = shards(cluster, "status").stdout, cluster.status()
    print(text, "memory", shares(status, memory), "load", shares(status, load), "writes", written.total())
    assert "to even out" in text
    assert "load 0: 0%, 1: 0%, 2: 0%" not in status["autopilot"]["plans"][0]["reason"]
    assert "autopilot is paused" in shards(cluster, "move", "0-16383", 0, "--no-wait").stdout
    assert "autopilot is off" in shards(cluster, "autopilot", "off").stdout
