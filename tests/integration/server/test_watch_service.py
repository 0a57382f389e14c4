"""RAFT.WATCH delivers each change once and in order, live or replayed, from any node."""

from __future__ import annotations

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch, inject
from chaos.trouble import limit_memory
from raftkv.client import AsyncRaftKV, ClosedError, RaftKV, ResponseError
from raftkv.errors import NoLeaderError
from raftkv.machine.machine import StateMachine
from tests.injected import bugs
from tests.injected.watches import never_disconnect, replay_only_the_backlog, replay_only_the_log
from tests.integration.wire import OK, Wire
from tests.repetition import in_soak


def next_message(wire):
    """Return the kind, index and content of the next message that is not a progress report."""
    return wait_until(lambda: (found := [item[1] for item in wire.read()[1]])[2] and found, "a message")


def watcher_node(cluster) -> int:
    """Return the node to which the client named "watcher" is connected."""
    for place in cluster.running:
        with cluster.connect(place) as node:
            if b"name=watcher" in node.call("CLIENT", "LIST"):
                return place
    raise AssertionError("the watcher is not connected")


def test_every_node_pushes_the_same_changes_and_rejects_invalid_arguments(shared_cluster):
    wires = [Wire(port) for port in shared_cluster.ports]
    assert "HELLO 3" in wires[0].do("RAFT.WATCH", "KEY", "k")[1]
    for wire in wires:
        wire.do("HELLO", 3)
    for words, reason in {
        "FROM 1": "syntax",
        "KEY k PREFIX": "syntax",
        "KEY k FROM 1 FROM 2": "syntax",
        "KEY k SINCE 1": "syntax",
        "KEY k FROM 0": "1 or more",
        "KEY k FROM 99999999999": "not an index of this cluster",
    }.items():
        assert reason in wires[0].do("RAFT.WATCH", *words.split())[1]
    began = [wire.do("RAFT.WATCH", "KEY", "k", "prefix", "k", "KEY", "k")[1] for wire in wires]
    with Wire(shared_cluster.ports[0]) as writer:
        assert writer.do("MSET", "k", 1, "other", 2, "k2", 3) == OK
    first, *others = map(next_message, wires)
    assert others == [first, first]
    assert first[0] == b"changes"
    assert first[1] > max(began)
    assert [[word[1] for word in row[1][:4]] for row in first[2]] == [
        [b"k", b"mset", b"string", b"1"],
        [b"k2", b"mset", b"string", b"3"],
    ]
    for words, reply in (("HELLO 2", "RAFT.UNWATCH"), ("RAFT.WATCH KEY x", "already"), ("RAFT.UNWATCH", "1")):
        found = wires[0].do(*words.split())
        while found[0] == "push":
            found = wires[0].read()
        assert reply in str(found[1])
    assert wires[0].do("DEL", "k") == ("integer", 1)
    assert wires[0].do("RAFT.UNWATCH") == ("integer", 0)
    for wire in wires:
        wire.close()


@pytest.mark.parametrize("pace_s", [0.02, in_soak(0)])
def test_no_change_is_lost_or_repeated_while_nodes_are_killed_and_hang(cluster, pace_s):
    seen, enough = [], threading.Event()

    def count():
        with RaftKV(cluster.addresses, deadline_s=60) as writer:
            while not enough.wait(pace_s):
                writer.pipeline().incr("n").set("other", 1).incr("n").execute()
            return int(writer.get("n"))

    def catch_up():
        token = client.token()
        while changes.index <= token + 20:
            seen.append(next(changes))

    with (
        RaftKV(cluster.addresses, deadline_s=60) as client,
        RaftKV(cluster.addresses, client_name="watcher", deadline_s=60) as watcher,
        watcher.changes("n") as changes,
        ThreadPoolExecutor() as pool,
    ):
        counted = pool.submit(count)
        try:
            catch_up()
            for fault, victim in (
                (cluster.kill, watcher_node),
                (cluster.pause, watcher_node),
                (cluster.kill, type(cluster).leader),
            ):
                fault(victim(cluster))
                catch_up()
                cluster.heal()
        finally:
            enough.set()
        seen += islice(changes, counted.result() - len(seen))
        assert [int(change.value) for change in seen] == list(range(1, counted.result() + 1))
        with client.changes("n", after=0) as again:
            assert list(islice(again, len(seen))) == seen


@pytest.mark.parametrize("archives", [False, True])
def test_history_reaches_back_as_far_as_log_and_archive(make_cluster, tmp_path, archives):
    archive = (
        {"archive_dir": tmp_path / "archive", "archive_file_bytes": "4kb", "archive_file_s": 1} if archives else {}
    )
    cluster = make_cluster(1, start=False, segment_bytes="1mb", **archive)
    cluster.start_patched(0, Patch.of(replay_only_the_log))
    cluster.wait_founded()
    with RaftKV(cluster.addresses) as client, client.changes(prefix="p:") as live:
        start, seen = live.index, []

        def write() -> bool:
            client.set("filling", os.urandom(600_000))
            client.execute("EVAL", "redis.call('APPEND', 'p:1', math.random(9))", 0)
            seen.append(next(live))
            client.execute("COMPACT")
            return int(cluster.status(0)["first_index"]) > seen[0].index + 4

        wait_until(write, "the log is cut")
        recent = client.token()
        client.set("p:2", "brief", px=1)
        seen += islice(live, 2)
        assert seen[-1].cause == "expired"
        with client.changes(prefix="p:", after=recent) as again:
            assert list(islice(again, 2)) == seen[-2:]
        for after in (0, start, seen[0].index):
            wanted = [change for change in seen if change.index > after]
            if archives:
                with client.changes(prefix="p:", after=after) as again:
                    assert list(islice(again, len(wanted))) == wanted
            else:
                with pytest.raises(ResponseError, match=r"TOOOLD .* begins with entry \d+"):
                    next(client.changes(prefix="p:", after=after))


def test_slow_and_late_watchers_receive_every_change(make_cluster):
    cluster = make_cluster(1, pubsub_output_buffer_limit="1mb")

    async def follow(client, after):
        async with client.changes("n", after=after) as changes:
            return [(await anext(changes)).value for _ in range(3)]

    async def main():
        async with AsyncRaftKV(cluster.addresses, decode_responses=True) as client, client.changes("large") as slow:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(slow), 0.01)
            tokens = []
            for number in range(30):
                tokens.append(await client.token())
                await client.mset({"n": number, "large": "x" * (1_000_000 + number)})
            assert [len((await anext(slow)).value) - 1_000_000 for _ in range(30)] == list(range(30))
            found = await asyncio.gather(*(follow(client, token) for token in tokens[:20]))
            assert found == [[str(first + step) for step in range(3)] for first in range(20)]
        with pytest.raises(ClosedError):
            await anext(slow)

    asyncio.run(main())


def test_a_damaged_snapshot_ends_the_watch_and_not_the_node(make_cluster):
    cluster = make_cluster(1)
    with RaftKV(cluster.addresses, deadline_s=5) as client, Wire(cluster.ports[0]) as wire:
        client.set("k", 1)
        client.execute("SAVE")
        client.set("k", 2)
        (snapshot,) = cluster.members[0].data.rglob("*.snap")
        snapshot.write_bytes(snapshot.read_bytes()[:-1])
        wire.do("HELLO", 3)
        before = wire.do("RAFT.WATCH", "KEY", "k", "FROM", client.token())[1]
        kind, index, reason = next_message(wire)
        assert (kind, index) == (b"unwatched", before)
        assert snapshot.name.encode() in reason
        assert client.get("k") == b"2"
    cluster.kill(0)
    with RaftKV(cluster.addresses, deadline_s=0.1) as client, pytest.raises(NoLeaderError, match="no node streamed"):
        next(client.changes("k"))


def test_a_replay_that_the_ram_cannot_hold_is_refused(make_cluster):
    cluster = make_cluster(1, start=False, fsync="no")
    cluster.start_patched(0, Patch.of(limit_memory, 384 << 20))
    cluster.wait_ready()
    with cluster.connect(0, 60) as client:
        client.request("HELLO", 3)
        for number in range(220):
            client.request("SETRANGE", number, 1 << 20, "x")
            client.request("BITOP", "NOT", number, number)  # pages of zeros would not be resident
        for argv in [("RAFT.WATCH", "KEY", "k", "FROM", 1), ("RAFT.PAST", "INDEX", 1, "k")]:
            assert str(client.call(*argv)).startswith("TRYAGAIN this node lacks the RAM")
        assert isinstance(client.call("RAFT.WATCH", "KEY", "k"), int)


def fail_in_bulk():
    original = StateMachine._apply_entry

    def apply_entry(machine, entry, found):
        if machine.runner.stepper is None and b"bulk" in entry:
            raise ValueError
        return original(machine, entry, found)

    inject(StateMachine, "_apply_entry", apply_entry)


def test_a_replay_passes_an_entry_that_the_node_had_to_retry(make_cluster):
    cluster = make_cluster(1, start=False, fsync="no")
    cluster.start_patched(0, Patch.of(fail_in_bulk) + Patch.of(replay_only_the_log))
    cluster.wait_founded()
    with RaftKV(cluster.addresses) as client:
        assert [client.set("k", value) for value in ("bulk", "later")] == [True, True]
        with client.changes("k", after=1) as changes:
            assert [change.value for change in islice(changes, 2)] == [b"bulk", b"later"]


def test_partitioned_node_ends_the_watch(make_cluster):
    cluster = make_cluster(faults="yes")
    with Wire(cluster.ports[0]) as wire, Wire(cluster.ports[0]) as admin:
        wire.do("HELLO", 3)
        wire.do("RAFT.WATCH", "KEY", "k")
        assert admin.do("FAULT", "CUT", "*") == OK
        assert next_message(wire)[2].startswith(b"CLUSTERDOWN")


def test_node_that_halts_within_an_entry_sends_no_part_of_it(make_cluster):
    cluster = make_cluster(1, start=False)
    cluster.start_patched(0, Patch.of(bugs.break_command, "LCS"))
    cluster.wait_ready()
    with Wire(cluster.ports[0]) as wire, Wire(cluster.ports[0]) as writer:
        wire.do("HELLO", 3)
        wire.do("RAFT.WATCH", "KEY", "k")
        for words in ("MULTI", "INCR k", "LCS a b", "INCR k", "EXEC"):
            writer.do(*words.split())
        assert next_message(wire)[0] == b"unwatched"


@pytest.mark.parametrize("shards", [1, 2])
def test_a_watch_survives_its_node_without_a_replay_of_the_log(make_sharded, shards):
    sharded = make_sharded(0, 3, fsync="no")
    for _ in range(shards):
        sharded.prepare().patches.update(dict.fromkeys(range(3), Patch.of(replay_only_the_backlog)))
    sharded.start(shards)
    cluster = sharded[sharded.owner("n") if shards > 1 else 0]
    with (
        RaftKV(sharded.addresses, deadline_s=60) as client,
        RaftKV(sharded.addresses, client_name="watcher", deadline_s=60) as watcher,
        watcher.changes("n") as changes,
    ):

        def all_have_a_backlog():  # a watch as a probe would start one by itself
            return all("the backlog follows a key" in cluster.log(node) for node in range(3))

        wait_until(all_have_a_backlog, "the members have heard of the watch")
        client.incr("n")
        next(changes)
        cluster.kill(watcher_node(cluster))
        written = [client.incr("n") for _ in range(20)]
        assert [int(change.value) for change in islice(changes, 20)] == written


def test_a_watcher_that_stops_reading_delays_no_other_resume(make_cluster):
    cluster = make_cluster(1, start=False)
    cluster.start_patched(0, Patch.of(replay_only_the_backlog) + Patch.of(never_disconnect))
    cluster.wait_founded()
    with RaftKV(cluster.addresses) as client, client.changes("k") as live:
        wait_until(lambda: "the backlog follows a key" in cluster.log(0), "the node has a backlog")
        indexes = [client.set("k", "x" * 1_000_000) and next(live).index for _ in range(20)]
        with Wire(cluster.ports[0]) as stuck, Wire(cluster.ports[0]) as other:
            for wire in (stuck, other):
                wire.do("HELLO", 3)
                wire.do("RAFT.WATCH", "KEY", "k", "FROM", indexes[0])
            indexes.append(client.set("k", "last") and next(live).index)
            for wire in (other, stuck):
                assert [next_message(wire)[1] for _ in indexes] == indexes
