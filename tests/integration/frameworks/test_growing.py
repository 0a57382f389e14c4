"""Task queues and Django's cache run unmodified on the proxy port, while one shard grows to three and leaders are killed."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from chaos.cluster import Cluster, wait_until
from tests.integration.frameworks.driving import AppHost, Program
from tests.integration.frameworks.installing import command
from tests.integration.frameworks.queues import FRAMEWORKS, Queue, producer

pytestmark = pytest.mark.soak

SHARDS = 3
NODE = 0
"""The node of shard 0 that the applications are connected to. It is never killed."""


def kill_leader(shard: Cluster, *, spared: int | None = None) -> None:
    """Kill the leader, and start it again once there is a new one."""

    def leader_is_another() -> bool:
        if shard.leader() != spared:
            return True
        with shard.connect(spared) as connection:
            connection.request("RAFT.TRANSFER", shard.members[shard.follower()].node_id)
        return False

    wait_until(leader_is_another, "a leader that may be killed")
    shard.kill(leader := shard.leader())
    shard.leader()
    shard.start(leader)
    shard.wait_ready()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", ["celery", "rq", "bullmq", "sidekiq", "django"])
def test_an_application_notices_nothing(name, make_sharded, tmp_path):
    words = producer(name) if name in FRAMEWORKS else command("with_django.py")
    sharded = make_sharded(1, nodes=3, spares=SHARDS - 1, proxy=True)
    with ExitStack() as stack:
        site = stack.enter_context(closing(AppHost(sharded[0], "proxy", tmp_path, sharded.proxy_ports[0][NODE])))
        queue = Queue(site, name) if name in FRAMEWORKS else None
        program = queue.producer if queue else Program(site, *words)
        if queue:
            stack.callback(queue.hold.unlink, missing_ok=True)  # RQ runs a job in a process group of its own
            queue.assert_all_works(tour=1)

        with program.putting(pause_s=0.05) as wait_for_batch:
            wait_for_batch()
            for added in range(1, SHARDS):
                sharded.add(added, wait=False)
                kill_leader(sharded[0], spared=NODE)
                sharded.wait_idle()
                wait_for_batch()
            for shard in sharded.shards[1:]:
                kill_leader(shard)
                wait_for_batch()

        if queue:
            queue.wait_for_results(program.acknowledged)
            queue.assert_all_works(tour=2)
            assert queue.restarts == 0
        else:
            assert program.ask("tour", 2) == "ok"
        assert (program.errors, program.missing(program.acknowledged)) == ([], [])
        assert [shard["keys"] > 0 for shard in sharded.status()["shards"]] == [True] * SHARDS
