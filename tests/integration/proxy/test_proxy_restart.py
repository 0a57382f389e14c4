"""A restarted node without a snapshot learns that it is a shard only from its log, which it applies once it has a leader."""

from __future__ import annotations

from contextlib import ExitStack

from chaos.cluster import wait_until
from tests.integration.wire import resp


def test_a_watch_from_before_the_replay_may_use_all_slots(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, request_timeout_ms=30_000)
    keys = [sharded.key_in(0), sharded.key_in(1)]
    for node in range(3):
        sharded[0].kill(node)
    sharded[0].start(0)
    wait_until(lambda: sharded[0].status(0), "the node replies")
    with ExitStack() as stack:
        other, *watchers = (stack.enter_context(sharded.connect_proxy()) for _ in range(4))
        for watcher, watched in zip(watchers, (keys, keys[:1], keys[1:]), strict=True):
            watcher.send(resp("WATCH", *watched))
        other.request("PING")  # the node has now read the other connections too
        sharded[0].start(1)
        assert [watcher.read() for watcher in watchers] == ["OK"] * 3
        other.request("SET", keys[1], 1)
        for watcher in watchers:
            watcher.request("MULTI")
            watcher.request("MGET", *keys)
        assert [watcher.request("EXEC") for watcher in watchers] == [None, [[None, b"1"]], None]
