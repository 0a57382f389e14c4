"""Streams that start at different moments agree on one point for each key."""

from raftkv.protocol.change_merge import RULES, ChangeMerger, ShardStream


def start(stream, revision):
    slots = [[0, 99, 0, 0], [100, RULES - 1, 1, 1], [RULES, RULES, -1, revision]]
    stream.on_started({b"index": 5, b"shards": [[0, 0], [1, 0]], b"slots": slots})


def test_a_stream_that_started_before_another_shards_new_rules_starts_again_once():
    merger = ChangeMerger(ShardStream, None)
    for shard, revision in ((0, 3), (1, 4)):
        start(merger.streams[shard], revision)
        merger.next_stream()
    assert (merger.is_starting, [*map(merger.needs_input, merger.streams.values())]) == (True, [True, False])
    start(merger.streams[0], 3)
    merger.next_stream()
    assert not merger.is_starting
