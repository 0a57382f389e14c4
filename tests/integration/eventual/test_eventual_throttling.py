"""Backpressure between real processes."""

from tests.integration.eventual.nodes import clients, converged_value, wait_served


def test_writes_keep_their_order_and_pass_a_paused_or_dead_member(make_cluster):
    cluster = make_cluster(eventual=1, pending_drain_threshold=4)
    wait_served(cluster)
    client, total = clients(cluster)[0], 0
    for fault in (lambda _: None, cluster.pause, cluster.resume, cluster.kill, cluster.start):
        fault(2)
        for _ in range(20):
            pipeline = client.pipeline(transaction=False)
            for _ in range(10):
                pipeline.incr("n")
            assert pipeline.get("n").execute() == [*range(total + 1, total + 11), str(total + 10)]
            total += 10
    assert converged_value(cluster, lambda node: node.get("n")) == str(total)
