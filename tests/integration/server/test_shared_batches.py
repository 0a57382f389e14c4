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


def test_each_script_of_a_batch_has_the_rights_of_its_own_user(make_cluster):
    cluster = make_cluster()
    script = "return redis.call('INCR', ARGV[1])"
    with ExitStack() as stack:
        admin = stack.enter_context(Wire(cluster.ports[cluster.leader()]))
        for user in "ab":
            assert admin.do("ACL", "SETUSER", user, "on", "nopass", f"~{user}*", "+@all") == OK
        cluster.wait_converged()
        for turn, place in enumerate((cluster.leader(), cluster.follower()), 1):
            wires = [stack.enter_context(Wire(cluster.ports[place])) for _ in range(3)]
            for wire, user in zip(wires, ("a", "b", "default"), strict=True):
                assert (wire.do("AUTH", user, "any"), wire.do("PING")) == (OK, PONG)
            cluster.pause(place)
            for wire in wires:
                wire.send(resp("EVAL", script, 0, "a") + resp("EVAL", script, 0, "b"))
            cluster.resume(place)
            kinds = [[wire.read()[0] for _ in range(2)] for wire in wires]
            assert kinds == [["integer", "error"], ["error", "integer"], ["integer", "integer"]]
            # A follower records denials when it applies the scripts, which only a read on that follower waits for.
            assert wires[2].do("MGET", "a", "b")[1] == [("bulk", b"%d" % (2 * turn))] * 2
            stats = wires[2].do("INFO", "commandstats")[1]
            assert b"cmdstat_eval:calls=6," in stats
            assert b"raft.as" not in stats
            denials = [
                dict(zip(*[iter(value for _, value in item)] * 2, strict=True))
                for _, item in wires[2].do("ACL", "LOG")[1]
            ]
            assert {(item[b"username"], item[b"object"]) for item in denials} == {(b"a", b"b"), (b"b", b"a")}
