"""A script that comes through the proxy sees all keys, or its call is refused."""

from __future__ import annotations

import pytest

from raftkv.admin.resp import encode
from raftkv.commands.registry import all_commands
from raftkv.server.proxy.spanning import spanning_handler

CALL = "return redis.call(unpack(ARGV))"
REFUSAL = "would miss the keys of other shards"


def test_every_command_that_spans_shards_is_refused(proxy, key):
    proxy.request("SET", key, 1)
    commands = [item for parent in all_commands() for item in parent.subcommands.values() or [parent]]
    spanning = [item for item in commands if item.scope == "data" and spanning_handler(item.full_name, eventual=False)]
    assert len(spanning) > 10
    for command in spanning:
        words = command.full_name.split()
        reply = proxy.call("EVAL", CALL, 1, key, *words, *["0"] * (abs(command.arity) - len(words)))
        assert ("ERR" if "noscript" in command.flags else REFUSAL) in reply, command.full_name
    assert proxy.request("DBSIZE") == 1


def error_of(executed):
    assert executed.startswith("EXECABORT"), executed
    return executed


@pytest.mark.parametrize("restricted", [False, True])
def test_every_way_to_run_a_script_is_covered(proxy, other, key, restricted):
    body = "function(_, args) return redis.call(args[1]) end"
    code = f"#!lua name=calls\nredis.register_function{{function_name='call', callback={body}, flags={{'no-writes'}}}}"
    proxy.request("FUNCTION", "LOAD", "REPLACE", code)
    scripts = {"EVAL": CALL, "evalsha": proxy.request("SCRIPT", "LOAD", CALL), "FCall": "call"}
    other.request("ACL", "SETUSER", "scripter", "on", ">secret", "~*", "+@all", "-time")
    if restricted:
        proxy.request("AUTH", "scripter", "secret")
        assert "can't run this command" in proxy.call("EVAL", CALL, 1, key, "TIME")
    for name, script in scripts.items():
        for suffix in ("", "_RO"):
            call = (name + suffix, script, 1, key, "DBSIZE")
            assert REFUSAL in proxy.call(name + suffix, script, 0, "DBSIZE")
            assert all(REFUSAL in proxy.call(*call) for _ in range(3))
            proxy.send(b"".join(map(encode, [("SET", key, 1), call, ("MULTI",), call, ("EXEC",)])))
            _, pipelined, _, _, queued = (proxy.read() for _ in range(5))
            assert REFUSAL in pipelined
            assert REFUSAL in error_of(queued)
            proxy.send(b"".join(map(encode, [("MULTI",), (name + suffix, script, 0, "DBSIZE"), ("EXEC",)])))
            _, _, keyless = (proxy.read() for _ in range(3))
            assert REFUSAL in error_of(keyless)
    assert "raft.as" not in str(other.request("INFO", "commandstats"))
    other.request("ACL", "DELUSER", "scripter")
    other.request("FUNCTION", "DELETE", "calls")


def test_a_pattern_within_the_slot_of_the_script_is_allowed(proxy, key):
    name, pattern = b"cache:{%b}:1" % key, b"cache:{%b}:*" % key
    proxy.request("SET", name, 1)
    assert proxy.request("EVAL", CALL, 1, key, "KEYS", pattern) == [name]
    assert proxy.request("EVAL", CALL, 1, key, "SCAN", 0, "MATCH", pattern, "COUNT", 1000)[1] == [name]
    for words in [("KEYS", b"*" + pattern), ("KEYS", "{other}*"), ("SCAN", 0, "MATCH", pattern, "match", "*")]:
        assert REFUSAL in proxy.call("EVAL", CALL, 1, key, *words)


def test_the_client_port_and_eventual_databases_keep_their_behaviour(sharded, other):
    other.request("SET", sharded.key_in(1), 1)
    with sharded.connect(1) as direct:
        assert direct.request("EVAL", CALL, 0, "DBSIZE") == 1
    other.request("SELECT", 15)
    assert other.request("EVAL_RO", CALL, 0, "DBSIZE") == 0
