"""Writes that arrive together from several clients share a batch, and still succeed or fail one by one."""

from __future__ import annotations

from contextlib import ExitStack

from tests.integration.wire import OK, PONG, Wire, resp

LIMIT = 1 << 20


def send_together(stack, cluster, place, rows):
    """Send each row on a connection of its own, so that the node reads all in one event loop iteration."""
    wires = [stack.enter_context(Wire(cluster.ports[place])) for _ in rows]
    for wire in wires:
        assert (wire.do("DEL", "none"), wire.do("PING")) == (("integer", 0), PONG)
    cluster.pause(place)
    for wire, row in zip(wires, rows, strict=True):
        wire.send(row)
    cluster.resume(place)
    return wires


def test_clients_of_a_batch_are_independent_and_survive_a_failover(make_cluster):
    cluster = make_cluster(client_output_buffer_limit=LIMIT)
    leader, follower = cluster.leader(), cluster.follower()
    with ExitStack() as stack:
        admin = stack.enter_context(Wire(cluster.ports[follower]))
        for place in (leader, follower):
            assert admin.do("MSET", "big", bytes(2 * LIMIT), "text", "v", "n", 0) == OK
            rows = [resp("GETDEL", "big"), resp("INCR", "text"), resp("INCR", "n") * 2, resp("GETDEL", "none")]
            huge, wrong, pipeline, missing = send_together(stack, cluster, place, rows)
            assert huge.is_closed()
            assert wrong.read() == ("error", "ERR value is not an integer or out of range")
            assert (pipeline.read(), pipeline.read()) == (("integer", 1), ("integer", 2))
            assert missing.read()[1] is None

        wires = [stack.enter_context(Wire(cluster.ports[follower])) for _ in range(8)]
        assert all(wire.do("DEL", "list") == ("integer", 0) for wire in wires)
        cluster.pause(leader)
        cluster.pause(follower)
        for number, wire in enumerate(wires):
            wire.send(resp("RPUSH", "list", number))
        cluster.resume(follower)
        assert admin.do("PING") == PONG  # so the follower has read and forwarded the writes
        cluster.kill(leader)
        lengths = [wire.read()[1] for wire in wires]
        stored = [int(value) for _, value in admin.do("LRANGE", "list", 0, -1)[1]]
        assert lengths == [stored.index(number) + 1 for number in range(len(wires))]
        assert len(stored) == len(wires)
