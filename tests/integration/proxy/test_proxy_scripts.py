"""A script that comes through the proxy sees all keys, or its call is refused."""

from __future__ import annotations

import pytest

from raftkv.admin.resp import encode
from raftkv.commands.registry import all_commands
from raftkv.commands.routing import CATALOG

CALL = "return redis.call(unpack(ARGV))"
REFUSAL = "would miss the keys of other shards"


def test_only_changes_of_definitions_and_swaps_are_refused(proxy, key):
    commands = [item for parent in all_commands() for item in parent.subcommands.values() or [parent]]
    keyless = [item for item in commands if item.scope == "data" and item.routing and not item.keys_of([b"0"] * 9)]
    assert len(keyless) > 40
    for command in keyless:
        if "noscript" not in command.flags and command.group not in {"cluster", "history"}:
            words = command.full_name.split()
            reply = proxy.call("EVAL", CALL, 1, key, *words, *["0"] * (abs(command.arity) - len(words)))
            is_refused = REFUSAL in str(reply) or "nothing was done" in str(reply)
            assert is_refused == (command.routing is CATALOG or command.name == "SWAPDB"), (command.full_name, reply)


@pytest.mark.parametrize("restricted", [False, True])
def test_every_way_to_run_a_script_is_covered(sharded, proxy, other, key, restricted):
    body = "function(_, args) return redis.call(args[1]) end"
    code = f"#!lua name=calls\nredis.register_function{{function_name='call', callback={body}, flags={{'no-writes'}}}}"
    proxy.request("FUNCTION", "LOAD", "REPLACE", code)
    scripts = {"EVAL": CALL, "evalsha": proxy.request("SCRIPT", "LOAD", CALL), "FCall": "call"}
    other.request("ACL", "SETUSER", "scripter", "on", ">secret", "~*", "+@all", "-time")
    if restricted:
        proxy.request("AUTH", "scripter", "secret")
        assert "can't run this command" in proxy.call("EVAL", CALL, 1, key, "TIME")
    other.request("MSET", sharded.key_in(0), 1, sharded.key_in(1), 1)
    for name, script in scripts.items():
        for suffix in ("", "_RO"):
            call, keyless = (name + suffix, script, 1, key, "DBSIZE"), (name + suffix, script, 0, "DBSIZE")
            assert [proxy.call(*argv) for argv in (keyless, call, call)] == [2] * 3
            proxy.send(b"".join(map(encode, [("SET", key, 1), call, ("MULTI",), call, keyless, ("EXEC",)])))
            _, pipelined, _, _, _, queued = (proxy.read() for _ in range(6))
            assert (pipelined, queued) == (2, [2, 2])
    assert "raft.as" not in str(other.request("INFO", "commandstats"))
    other.request("ACL", "DELUSER", "scripter")
    other.request("FUNCTION", "DELETE", "calls")


def test_a_pattern_finds_the_keys_of_any_slot(sharded, proxy, key):
    name, pattern = b"cache:{%b}:1" % key, b"cache:{%b}:*" % key
    proxy.request("SET", name, 1)
    assert proxy.request("EVAL", CALL, 1, key, "KEYS", pattern) == [name]
    assert proxy.request("EVAL", CALL, 1, key, "SCAN", 0, "MATCH", pattern, "COUNT", 1000)[1] == [name]
    others = [sharded.key_in(shard, "cache:").encode() for shard in (0, 1)]
    proxy.request("MSET", others[0], 1, others[1], 1)
    assert sorted(proxy.request("EVAL", CALL, 1, key, "KEYS", "cache:*")) == sorted([name, *others])
    scan = "SCAN", 0, "MATCH", pattern, "match", "*", "COUNT", 1000
    assert sorted(proxy.request("EVAL", CALL, 1, key, *scan)[1]) == sorted([name, *others])


def test_the_client_port_and_eventual_databases_keep_their_behaviour(sharded, other):
    other.request("SET", sharded.key_in(1), 1)
    with sharded.connect(1) as direct:
        assert direct.request("EVAL", CALL, 0, "DBSIZE") == 1
    other.request("SELECT", 15)
    assert other.request("EVAL_RO", CALL, 0, "DBSIZE") == 0


def test_a_request_for_the_debugger_stops_only_the_scripts_of_its_own_client(sharded, key):
    for shard in range(len(sharded.shards)):
        with sharded.connect_proxy(shard) as debugging, sharded.connect_proxy(shard) as bystander:
            debugging.send(encode(["SET", key, 1]) + encode(["SCRIPT", "DEBUG", "YES"]))
            assert (debugging.read(), "debugger" in debugging.read()) == ("OK", True)
            assert "debugger" in debugging.call("EVAL", "return 1", 1, key)
            assert [bystander.call("EVAL", "return 1", 1, sharded.key_in(owner)) for owner in (0, 1)] == [1, 1]
