"""A session's change of the catalog runs at most once, however late it is retried."""

from raftkv.client import RaftKV
from raftkv.machine.catalog import REPLIES_MAX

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
