"""What clients and exporters see of connections and statistics matches Redis, on the leader and on a follower."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.differential.harness import redis_server
from tests.integration.wire import OK, Wire, resp

CATCHES = "\"redis.pcall('lpush', 's', 1) redis.pcall('nope') redis.pcall('get') return 1\""
FAILURES = [
    "MULTI | INCR s | LPUSH s 1 | GET s | EXEC",
    "MULTI | LLEN s | GET s | EXEC",
    "MULTI | INCR s | PING | CONFIG SET nope 1 | EXEC",
    "MULTI | GET | EXEC",
    f"EVAL {CATCHES} 0",
    "EVAL_RO \"redis.pcall('llen', 's') return 1\" 0",
    "EVAL \"redis.pcall('incr', 's') return redis.call('incr', 's')\" 0",
    "EVAL \"return redis.pcall('lpush', 's', 1)\" 0",
    "EVAL \"return redis.error_reply('MINE x')\" 0",
]
REJECTIONS = [
    "GET | GET s | INCR s",
    "SET a 1 | SET a | GET a",
    "OBJECT ENCODING | OBJECT NOPE | OBJECT",
    "CLIENT SETNAME",
]


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as port:
        yield port


@pytest.fixture(params=["leader", "follower"])
def port(request, shared_cluster):
    return shared_cluster.ports[(shared_cluster.leader() + (request.param == "follower")) % 3]


def commands(text):
    return [[word.encode() for word in shlex.split(line)] for line in text.split(" | ")]


def run(wire, text, *, pipelined=False):
    if pipelined:
        return wire.request(commands(text))
    return [wire.do(*argv) for argv in commands(text)]


def statistics(ports, action, section, pattern):
    """Run ``action`` and return the matches of ``pattern`` in an INFO section of all ``ports``."""
    for port in ports:
        with Wire(port) as wire:
            assert wire.do("CONFIG", "RESETSTAT") == OK
    action()
    text = b""
    for port in ports:
        with Wire(port) as wire:
            text += wire.do("INFO", section)[1]
    return sorted(re.findall(pattern, text))


def error_codes(ports, action):
    found = statistics(ports, action, "errorstats", rb"errorstat_(\w+):count=(\d+)")
    return [code for code, count in found for _ in range(int(count))]


def refused_calls(port, action):
    found = statistics(
        [port], action, "commandstats", rb"cmdstat_(\S+):calls=(\d+),\S+rejected_calls=(\d+),failed_calls=(\d+)"
    )
    return [row for row in found if row[2:] != (b"0", b"0")]


def test_errors_in_transactions_and_scripts_are_counted_once(shared_cluster, port, redis_port):
    with Wire(port) as ours, Wire(redis_port) as theirs:
        assert ours.do("SET", "s", "a") == theirs.do("SET", "s", "a")
        for text in FAILURES:
            expected = error_codes([redis_port], lambda text=text: run(theirs, text))
            for pipelined in (False, True):
                found = error_codes(shared_cluster.ports, lambda t=text, p=pipelined: run(ours, t, pipelined=p))
                assert found == expected != [], (text, pipelined)


@pytest.mark.parametrize("pipelined", [False, True])
def test_errors_in_sessions_are_counted(port, pipelined):
    with Wire(port) as wire:
        wire.do("SET", "s", "a")
        session = "RAFT.SESSION RUN " + wire.do("RAFT.SESSION", "OPEN")[1].decode()
        for text, expected in (
            (f"{session} 1 0 LPUSH s 1", [b"WRONGTYPE"]),
            (f"{session} 2 0 SORT s", [b"WRONGTYPE"]),
            (f"MULTI | INCR s | LPUSH s 1 | {session} 3 0 EXEC", [b"ERR", b"WRONGTYPE"]),
            (f'MULTI | SET t "\n-ERR no error" | GET t | {session} 4 0 EXEC', []),
        ):
            assert error_codes([port], lambda text=text: run(wire, text, pipelined=pipelined)) == expected, text


def test_rejected_calls_are_not_failed_calls(port, redis_port):
    with Wire(port) as ours, Wire(redis_port) as theirs:
        assert ours.do("SET", "s", "a") == theirs.do("SET", "s", "a")
        for text in REJECTIONS:
            expected = refused_calls(redis_port, lambda text=text: run(theirs, text))
            for pipelined in (False, True):
                assert refused_calls(port, lambda t=text, p=pipelined: run(ours, t, pipelined=p)) == expected, text


def test_write_without_memory_is_a_rejected_call(port, redis_port):
    def observe(port):
        with Wire(port) as wire:
            run(wire, "SET s a | CONFIG SET maxmemory 1")
            try:
                return refused_calls(port, lambda: wire.do("SET", "a", "b"))
            finally:
                wire.do("CONFIG", "SET", "maxmemory", "0" if port == redis_port else "default")

    assert observe(port) == observe(redis_port) == [(b"set", b"0", b"1", b"0")]


def test_one_broadcast_invalidation_per_prefix(port, redis_port):
    def observe(port):
        with Wire(port) as listener, Wire(port) as writer:
            run(listener, "HELLO 3 | CLIENT TRACKING ON BCAST PREFIX b PREFIX a PREFIX c")
            writer.do("MSET", "b1", 1, "a1", 1, "x", 1, "a2", 1)
            first = listener.read()
            writer.do("SET", "c", 1)
            return first, listener.read()

    assert observe(port) == observe(redis_port)


@pytest.mark.parametrize("proto", [2, 3])
def test_subscriptions_are_confirmed_while_replies_are_off(port, redis_port, proto):
    text = (
        "CLIENT REPLY SKIP | SUBSCRIBE a | UNSUBSCRIBE | CLIENT REPLY OFF | SUBSCRIBE | PSUBSCRIBE a* b | PING"
        " | PUNSUBSCRIBE a* b | SSUBSCRIBE c | SUNSUBSCRIBE c | MULTI | SUBSCRIBE d | EXEC | UNSUBSCRIBE d"
        " | CLIENT REPLY ON | QUIT"
    )

    def observe(port):
        with Wire(port) as wire:
            wire.do("HELLO", proto)
            wire.send(b"".join(resp(*argv) for argv in commands(text)))
            return wire.rest()

    assert observe(port) == observe(redis_port)


def test_new_key_events_alone(port, redis_port):
    def observe(port):
        with Wire(port) as listener, Wire(port) as writer:
            run(writer, "FLUSHALL | CONFIG SET notify-keyspace-events En")
            try:
                listener.do("SUBSCRIBE", "__keyevent@0__:new")
                run(writer, "SET a 1 | SET a 2 | EVAL \"redis.call('rpush', 'l', 1)\" 0 | SWAPDB 0 1 | SET end 1")
                return [listener.read() for _ in range(3)]
            finally:
                writer.do("CONFIG", "SET", "notify-keyspace-events", "")

    assert observe(port) == observe(redis_port)


def test_clients_are_listed_and_killed_by_type(port, redis_port):
    def observe(port):
        with Wire(port) as subscriber, Wire(port) as wire:
            wire.do("CLIENT", "KILL", "TYPE", "pubsub")  # those that earlier tests left on the shared cluster
            run(subscriber, "CLIENT SETNAME listener | SUBSCRIBE a")
            listed = [b"name=listener" in wire.do("CLIENT", "LIST", "TYPE", kind)[1] for kind in ("pubsub", "normal")]
            return listed, wire.do("CLIENT", "KILL", "TYPE", "pubsub")

    assert observe(port) == observe(redis_port) == ([True, False], ("integer", 1))


def test_keys_of_scripts_and_ignored_settings(port, redis_port):
    text = (
        "COMMAND GETKEYS EVAL x 0 | COMMAND GETKEYS EVALSHA x 3 a | COMMAND GETKEYSANDFLAGS FCALL_RO x 0"
        " | COMMAND GETKEYS EVAL x 1 a b | CONFIG GET lua-time-limit | CONFIG GET tracking-table-max-keys"
        " | CONFIG SET lua-time-limit 5000 repl-backlog-size 1mb tcp-keepalive 300"
    )
    with Wire(port) as ours, Wire(redis_port) as theirs:
        assert run(ours, text) == run(theirs, text)


def test_repeated_denials_keep_their_acl_log_entry(port):
    def deny(wire, user):
        wire.do("AUTH", user, "wrong")
        [(_, fields)] = wire.do("ACL", "LOG", 1)[1]
        return {name[1]: value[1] for name, value in zip(fields[::2], fields[1::2], strict=True)}

    with Wire(port) as wire:
        first, other, again = (deny(wire, user) for user in ("parity1", "parity2", "parity1"))
    assert first[b"entry-id"] == again[b"entry-id"] == other[b"entry-id"] - 1
    assert 0 < first[b"timestamp-created"] == again[b"timestamp-created"] <= again[b"timestamp-last-updated"]
