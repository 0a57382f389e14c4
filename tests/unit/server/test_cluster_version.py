"""When the cluster version rises, what is rejected until then, and what a node recovers about earlier releases."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace

import pytest

from persistence.snapshots import SnapshotMeta
from persistence.wal import Log
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.transport.handshake import V3_FLAGS
from raftkv.consensus.transport.links import PeerInfo
from raftkv.errors import BusyError, CommandError, NoLeaderError
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.blocked_clients import block_group, leave_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import modes_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import PendingGroup
from raftkv.server.disk.logged_version import version_at
from raftkv.server.writes import ClusterVersion, Lineage
from raftkv.server.writes.cluster_version import screen
from raftkv.versions import LATEST, V7
from tests.unit.commands.json_nodes import Node, to_argv
from tests.unit.consensus.linked import Dialler, acceptor, members, on_loop, pair
from tests.unit.machine.test_required_versions import EXTEND, EXTEND_OF_REDIS_PY_8_2
from tests.unit.server.test_proposer import RecordingRequest, World, sets


class Cluster(World):
    """Node n1 leads and has applied its log. The keywords say what the other members support; n3 is a learner."""

    def __init__(self, **supported):
        super().__init__()
        self.me = SimpleNamespace(node_id="n1", version=LATEST, version_limit=LATEST)
        self.down, self.barriers, self.is_leader, self.applied_term = set(), [], True, 2
        info = {name: PeerInfo(version=item, version_limit=item) for name, item in supported.items()}
        self.links = SimpleNamespace(info=info, linked=lambda peer: peer not in self.down, drop_older=lambda: None)
        log = SimpleNamespace(term_at=lambda _index: self.applied_term)
        latest = Configuration.of(Member(item, disk=item, voter=item != "n3") for item in ("n1", *supported))
        self.replica = SimpleNamespace(
            core=SimpleNamespace(is_leader=True, term=2, applied=9, log=log, apply_paused=""),
            membership=SimpleNamespace(latest=latest),
        )
        self.versions = self.proposer.versions = ClusterVersion(self, self.machine, self)

    def supports(self, peer, capability):
        return self.links.info[peer].version in capability

    def read_barrier(self, done):
        self.barriers.append(done)

    def info(self, *_event, **_fields):
        pass

    def run(self, *requests):
        self.add(*requests)
        self.run_loop()
        while self.in_flight:
            self.commit()


def pipeline_of(*lines):
    return RecordingRequest(list(map(to_argv, lines)))


def outcome(cluster, group):
    got = []
    cluster.run(PendingGroup(group, [], 2, lambda result, error: got.append(error or result)))
    return got[0]


# ------------------------------------------------------------------ rising
@pytest.mark.parametrize(("n2", "n3", "version"), [(4, 4, 4), (4, 3, 3), (1, 3, 1), (LATEST + 1, LATEST + 1, LATEST)])
def test_the_first_write_carries_the_lowest_version_of_any_member(n2, n3, version):
    cluster = Cluster(n2=n2, n3=n3)
    cluster.run(sets(b"k"))
    assert cluster.machine.cluster_version == version


def test_a_member_that_is_down_holds_the_version_unless_it_has_never_connected():
    cluster = Cluster(n2=4, n3=0)
    cluster.down = {"n3"}
    assert cluster.versions.current == 1
    cluster.replica.membership.latest = Configuration.of([Member("n1", disk="1"), Member("n2", disk="2"), "n3"])
    assert cluster.versions.current == 4
    cluster.down = {"n2", "n3"}
    assert cluster.versions.current == 1, "n2 may come back with an older release"


def test_the_successor_of_a_leader_of_the_second_release_keeps_its_commands():
    cluster = Cluster(n2=3)
    cluster.down = {"n2"}
    assert cluster.versions.current == 3


def test_an_idle_leader_raises_the_version_with_one_entry_at_a_time():
    cluster, ticks = Cluster(n2=4), []
    cluster.versions.step(ticks.append)
    cluster.versions.step(ticks.append)
    assert len(ticks) == 1
    cluster.run(sets(b"k"))
    ticks[0](1, None)
    cluster.versions.step(ticks.append)
    assert len(ticks) == 1


def test_an_entry_never_has_a_lower_version_than_one_in_flight():
    cluster = Cluster(n2=4)
    assert cluster.proposer.header()[1] == 4
    cluster.down = {"n2"}
    assert cluster.proposer.header()[1] == 4


def test_a_new_leader_applies_the_log_before_it_refuses_anything():
    cluster, request = Cluster(n2=0), pipeline_of("SETBIT k 1 1")
    cluster.applied_term = 1
    cluster.run(request)
    assert (request.got, cluster.entries) == ([], [])
    cluster.machine.apply(1, header(1, LATEST))
    cluster.barriers.pop()(0, None)
    cluster.run()
    assert request.got == [[0]]


@pytest.mark.parametrize(("applied_term", "paused"), [(1, ""), (2, "it failed")], ids=["replaying", "paused"])
def test_the_version_does_not_rise_before_the_leader_has_applied_its_log(applied_term, paused):
    cluster = Cluster(n2=4)
    cluster.machine.apply(1, header(1, 3))
    cluster.applied_term, cluster.replica.core.apply_paused = applied_term, paused
    cluster.run(sets(b"a"))
    assert (cluster.entries, cluster.proposer.header()[1]) == ([], 3)


def test_writes_fail_when_the_new_leader_cannot_settle_its_version():
    cluster, first, second = Cluster(n2=0), sets(b"a"), sets(b"b")
    cluster.applied_term = 1
    cluster.run(first)
    cluster.barriers.pop()(0, late := BusyError("late"))
    cluster.run(second)
    cluster.barriers.pop()(0, NoLeaderError("deposed"))
    assert (first.got, cluster.refused, cluster.entries) == ([late], [[second]], [])


# ------------------------------------------------------------------ refusing
def test_only_the_commands_that_are_too_new_are_refused():
    cluster = Cluster(n2=4, n3=1)
    before, mixed, alone = sets(b"a"), pipeline_of("INCR n", "XADD s * f v", "INCR n"), pipeline_of("PFADD p x")
    cluster.run(before, mixed, alone)
    [[one, error, two]] = mixed.got
    assert (before.got, one, two) == ([["OK"]], 1, 2)
    assert str(error) == "ERR XADD needs cluster version 2; n3 supports only 1. Nothing was done. Upgrade n3."
    assert error.definite
    assert "PFADD needs" in str(alone.got[0][0])
    assert [b"XADD" in entry or b"PFADD" in entry for entry in cluster.entries] == [False]


def test_an_unparsed_pipeline_is_screened():
    cluster, request = Cluster(n2=1), pipeline_of("SET k v", "xadd s * f v")
    request.raw, request.parsed = encode_commands(request.parsed), None
    cluster.run(request)
    assert "XADD needs" in str(request.got[0][1])


def test_another_leader_gets_the_whole_pipeline():
    cluster, request = Cluster(n2=1), pipeline_of("SET k v", "SETBIT b 1 1")
    cluster.error_at_once = NoLeaderError("deposed")
    cluster.run(request)
    assert (cluster.refused, request.got) == ([[request]], [])


def test_groups_are_refused_as_a_whole():
    cluster = Cluster(n2=1)
    transaction = Group(TXN, 0, 2, encode_commands([to_argv("SET k v"), to_argv("SETBIT b 1 1")]))
    assert "SETBIT needs" in str(outcome(cluster, transaction))
    assert "BLPOP needs" in str(outcome(cluster, block_group(b"n2/0", 1, 1, 0, 0, to_argv("BLPOP q 0"))))
    assert outcome(cluster, leave_group(b"n2/0", 1, 1)) == 0, "an error would be retried for ever"
    assert isinstance(outcome(cluster, modes_group([1])), BusyError), "a node gives up after a plain error"
    assert cluster.entries == []


def test_a_refusal_names_each_member_that_holds_the_version_back():
    cluster, request = Cluster(n2=4, n3=0, n4=4), pipeline_of("JSON.SET k $ 1")
    cluster.links.info["n2"].version_limit, cluster.down = 2, {"n3"}
    cluster.run(request)
    assert request.got[0][0].message == (
        "JSON.SET needs cluster version 3; n2 has max_cluster_version 2, n3 is down and may run an older release. "
        "Nothing was done. Raise that setting on n2. Upgrade and start n3, or remove it."
    )


@pytest.mark.parametrize(
    "reply", [b"$4\r\n\r\n\r\n\r\n", b"$-1\r\n", b"*-1\r\n", b"*2\r\n*0\r\n-E\r\n", b"%1\r\n+a\r\n~1\r\n_\r\n"]
)
def test_a_follower_refuses_in_place_of_an_older_leader(reply):
    class Forwarded(RecordingRequest):
        __slots__ = ()

        def complete(self, results):
            self.got.append(results[0].replies)

    cluster, request = Cluster(n2=1, n3=4), Forwarded(list(map(to_argv, ("GET a", "SETBIT b 1 1", "GET c"))))
    assert cluster.versions.forwardable("n3", deque([(request, 9.0)])) == deque([(request, 9.0)])
    [(rest, until)] = cluster.versions.forwardable("n2", deque([(request, 9.0)]))
    assert (rest.commands, until) == ([[b"GET", b"a"], [b"GET", b"c"]], 9.0)
    rest.complete_raw(reply + b":1\r\n")
    error = CommandError("SETBIT needs cluster version 2; n2 supports only 1. Nothing was done. Upgrade n2.")
    assert request.got == [reply + encode(error, 2) + b":1\r\n"]


@pytest.mark.parametrize("line", ["HEXPIRE h 9 FIELDS 1 f", "SET k v IFEQ old"])
@pytest.mark.parametrize("leader", ["n2", "n3"])
def test_a_follower_refuses_what_the_previous_release_does_not_know(line, leader):
    cluster, request = Cluster(n2=V7, n3=LATEST), pipeline_of("SETBIT b 1 1", line)
    cluster.run(sets(b"k"))
    [(rest, _)] = cluster.versions.forwardable(leader, deque([(request, 9.0)]))
    assert rest.commands == [to_argv("SETBIT b 1 1")]


@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_a_newer_command_in_an_older_entry_is_unknown(kind):
    """A batch that was forwarded to an upgraded leader can be sent again to an older one, which logs it unchecked."""
    machine, commands = StateMachine(), [to_argv("HSET h f v"), to_argv("hgetdel h FIELDS 1 f"), to_argv("HLEN h")]
    [(_, error, length)] = machine.apply(1, header(1, V7) + encode_group(Group(kind, 0, 3, encode_commands(commands))))
    assert str(error) == "ERR unknown command 'hgetdel', with args beginning with: 'h' 'FIELDS' '1' 'f' "
    assert length == 1


# ------------------------------------------------------------------ the handshake
@pytest.mark.parametrize(
    ("hello", "versions"),
    [
        ({}, (1, 1)),
        ({"speaks": V3_FLAGS}, (3, 3)),
        ({"supports": 5, "limit": 2}, (5, 2)),
        ({"supports": "4", "limit": 4}, (1, 1)),
    ],
)
@on_loop
async def test_the_handshake_reports_what_a_peer_supports(hello, versions):
    one = acceptor()
    async with members(one):
        dialler = Dialler(one.port, **hello)
        assert await dialler.introduce() == {"ok": True}
        assert (one.links.info["n2"].version, one.links.info["n2"].version_limit) == versions
        one.links.cluster_version = lambda: versions[0] + 1
        one.links.drop_older()
        await dialler.ended()
        assert "upgrade n2" in (await dialler.introduce())["error"]
        await dialler.ended()


@on_loop
async def test_a_node_that_is_dialled_learns_that_it_is_too_old():
    async with pair() as (one, other, _):
        await one.linked("n2")
        one.links.cluster_version = lambda: LATEST + 1
        one.links.drop_older()
        await other.changes.until(lambda: "upgrade n2" in str(other.reports))
        assert not one.links.linked("n2")


# ------------------------------------------------------------------ state left by earlier releases
def test_the_retained_log_shows_the_version_that_a_snapshot_does_not(tmp_path):
    with Log.open(str(tmp_path / "log")) as log:
        for index, payload in enumerate([b"\x01", header(1, 2), header(2, 1), header(3, 3)], 1):
            log.append(index, 1, payload)
        assert version_at(SnapshotMeta(3, 1, b""), 1, log) == 2, "entry 4 may not be committed"
        assert version_at(SnapshotMeta(3, 2, b""), 1, log) == 1, "the snapshot is of another history"


@pytest.mark.parametrize(
    ("peer", "info", "noted"),
    [
        ("n2", PeerInfo(version=1), True),
        ("n2", PeerInfo(version=3), False),
        ("n3", PeerInfo(version=1), False),
        ("n3", PeerInfo(version=4, from_version_1=True), True),
    ],
)
def test_a_node_remembers_that_its_cluster_ran_the_first_release(tmp_path, peer, info, noted):
    cluster, restarted = Cluster(n2=0, n3=0), Cluster(n2=0, n3=0)
    cluster.links.info[peer] = info
    Lineage(cluster, cluster.machine, str(tmp_path), cluster).on_link(peer, up=True)
    Lineage(restarted, restarted.machine, str(tmp_path), restarted)
    assert (cluster.machine.native_locks, restarted.machine.native_locks) == (noted, noted)
    assert restarted.links.from_version_1 == noted


@pytest.mark.parametrize(
    ("call", "native", "scripted"),
    [
        (f"{EXTEND} 1 lock token 5000 0", 5999, 5999),
        (f"{EXTEND} 1 lock token 5000 1", 5000, 5000),
        (f"{EXTEND} 1 lock other 5000 1", 999, 999),
        (f"{EXTEND} 1 lock token 5e3 1", 999, 5000),
        (f"{EXTEND} 1 lock token 5000", 999, 5000),
        (f"{EXTEND_OF_REDIS_PY_8_2} 1 lock token 5000 1", 999, 5000),
        ("1cac51482acf5858da00f6d685d68f886cd6b6b2 1 lock token 70", 70, 70),
        ("c3f8721cbb97f72bc19e972846bd7aaf91901658 1 lock token", -2, -2),
    ],
)
def test_locks_replay_as_the_release_that_logged_them_ran_them(call, native, scripted):
    def left_ms(*, native_locks, cluster_version=1):
        node = Node()
        node.machine.native_locks = native_locks
        node.apply("SET lock token PX 1000", version=cluster_version)
        return node.apply(f"EVALSHA {call}", "PTTL lock", version=1)[1]

    assert (left_ms(native_locks=True), left_ms(native_locks=False)) == (native, scripted)
    assert left_ms(native_locks=True, cluster_version=2) == scripted


def unparsed_sets(*lines, is_scanned):
    class Unparsed(RecordingRequest):
        counts = {b"SET": len(lines)} if is_scanned else None

    request = Unparsed(list(map(to_argv, lines)))
    request.raw, request.parsed = encode_commands(request.parsed), None
    return request


@pytest.mark.parametrize("is_scanned", [False, True])
def test_a_new_option_is_screened_out_of_an_unparsed_pipeline(is_scanned):
    cluster, request = Cluster(n2=7), unparsed_sets("SET ifeq ifeq", "set k v ifeq old", is_scanned=is_scanned)
    cluster.run(request)
    assert request.got[0][0] == "OK"
    assert "SET IFEQ needs cluster version 8" in str(request.got[0][1])
    assert [b"old" in entry for entry in cluster.entries] == [False]


def test_a_pipeline_without_new_options_stays_unparsed():
    request = unparsed_sets("SET k v NX", "SET k v", is_scanned=True)
    assert screen(request, 7, Cluster(n2=7).versions.refusal) == [request]
    assert request.parsed is None
