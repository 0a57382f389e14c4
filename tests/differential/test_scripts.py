"""Script replies and errors match redis-server, for the language, its libraries, commands and real-world scripts."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from tests.differential.harness import PairedSubject, redis_server
from tests.differential.oracles import REDIS_8
from tests.differential.resp import Connection

LUA = Path(__file__).with_name("lua")
LIBRARY = b"""#!lua name=shop
local counted = 0
local function key_of(name) return 'shop:' .. name end
redis.register_function('add', function(keys, args)
  counted = counted + 1
  return redis.call('HINCRBY', keys[1], args[1], args[2])
end)
redis.register_function{function_name='all', flags={'no-writes', 'allow-stale'}, description='What is there',
  callback=function(keys) return redis.call('HGETALL', keys[1]) end}
redis.register_function{function_name='cheat', flags={'no-writes'}, callback=function(keys)
  return redis.call('SET', keys[1], 1) end}
redis.register_function('where', function(keys, args) return {key_of(args[1]), #keys, #args} end)
redis.register_function('globals', function() return KEYS end)
redis.register_function('again', function() return redis.register_function('x', function() end) end)
redis.register_function('fails', function() error('no luck') end)
"""
CONVERSATION = [
    ["FUNCTION", "LOAD", LIBRARY], ["FUNCTION", "LOAD", LIBRARY], ["FUNCTION", "LOAD", "REPLACE", LIBRARY],
    ["FUNCTION", "LOAD", "OVER", LIBRARY], ["FCALL", "add", "1", "cart", "apples", "3"], ["FCALL", "add", "1", "cart", "apples", "x"],
    ["FCALL", "all", "1", "cart"], ["FCALL_RO", "all", "1", "cart"], ["FCALL_RO", "add", "1", "cart", "a", "1"],
    ["FCALL", "cheat", "1", "k"], ["FCALL", "where", "1", "k", "a", "b"], ["FCALL", "globals", "0"], ["FCALL", "again", "0"],
    ["FCALL", "fails", "0"], ["FCALL", "missing", "0"], ["FCALL", "where", "x"], ["FCALL", "where", "5", "a"], ["FCALL", "where", "-1"],
    ["FUNCTION", "DELETE", "missing"], ["FUNCTION", "LIST", "LIBRARYNAME", "nothing*"], ["FUNCTION", "LIST", "NONSENSE"],
    ["FUNCTION", "LOAD", "return 1"], ["FUNCTION", "LOAD", "#!lua\n"], ["FUNCTION", "LOAD", "#!lua name=a-b\n"],
    ["FUNCTION", "LOAD", "#!lua name=a\n"], ["FUNCTION", "LOAD", "#!js name=a\n"], ["FUNCTION", "LOAD", "#!lua name=a nonsense=1\n"],
    ["FUNCTION", "LOAD", "#!lua name=a\nx x"], ["FUNCTION", "LOAD", "#!lua name=a\nredis.call('GET', 'x')"],
    ["FUNCTION", "LOAD", "#!lua name=a\nx = 1"], ["FUNCTION", "LOAD", "#!lua name=a\nredis.register_function('f')"],
    ["FUNCTION", "LOAD", "#!lua name=a\nredis.register_function('f', 1)"],
    ["FUNCTION", "LOAD", "#!lua name=a\nredis.register_function('f-g', function() end)"],
    ["FUNCTION", "LOAD", "#!lua name=a\nredis.register_function{function_name='f', callback=function() end, flags={'x'}}"],
    ["FUNCTION", "LOAD", "#!lua name=a\nredis.register_function('add', function() end)"],
    ["FUNCTION", "STATS"], ["FUNCTION", "KILL"], ["FUNCTION", "FLUSH", "NOW"], ["FUNCTION", "RESTORE", "x"],
    ["FUNCTION", "DELETE", "shop"], ["FCALL", "add", "1", "cart", "apples", "3"], ["FUNCTION", "FLUSH"], ["FUNCTION", "LIST"],
]  # fmt: skip
REGISTER = "\nredis.register_function{function_name='f', callback=function() end, flags={%s}}"
CORRECTED_IN_V8 = [
    ["FUNCTION", "LOAD", "#!lua name='open" + REGISTER % ""],
    ["FUNCTION", "LOAD", '#!lua name="quoted"' + REGISTER % ""],
    ["FUNCTION", "LOAD", "REPLACE", "#!lua name=quoted" + REGISTER % "'allow-oom', 'no-writes', 'no-writes'"],
    ["FUNCTION", "LIST"],
    ["FUNCTION", "flush", "a", "b"],
    ["FUNCTION", "RESTORE", "a", "b", "c"],
    ["SADD", "set", "c", "a", "10", "b", "9"],
    ["EVAL", "return redis.call('SORT', 'set', 'BY', 'nosort', 'DESC')", "0"],
    ["EVAL_RO", "return redis.call('SORT_RO', 'set', 'BY', 'nosort', 'LIMIT', 1, 2)", "0"],
]
BLOCKING_POPS = [
    "BLPOP none {key} {timeout}",
    "brpop {key} {timeout}",
    "BLMOVE {key} other RIGHT LEFT {timeout}",
    "BRPOPLPUSH {key} other {timeout}",
    "Blmpop {timeout} 2 none {key} LEFT COUNT 2",
    "BZPOPMIN none {key} {timeout}",
    "BZPOPMAX {key} {timeout}",
    "BZMPOP {timeout} 1 {key} MAX COUNT 2",
]
SHEBANGS = [
    "#!lua flags=no-writes\nreturn redis.call('SET', 'a', 1)",
    "#!lua flags=no-writes\nreturn redis.call('GET', 'missing')",
    "#!lua flags=nonsense\nreturn 1",
    "#!lua name=x\nreturn 1",
    "#!js\nreturn 1",
    "#!lua\nreturn redis.call('INCR', 'n')",
    "#!lua flags=allow-oom,no-cluster\nreturn 1",
    "#!lua flags=\nreturn 1",
    "#!lua",
]
CALLS = [
    ["SCRIPT", "LOAD", "return KEYS[1]"],
    ["EVALSHA", "4ca238f611c9d0ae4e9a75a5dbac22aedc1e44f2", "1", "k"],
    ["EVALSHA", "4CA238F611C9D0AE4E9A75A5DBAC22AEDC1E44F2", "1", "k"],
    ["EVALSHA_RO", "4ca238f611c9d0ae4e9a75a5dbac22aedc1e44f2", "1", "k"],
    ["SCRIPT", "EXISTS", "4ca238f611c9d0ae4e9a75a5dbac22aedc1e44f2", "x"],
    ["SCRIPT", "LOAD", "x x"],
    ["EVALSHA", "x", "y"],
    ["EVALSHA", "0" * 40, "y"],
    ["EVALSHA", "0" * 40, "0"],
    ["EVAL", "return 1", "y"],
    ["EVAL", "return 1", "2", "a"],
    ["EVAL", "return 1", "-1"],
    ["EVAL_RO", "return redis.call('SET', 'a', 1)", "0"],
    ["EVAL_RO", "return redis.call('GET', 'missing')", "0"],
    ["EVAL_RO", "return redis.pcall('DEL', 'a')", "0"],
    ["SCRIPT", "FLUSH", "NOW"],
    ["SCRIPT", "FLUSH", "ASYNC"],
    ["SCRIPT", "KILL"],
    ["SCRIPT", "EXISTS", "4ca238f611c9d0ae4e9a75a5dbac22aedc1e44f2"],
    ["SCRIPT", "NONSENSE"],
    *(["EVAL", shebang, "0"] for shebang in SHEBANGS),
    *(["EVAL_RO", shebang, "0"] for shebang in SHEBANGS),
]

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with redis_server(tmp_path_factory.mktemp("redis")) as found:
        yield found


def compare(port: int, proto: int, commands: list[list[bytes]]) -> None:
    connection, subject = Connection(port), PairedSubject(proto)
    connection.request([[b"HELLO", b"%d" % proto], [b"FLUSHALL"], [b"SCRIPT", b"FLUSH"], [b"FUNCTION", b"FLUSH"]])
    expected = connection.request(commands)
    connection.close()
    ours = [subject.run(argv) for argv in commands]
    different = [row for row in zip(commands, ours, expected, strict=True) if row[1] != row[2]]
    assert not different, "\n".join(f"{argv}\n  raftkv {found}\n  redis  {wanted}" for argv, found, wanted in different)
    subject.check()


def encoded(rows: list[list[str | bytes]]) -> list[list[bytes]]:
    return [[word if isinstance(word, bytes) else word.encode() for word in row] for row in rows]


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("name", ["language", "libraries", "commands"])
def test_one_line_scripts_match_redis(port: int, proto: int, name: str) -> None:
    lines = (LUA / f"{name}.txt").read_bytes().splitlines()
    assert len(lines) > 50
    compare(port, proto, [[b"EVAL", line, b"2", b"k1", b"k2", b"v1", b"v2"] for line in lines])


@pytest.mark.parametrize("proto", [2, 3])
def test_script_invocation_and_errors_match_redis(port: int, proto: int) -> None:
    compare(port, proto, encoded(CALLS))


@pytest.mark.parametrize("proto", [2, 3])
def test_functions_match_redis(port: int, proto: int) -> None:
    compare(port, proto, encoded(CONVERSATION))


@pytest.mark.parametrize("proto", [2, 3])
def test_function_corner_cases_and_unsorted_sets_match_redis(port: int, proto: int) -> None:
    compare(port, proto, encoded(CORRECTED_IN_V8))


@REDIS_8.required
def test_blocking_pops_do_not_wait_as_in_redis_8(tmp_path: Path) -> None:
    scripts = [
        f"redis.setresp({inner}) local reply = redis.pcall(unpack(ARGV)) return {{type(reply), reply}}"
        for inner in (2, 3)
    ]
    fill = ["DEL list zset other", "RPUSH list a b c", "ZADD zset 1 a 2.5 b 3 c", "SET text x"]
    commands: list[list[str | bytes]] = []
    for script, call, timeout in product(scripts, BLOCKING_POPS, ["0", "0.5", "-1", "soon"]):
        commands += [[*line.split()] for line in fill]
        for key in ("missing", "list", "zset", "text"):
            commands.append(["EVAL", script, "0", *call.format(key=key, timeout=timeout).split()])
        commands += [["LRANGE", "list", "0", "-1"], ["LRANGE", "other", "0", "-1"], ["ZCARD", "zset"]]
    with redis_server(tmp_path, REDIS_8) as port:
        for proto in (2, 3):
            compare(port, proto, encoded(commands))


@pytest.mark.parametrize("proto", [2, 3])
def test_application_scripts_match_redis(port: int, proto: int) -> None:
    """Each file is a lock, rate limiter or queue script. Its ``-- call`` lines list the calls to make."""
    commands = []
    for path in sorted(LUA.glob("*.lua")):
        text = path.read_bytes()
        calls = [line[7:].split() for line in text.splitlines() if line.startswith(b"-- call ")]
        assert calls, path
        commands += [[b"EVAL", text, *call] if call[0].isdigit() else call for call in calls]
    compare(port, proto, commands)


def test_function_dumps_are_interchangeable_with_redis(port: int) -> None:
    connection, subject = Connection(port), PairedSubject(2)
    connection.request([[b"FUNCTION", b"FLUSH"], [b"FUNCTION", b"LOAD", LIBRARY]])
    [(_, dumped)] = connection.request([[b"FUNCTION", b"DUMP"]])
    assert subject.run([b"FUNCTION", b"RESTORE", dumped]) == ("simple", "OK")
    assert subject.run([b"FUNCTION", b"RESTORE", dumped])[0] == "error"
    assert subject.run([b"FCALL", b"add", b"1", b"k", b"f", b"2"]) == ("integer", 2)
    _, ours = subject.run([b"FUNCTION", b"DUMP"])
    restored = connection.request([[b"FUNCTION", b"RESTORE", ours, b"FLUSH"], [b"FCALL", b"where", b"0", b"x"]])
    assert restored == [("simple", "OK"), ("array", [("bulk", b"shop:x"), ("integer", 0), ("integer", 1)])]
    connection.close()
