"""A session's change of the catalog runs at most once, however late it is retried."""

import shutil

from raftkv.client import RaftKV
from raftkv.machine.catalog import REPLIES_MAX
from tests.integration.shards.test_shard_recovery import recover, start_recovered

LIBRARY = "#!lua name=lib\nredis.register_function('f', function() return 1 end)"


def test_a_retry_whose_reply_is_forgotten_is_refused(make_sharded):
    sharded = make_sharded(2, fsync="no")
    with sharded.connect() as node, RaftKV(sharded[0].addresses) as client:
        client.execute("FUNCTION", "FLUSH")  # its session is the oldest
        run = "RAFT.SESSION", "RUN", node.request("RAFT.SESSION", "OPEN")
        for sequence in range(1, REPLIES_MAX + 3):
            node.request(*run, sequence, 0, "FUNCTION", "FLUSH")
        client.execute("FUNCTION", "LOAD", LIBRARY)
        assert node.call(*run, 1, 0, "FUNCTION", "FLUSH").startswith("SESSIONEXPIRED")
        assert node.call(*run, REPLIES_MAX, 0, "FUNCTION", "FLUSH") == "OK"
        assert node.call(*run[:2], "f" * 32, 1, 0, "FUNCTION", "FLUSH").startswith("SESSIONEXPIRED")
        assert node.request("FCALL", "f", 0) == 1


def test_new_sessions_of_a_recovered_shard_are_not_taken_for_older_than_its_lost_ones(make_sharded, tmp_path):
    def session():
        return "RAFT.SESSION", "RUN", node.request("RAFT.SESSION", "OPEN")

    shard = (sharded := make_sharded(2, fsync="no"))[1]
    data = shard.members[0].data
    with sharded.connect(1) as node:
        kept = session()
        shard.pause(0)
        shutil.copytree(data, tmp_path / "survivor")
        shard.resume(0)
        *_, lost = (session() for _ in range(100))
        for sequence in range(1, REPLIES_MAX + 2):
            if sequence == 10:
                node.request(*kept, 1, 0, "FUNCTION", "FLUSH")
            node.request(*lost, sequence, 0, "FUNCTION", "FLUSH")
    shard.kill(0)
    shutil.rmtree(data)
    shutil.move(tmp_path / "survivor", data)
    assert recover(sharded, 1, 0).returncode == 0
    start_recovered(shard, 0)
    with sharded.connect(1) as node:
        for _ in range(2):  # each drops another reply of the lost session
            assert node.call(*session(), 1, 0, "FUNCTION", "FLUSH") == "OK"
        node.request("FUNCTION", "LOAD", LIBRARY)
        assert node.call(*kept, 1, 0, "FUNCTION", "FLUSH") == "OK"
        assert node.request("FCALL", "f", 0) == 1
