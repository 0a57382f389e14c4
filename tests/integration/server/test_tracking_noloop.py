"""CLIENT TRACKING NOLOOP hides a client's own changes, and no others. Redis 8 runs the same scenarios."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from chaos.cluster import wait_until
from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_8
from tests.integration.wire import OK, Wire, resp

KEYS = ("a", "b", "c", "end")
EVERYTHING = {"a", "b", "c"}


class Scene:
    """A client with NOLOOP that has read all KEYS, and another client of the same node."""

    def __init__(self, own, other, mode):
        self.own, self.other, self._invalidated = own, other, set()
        self.is_broadcast = bool(mode)
        other.do("FLUSHALL")
        other.do("MSET", "a", 1, "b", 1)
        own.do("HELLO", 3)
        own.do("DBSIZE")  # a follower has applied the writes above when it replies
        assert own.do("CLIENT", "TRACKING", "ON", "NOLOOP", *mode) == OK
        own.do("MGET", *KEYS)

    def send(self, *lines):
        """Send a pipeline as the tracking client, and wait for its replies."""
        self.own.send(b"".join(resp(*(line.split() if isinstance(line, str) else line)) for line in lines))
        for _ in lines:
            self.reply()

    def reply(self):
        while (reply := self._read()) is None:
            pass
        assert reply[0] != "error", reply

    def _read(self):
        kind, content = reply = self.own.read()
        if kind != "push":
            return reply
        keys = content[1][1]
        self._invalidated |= {*KEYS} if keys is None else {key.decode() for _, key in keys}
        return None

    def invalidated(self):
        """Return the keys that were invalidated up to now."""
        self.other.do("SET", "end", 1)
        while "end" not in self._invalidated:
            assert self._read() is None
        return self._invalidated - {"end"}

    def wait_blocked(self):
        with Wire(self.own.socket.getpeername()[1]) as wire:
            wait_until(lambda: b"blocked_clients:1" in wire.do("INFO", "clients")[1], "a client has blocked")


def single_write(scene):
    scene.send("SET a 2")
    scene.other.do("SET", "b", 2)
    return {"b"}


def pipeline(scene):
    scene.send("INCR a", "GET b", "DEL b", "RPUSH c x", "EXPIRE c 100")
    return set()


def transaction(scene):
    scene.send("WATCH a", "MULTI", "INCR a", "RPUSH c x", "EXEC")
    return set()


def script(scene):
    scene.send(["EVAL", "redis.call('INCR', KEYS[1]) redis.call('DEL', KEYS[2])", 2, "a", "b"])
    return set()


def same_key_from_both(scene):
    scene.send("SET a 2", "GET a")
    scene.other.do("SET", "a", 3)
    return {"a"}


def expiry(scene):
    scene.send("SET a 2 PX 100", "GET a")
    wait_until(lambda: scene.other.do("DBSIZE") == ("integer", 1), "the key has expired")
    return {"a"}


def flush(scene):
    scene.send("SET c 1", "GET c", "FLUSHALL")
    return EVERYTHING


def own_pop(scene):
    scene.send("RPUSH c x", "LLEN c", "BLPOP c 0")
    return set()


def own_push_serves_another_client(scene):
    scene.other.send(resp("BLMOVE", "queue", "c", "LEFT", "LEFT", 0))
    scene.wait_blocked()
    scene.send("RPUSH queue x")
    scene.other.read()
    return {"c", "queue"} if scene.is_broadcast else {"c"}


def turned_off(scene):
    scene.send("CLIENT TRACKING OFF", f"CLIENT TRACKING ON{' BCAST' * scene.is_broadcast}", "MGET a end", "SET a 2")
    return {"a"}


AS_IN_REDIS = [
    single_write,
    pipeline,
    transaction,
    script,
    same_key_from_both,
    expiry,
    flush,
    own_pop,
    own_push_serves_another_client,
    turned_off,
]


def stays_tracked(scene):
    """Redis forgets the key at the client's own write."""
    scene.send("SET a 2")
    scene.other.do("SET", "a", 3)
    return {"a"}


def writes_of_both_in_one_entry(scene):
    for _ in range(30):
        scene.own.send(resp("INCR", "a"))
        scene.other.send(resp("INCR", "b"))
        scene.reply()
        scene.other.read()
    return {"b"}


def reaction_of_a_hook(scene):
    code = "#!lua name=noloop\nredis.register_function('count', function() redis.call('INCR', 'b') end)"
    scene.other.do("FUNCTION", "LOAD", "REPLACE", code)
    assert scene.other.do("HOOK.ADD", "count", "a", "AFTER", "count")[0] != "error"
    try:
        scene.send("SET a 2")
    finally:
        assert scene.other.do("HOOK.DEL", "count")[0] != "error"
        scene.other.do("FUNCTION", "DELETE", "noloop")
    return {"b"}


def check(port, mode, scenarios):
    for scenario in scenarios:
        with ExitStack() as stack:
            scene = Scene(stack.enter_context(Wire(port)), stack.enter_context(Wire(port)), mode)
            expected = scenario(scene)
            assert scene.invalidated() == expected, scenario.__name__


MODES = pytest.mark.parametrize("mode", [(), ("BCAST",)], ids=["default", "bcast"])


@MODES
@pytest.mark.parametrize("place", ["leader", "follower"])
def test_only_own_changes_are_hidden(shared_cluster, place, mode):
    port = shared_cluster.ports[getattr(shared_cluster, place)()]
    check(port, mode, [*AS_IN_REDIS, stays_tracked, writes_of_both_in_one_entry, reaction_of_a_hook])
    shared_cluster.wait_converged()


@MODES
@REDIS_8.required
def test_redis_agrees(tmp_path, mode):
    with redis_server(tmp_path, REDIS_8) as port:
        # With BCAST, Redis fails to hide the writes of the client's own scripts.
        check(port, mode, [scenario for scenario in AS_IN_REDIS if not (mode and scenario is script)])
