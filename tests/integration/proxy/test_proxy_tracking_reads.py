"""On the proxy port, CLIENT TRACKING covers the reads of scripts and transactions, wherever they run."""

from __future__ import annotations

import pytest

from tests.integration import cached_reads
from tests.integration.cached_reads import READ, Scene, play
from tests.integration.proxy.listener import Listener


def test_the_keys_that_were_read_are_tracked(sharded, key):
    own = [cached_reads.too_many_keys_flush_the_cache, cached_reads.a_restricted_user_stays_restricted]
    play(sharded.proxy_ports[0][0], [*cached_reads.EVERYWHERE, *own], key)


@pytest.mark.parametrize("form", ["EVAL", "EVAL_RO", "MULTI"])
def test_a_script_across_shards_tracks_what_it_reads(sharded, form):
    port = sharded.proxy_ports[0][0]
    with Listener(port) as own, Listener(port) as other:
        near, far = (Scene(own, other, sharded.key_in(shard).encode()) for shard in (0, 1))
        words = f"redis.call('GET', KEYS[1]) {READ}", 2, near.a, far.a, far.b
        if form == "MULTI":
            assert near.transaction(("INCR", near.c), ("EVAL", *words)) == [1, None]
        else:
            assert own.do(form, *words) is None
        assert (near.tracked(), far.tracked()) == ([near.a], [far.b])


@pytest.mark.parametrize(
    "setup", [[("CLIENT", "TRACKING", "ON", "BCAST")], [("SELECT", 15), ("CLIENT", "TRACKING", "ON")]]
)
def test_a_key_that_may_be_stale_is_invalidated_after_the_reply(sharded, key, setup):
    with Listener(sharded.proxy_ports[0][0]) as own:
        for command in setup:
            assert own.do(*command) == b"OK"
        assert (
            own.do("EVAL", "redis.call('GET', ARGV[1]) return redis.call('INCR', ARGV[1])", 1, key, b"{%b}n" % key) == 1
        )
        assert own.read() == [b"invalidate", [b"{%b}n" % key]]
