"""Membership commands, and how a node reports learners, its own removal, and waiting to be added."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.errors import BusyError, CommandError, NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.replicator import Add, PeerStatus, Promote, Remove
from raftkv.server.commands.replication import followers_holding

LEARNER = PeerStatus(
    node_id="n4",
    peer_address="127.0.0.1:17382",
    client_address="127.0.0.1:7382",
    http_address="",
    connected=True,
    match_index=80,
    last_contact_s=0.25,
    voter=False,
    disk="d4",
    promote=True,
    replaces="n2",
    version=4,
    version_limit=3,
)


@pytest.fixture
def with_learner(server):
    """A cluster in which the learner n4 is replacing n2."""
    replicator = server.node.replicator
    replicator.change(peers={**replicator.state.peers, "n4": LEARNER}, configuration_index=42, changing=True)
    return server


@pytest.fixture
def removed(server):
    """A node that knows it has been removed from the cluster."""
    server.node.replicator.follow("")
    server.node.replicator.change(voter=False, is_member=False, halted="this node was removed", leader_id="")
    return server


class TestMembers:
    def test_on_the_leader(self, with_learner):
        found = with_learner.line("RAFT.MEMBERS")
        members = found.pop(b"members")
        assert found == {
            b"cluster": b"c1",
            b"leader_id": b"n1",
            b"term": 7,
            b"configuration_index": 42,
            b"changing": 1,
            b"broken_links": [],
            b"heartbeat_ms": 50,
            b"eventual_databases": [],
            b"cluster_version": 3,
        }
        assert [(member[b"node"], member[b"role"], member[b"voter"], member[b"lag"]) for member in members] == [
            (b"n1", b"leader", 1, 0),
            (b"n2", b"follower", 1, 1),
            (b"n3", b"follower", 1, 11),
            (b"n4", b"learner", 0, 21),
        ]
        assert members[3] == {
            b"node": b"n4",
            b"role": b"learner",
            b"voter": 0,
            b"peer_address": b"127.0.0.1:17382",
            b"client_address": b"127.0.0.1:7382",
            b"connected": 1,
            b"match_index": 80,
            b"lag": 21,
            b"last_contact_ms": 250,
            b"disk": b"d4",
            b"promote": 1,
            b"replaces": b"n2",
            b"zone": b"",
            b"leader_priority": 0,
            b"round_trip_us": -1,
            b"problem": b"",
            b"supported_version": 4,
            b"max_cluster_version": 3,
        }

    def test_follower_does_not_know_the_lag_of_its_peers(self, with_learner):
        with_learner.node.replicator.follow("n3")
        members = with_learner.line("RAFT.MEMBERS")[b"members"]
        assert [(member[b"role"], member[b"lag"]) for member in members] == [
            (b"follower", -1),
            (b"follower", -1),
            (b"leader", -1),
            (b"learner", -1),
        ]

    def test_nodes_shows_the_voters(self, with_learner):
        found = with_learner.line("RAFT.NODES")
        assert [(item[b"role"], item[b"voter"]) for item in found] == [
            (b"leader", 1),
            (b"follower", 1),
            (b"follower", 1),
            (b"learner", 0),
        ]

    def test_nodes(self, server):
        server.node.replicator.disconnect("n3")
        found = server.line("RAFT.NODES")
        assert [(item[b"node"], item[b"role"], item[b"connected"], item[b"match_index"]) for item in found] == [
            (b"n1", b"leader", 1, 100),
            (b"n2", b"follower", 1, 100),
            (b"n3", b"follower", 0, 90),
        ]
        assert found[1][b"client_address"] == b"127.0.0.1:7380"
        assert found[1][b"http_address"] == b"127.0.0.1:8380"
        assert (found[0][b"self"], found[1][b"last_contact_ms"]) == (1, 500)


class TestChanges:
    @pytest.mark.parametrize(
        ("line", "change"),
        [
            ("RAFT.ADD n4 db4:17379", Add("n4", "db4:17379")),
            ("RAFT.ADD n4 [::1]:17379 learner", Add("n4", "[::1]:17379", promote=False)),
            ("RAFT.ADD n4 db4:17379 REPLACES n2", Add("n4", "db4:17379", replaces="n2")),
            ("RAFT.REMOVE n2", Remove("n2")),
            ("RAFT.PROMOTE n4", Promote("n4")),
        ],
    )
    def test_changes_are_proposed_by_the_leader(self, server, line, change):
        assert server.line(line) == "OK"
        assert server.node.replicator.changes == [change]

    @pytest.mark.parametrize(
        ("line", "told"),
        [
            ("RAFT.ADD N4 db4:17379", "'N4' is not a node id"),
            ("RAFT.ADD n4 db4", "'db4' is not host:port"),
            ("RAFT.ADD n4 0.0.0.0:17379", "no node can connect to 0.0.0.0:17379"),
            ("RAFT.ADD n4 db4:17379 REPLACES", "syntax error"),
            ("RAFT.ADD n4 db4:17379 VOTER", "syntax error"),
            ("RAFT.ADD n4 db4:17379 LEARNER REPLACES n2", "cannot be combined"),
            ("RAFT.TRANSFER n9", "No member with the id 'n9'; the members are: n1, n2, n3"),
        ],
    )
    def test_invalid_change_is_rejected_before_it_is_proposed(self, server, line, told):
        with pytest.raises(CommandError, match=told):
            server.line(line)
        assert not server.node.replicator.changes

    @pytest.mark.parametrize("line", ["RAFT.ADD n4 db4:1", "RAFT.REMOVE n2", "RAFT.PROMOTE n3", "RAFT.TRANSFER n2"])
    def test_a_follower_names_the_leader(self, server, line):
        server.node.replicator.follow("n2")
        with pytest.raises(
            NoLeaderError, match=r"n1 is not the leader; the leader is n2, for clients at 127\.0\.0\.1:7380"
        ):
            server.line(line)
        server.node.replicator.follow("")
        with pytest.raises(NoLeaderError, match="no leader is known"):
            server.line(line)

    def test_removed_node_reports_its_removal(self, removed):
        with pytest.raises(NodeStoppedError, match="this node was removed"):
            removed.line("RAFT.REMOVE n2")

    def test_rejection_from_the_raft_core_is_returned(self, server):
        server.node.replicator.change_error = BusyError(
            "another membership change is not committed yet; retry when it is"
        )
        with pytest.raises(BusyError, match="TRYAGAIN another membership change"):
            server.line("RAFT.REMOVE n2")

    def test_transfer(self, server):
        assert [server.line("RAFT.TRANSFER"), server.line("RAFT.TRANSFER n2")] == ["OK", "OK"]
        assert server.node.replicator.transfers == [None, "n2"]
        server.node.replicator.transfer_error = RaftKVError("n2 did not take over in time")
        with pytest.raises(RaftKVError, match="n2 did not take over"):
            server.line("RAFT.TRANSFER n2")


class TestLearners:
    @pytest.mark.parametrize("redirect", ["forward", "moved"])
    def test_learners_own_and_serve_no_slots(self, with_learner, redirect):
        with_learner.set(redirect=redirect)
        ports = {node[1] for shard in with_learner.line("CLUSTER SLOTS") for node in shard[2:]}
        assert ports == {7379, 7380, 7381}

    def test_are_replicas_that_never_fail_over(self, with_learner):
        with_learner.node.addresses["n4"] = "127.0.0.1:7382"
        [line] = [line for line in with_learner.line("CLUSTER NODES").text.decode().splitlines() if ":7382@" in line]
        assert line.split()[2] == "slave,nofailover"
        shards = with_learner.line("CLUSTER SHARDS")
        health = {node[b"port"]: node[b"health"] for shard in shards for node in shard[b"nodes"]}
        assert health == {7379: b"online", 7380: b"online", 7381: b"online", 7382: b"loading"}

    def test_learners_are_not_sentinels_and_do_not_count_toward_the_quorum(self, with_learner):
        replicator = with_learner.node.replicator
        replicator.change(peers={**replicator.state.peers, "n5": replace(LEARNER, node_id="n5")})
        assert len(with_learner.line("SENTINEL SENTINELS raftkv")) == 2
        assert len(with_learner.line("SENTINEL REPLICAS raftkv")) == 2
        state = with_learner.line("SENTINEL MASTER raftkv")
        assert (state[b"num-other-sentinels"], state[b"num-slaves"], state[b"quorum"]) == (b"2", b"2", b"2")
        replicator.disconnect("n2")
        replicator.disconnect("n3")
        with pytest.raises(CommandError, match="NOQUORUM 1 usable"):
            with_learner.line("SENTINEL CKQUORUM raftkv")

    def test_learners_do_not_count_for_wait(self, with_learner):
        replicator = with_learner.node.replicator
        peers = {
            name: replace(peer, match_index=100 if name == "n4" else 0) for name, peer in replicator.state.peers.items()
        }
        replicator.change(peers=peers)
        assert followers_holding(replicator.state, 100) == 1, "what is committed is on a majority of three voters"
        replicator.change(peers={name: replace(peer, match_index=100) for name, peer in peers.items()})
        assert with_learner.line("WAIT 9 0") == 2, "it does not wait for the learner"

    def test_uncommitted_promotion_does_not_raise_the_wait_count(self, with_learner):
        """Three voters become four. Until the change commits, an earlier entry is guaranteed on only two of them."""
        replicator = with_learner.node.replicator
        peers = {name: replace(peer, voter=True, match_index=0) for name, peer in replicator.state.peers.items()}
        replicator.change(peers=peers, changing=True)
        assert followers_holding(replicator.state, 100) == 1
        replicator.change(changing=False)
        assert followers_holding(replicator.state, 100) == 2

    def test_are_counted(self, with_learner):
        fields = b"members voters learners voter configuration_index changing"
        status = with_learner.line(f"RAFT.STATUS {fields.decode()}")
        assert [status[name] for name in fields.split()] == [4, 3, 1, 1, 42, 1]
        shown = dict(line.split(":", 1) for line in with_learner.line("INFO raft").text.decode().splitlines()[1:])
        names = ("raft_members", "raft_voters", "raft_learners", "raft_configuration_index", "raft_changing")
        assert [shown[name] for name in names] == ["4", "3", "1", "42", "1"]


class TestNoMember:
    def test_removed_node_directs_clients_to_the_remaining_members(self, removed):
        ports = {node[1] for shard in removed.line("CLUSTER SLOTS") for node in shard[2:]}
        assert ports == {7380, 7381}
        [own] = [line for line in removed.line("CLUSTER NODES").text.decode().splitlines() if "myself" in line]
        assert own.split()[2] == "myself,slave,nofailover,fail"
        assert removed.line("RAFT.STATUS members voters learners") == {b"members": 2, b"voters": 2, b"learners": 0}

    def test_node_waiting_to_be_added_knows_no_members(self, server):
        server.node.replicator.change(role="follower", leader_id="", voter=False, is_member=False, peers={})
        assert server.line("CLUSTER SLOTS") == []
        assert server.line("RAFT.STATUS members voter") == {b"members": 0, b"voter": 0}
        [own] = server.line("RAFT.MEMBERS")[b"members"]
        assert (own[b"node"], own[b"role"]) == (b"n1", b"none")
        with pytest.raises(NoLeaderError, match="n1 is not a member of the cluster yet; send this to a member"):
            server.line("RAFT.ADD n4 db4:1")
        assert server.line("SENTINEL GET-MASTER-ADDR-BY-NAME raftkv") is not None
