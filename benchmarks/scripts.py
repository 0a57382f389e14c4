"""CPU time of scripts, in one process: ``python -m benchmarks.scripts {runaway,commands,ordinary,calls} [word]``.

runaway   seconds until an endless script is stopped
commands  the same for a loop around each of many commands, extrapolated from a smaller budget
ordinary  long scripts that must not be stopped: seconds here and on redis-server
calls     microseconds of one EVAL of a short script, under cluster version 5 and the latest one
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import redis

import raftkv.commands  # noqa: F401 -- fills the table
from benchmarks.systems import RedisStandalone
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.scripting import engine
from raftkv.store.keyspace import Keyspace
from raftkv.versions import LATEST, V5

DATA = """for i = 1, 10000 do
  redis.call('SET', 'k' .. i, i) redis.call('RPUSH', 'list', i) redis.call('HSET', 'hash', i, i)
  redis.call('SADD', 'set', 'm' .. i) redis.call('ZADD', 'zset', i, i) redis.call('XADD', 'stream', i, 'f', i)
  if i <= 1000 then redis.call('GEOADD', 'geo', i / 100, i / 200, i) redis.call('PFADD', 'hll', i) end
end
redis.call('SET', 'big', string.rep('x', 1e6)) redis.call('SETBIT', 'zeros', 8e6, 1)
redis.call('SET', 'text', string.rep('ab', 500))"""
DOCUMENT = "redis.call('JSON.SET', 'doc', '$', cjson.encode(numbers(5000)))"
HELPERS = """local function numbers(n) local t = {} for i = 1, n do t[i] = i * 7919 % 10007 end return t end
local function records(n) local t = {} for i = 1, n do t[i] = {id = i, name = 'user ' .. i, tags = {'a', 'b'}} end return t end
"""

RUNAWAY = {
    "empty loop": "while true do end",
    "arithmetic": "local x = 1 while true do x = (x * 3 + 1) % 1000 end",
    "tail recursion": "local function f(n) return f(n + 1) end return f(0)",
    "new tables": "while true do local t = {1, 2} end",
    "growing table": "local t = {} while true do t[#t + 1] = {} end",
    "short strings": "local i = 0 while true do i = i + 1 local s = 'k' .. i end",
    "long strings": "local s = string.rep('x', 1e6) while true do local t = s .. 'y' end",
    "appending": "local s = '' while true do s = s .. 'some text' end",
    "comparing": "local a = string.rep('x', 1e6) local b = a .. 'y' while a < b do end",
    "C functions": "while true do math.floor(tonumber('1.5')) end",
    "pcall of errors": "while true do pcall(error, 'x') end",
    "pcall of bad calls": "while true do pcall(string.rep) end",
    "stack overflows": "local function f() f() end while true do pcall(f) end",
    "pairs": "local t = numbers(1e5) while true do for k in pairs(t) do end end",
    "unpack": "local t = numbers(7000) while true do unpack(t) end",
    "varargs": "local function f(...) while true do select('#', ...) end end f(unpack(numbers(7000)))",
    "many results": "local function f(n) if n > 0 then return n, f(n - 1) end end while true do f(3000) end",
    "long numeral": "local s = string.rep('1', 1e5) while true do tonumber(s) end",
    "next, emptied": "local t = numbers(1e5) for i = 1, 1e5 do t[i] = nil end while true do next(t) end",
    "next, few left": "local t = {} for i = 1, 3e4 do t[-i] = i end for i = 4, 3e4 do t[-i] = nil end "
    "while next(t) do end",
    "next, draining": "local t = {} while true do for i = 1, 3e4 do t[-i] = i end "
    "while next(t) do t[next(t)] = nil end end",
    "INCR": "while true do redis.call('INCR', 'n') end",
    "SCAN": "while true do redis.call('SCAN', 0, 'COUNT', 100) end",
    "KEYS": "while true do redis.call('KEYS', '*') end",
    "LRANGE": "while true do redis.call('LRANGE', 'list', 0, -1) end",
    "GET of 1 MB": "while true do redis.call('GET', 'big') end",
    "backtracking": "return string.find(string.rep('a', 3000), '.-.-.-.-b')",
    "short backtracking": "local s = string.rep('a', 40) while true do s:find('a*b') end",
    "linear pattern": "local s = string.rep('a', 1e5) while true do s:find('%d') end",
    "plain find": "local s = string.rep('ab', 1e5) while true do s:find('ac', 1, true) end",
    "gsub": "local s = string.rep('ab ', 1e4) while true do s:gsub('%s+', '_') end",
    "string.rep": "while true do string.rep('x', '1000000') end",
    "string.format": "while true do string.format('%d %.2f', 1, 2) end",
    "table.sort": "local t = numbers(1e4) while true do table.sort(t) end",
    "table.concat": "local t = numbers(1e4) while true do table.concat(t, ',') end",
    "table.insert": "local t = {} while true do table.insert(t, 1, 0) end",
    "cjson.encode": "local t = records(100) while true do cjson.encode(t) end",
    "cjson.decode": "local s = cjson.encode(records(100)) while true do cjson.decode(s) end",
    "cmsgpack": "local t = records(100) while true do cmsgpack.unpack(cmsgpack.pack(t)) end",
    "cjson, numbers": "local t = numbers(100) while true do cjson.decode(cjson.encode(t)) end",
    "cjson, spaces": "local s = '[' .. string.rep(' 1e1 ,', 100) .. '1]' while true do cjson.decode(s) end",
    "cjson, escapes": "local s = string.rep('\\1', 500) while true do cjson.decode(cjson.encode(s)) end",
    "cjson, tiny": "while true do cjson.decode('1') end",
    "cjson, failing": "local t = records(100) t[101] = type while true do pcall(cjson.encode, t) end",
    "cjson, endless": "local t = {1} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
    "cmsgpack, floats": "local t = {0.1, 0.2, 0.3, 0.4} while true do cmsgpack.unpack(cmsgpack.pack(t)) end",
    "sha1hex": "local s = string.rep('x', 1e5) while true do redis.sha1hex(s) end",
    "loadstring": "while true do loadstring('local a, b = ... return a .. b') end",
    "endless reply": "local t = {1} for i = 1, 60 do t = {t, t} end return t",
}
COMMANDS = """GET k1|SET k1 v|SET k1 v EX 100|EXPIRE k1 100|MGET k1 k2 k3|INCRBYFLOAT f 0.1|HSET hash 1 2|HGETALL hash|SMEMBERS set
RPUSH new x|LINDEX list 5000|LRANGE list 5000 5001|LPOS list none|LREM list 0 none|LINSERT list BEFORE none x|LINSERT list AFTER 9999 x
LMOVE list list LEFT RIGHT
LTRIM list 0 -1|ZADD zset 5 5|ZINCRBY zset 1 7|ZRANK zset 5000|ZRANGE zset 0 -1 WITHSCORES|ZRANGEBYSCORE zset 1 9 LIMIT 0 1
ZRANGEBYSCORE zset -inf inf LIMIT 9000 1|ZCOUNT zset 1 9000|ZREMRANGEBYSCORE zset -2 -1|ZUNIONSTORE d 2 zset set|ZINTERSTORE d 2 zset zset
ZRANGESTORE d zset 0 -1|ZRANDMEMBER zset 100|SUNIONSTORE d set set|SINTERCARD 2 set set|SINTERSTORE d set set|SDIFF set set|SRANDMEMBER set 100
HRANDFIELD hash|HSCAN hash 0|SSCAN set 0|ZSCAN zset 0|SCAN 0|SCAN 0 MATCH none COUNT 1000|KEYS none*|RANDOMKEY|DBSIZE|SORT list LIMIT 0 1
SORT list BY k* STORE d|COPY zset d REPLACE|COPY list d REPLACE|DUMP hash|DUMP stream|XADD new * f v|XRANGE stream - +|XRANGE stream 5000 + COUNT 1|XINFO STREAM stream
GEOADD geo 1 1 x|GEODIST geo 1 2|GEOSEARCH geo FROMLONLAT 5 2.5 BYRADIUS 50 km|GEOSEARCH geo FROMLONLAT 5 2.5 BYRADIUS 5000 km COUNT 1
GEOSEARCHSTORE d geo FROMLONLAT 5 2.5 BYRADIUS 5000 km COUNT 1|PFADD hll 1|PFCOUNT hll|PFMERGE merged hll|APPEND big x|SETBIT big 9 1|SETRANGE big 9 x|GETRANGE big 5 9|BITCOUNT big|BITPOS zeros 1|BITOP XOR d big big
BITFIELD big INCRBY u8 0 1|LCS text text|LCS text text LEN|MEMORY USAGE hash SAMPLES 0|JSON.GET doc $[1]|JSON.GET doc $..none|JSON.GET doc|JSON.NUMINCRBY doc $[1] 1
TIME|PUBLISH c m|NOTHING"""
ORDINARY = {
    "arithmetic": "local x = 1 for i = 1, 1.3e7 do x = (x * 3 + i) % 1000 end",
    "table fill": "local t = {} for i = 1, 2e5 do t['k' .. i] = i end for k in pairs(t) do t[k] = nil end",
    "small tables": "for i = 1, 1.3e6 do local t = {i, i} end",
    "emptying": "local t = {} for i = 1, 15000 do t['k' .. i] = i end while next(t) do t[next(t)] = nil end",
    "commands": "for i = 1, 1e5 do redis.call('SET', 'x', i) redis.call('GET', 'x') end",
    "ZADD": "for i = 1, 1.5e5 do redis.call('ZADD', 'z', i, i) end",
    "LRANGE": "for i = 1, 80 do redis.call('LRANGE', 'list', 0, -1) end",
    "SCAN": "for i = 1, 20 do local c = '0' repeat c = redis.call('SCAN', c, 'COUNT', 100)[1] until c == '0' end",
    "split": "local s, at = string.rep('abcdefghi,', 1e6), 1 while true do local c = s:find(',', at, true) "
    "if not c then break end local w = s:sub(at, c - 1) at = c + 1 end",
    "bytes": "local s, n = string.rep('x', 4e6), 0 for i = 1, #s do n = n + s:byte(i) end",
    "gmatch": "for k, v in string.rep('key=value; ', 1e6):gmatch('(%w+)=(%w+)') do end",
    "gsub": "local s = string.rep('some words ', 1e5) for i = 1, 10 do s:gsub('%s+', '_') end",
    "trim": "local s = '  ' .. string.rep('word ', 10) for i = 1, 1.3e5 do s:match('^%s*(.-)%s*$') end",
    "no match": "local s = string.rep('x', 1e6) for i = 1, 10 do s:match('(%d+)%s*ms') end",
    "appending": "local s = '' for i = 1, 5e3 do s = s .. 'some text,' end",
    "sort": "table.sort(numbers(2e5)) table.sort(numbers(1e5), function(a, b) return a > b end)",
    "queue": "local t = numbers(8000) while #t > 0 do table.remove(t, 1) end",
    "cjson": "local t = records(1000) for i = 1, 170 do cjson.decode(cjson.encode(t)) end",
    "cmsgpack": "local t = records(1000) for i = 1, 220 do cmsgpack.unpack(cmsgpack.pack(t)) end",
    "bit": "local h = 1 for i = 1, 3e6 do h = bit.bxor(bit.lshift(h, 5), i) end",
    "struct": "for i = 1, 3.5e5 do struct.unpack('>I4', struct.pack('>I4', i)) end",
    "random": "for i = 1, 2.7e6 do math.random(100) end",
    "long reply": "return numbers(1e6)",
}
SESSION = """local session = {id = 184467, name = 'Ada Lovelace', email = 'ada.lovelace@example.com', active = true, visits = 0,
  last_seen = 1700000000000, balance = 1234.5, roles = {'reader', 'editor', 'billing'}, locale = 'en-GB', theme = 'sepia',
  address = {street = "12 St James's Square", city = 'London', zip = 'SW1Y 4JH'},
  cart = {{sku = 'A-1001', count = 2, price = 19.99}, {sku = 'B-20020', count = 1, price = 5.25}}}
redis.call('MSET', 'json', cjson.encode(session), 'msgpack', cmsgpack.pack(session))"""
CALLS = {
    "return 1": "return 1",
    "lock release": "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0",
    "counter": "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 60) end return n",
    "limiter": "local now = redis.call('TIME') redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, now[1] - 60) "
    "if redis.call('ZCARD', KEYS[1]) >= 50 then return {0, 50} end "
    "redis.call('ZADD', KEYS[1], now[1], now[1] .. '.' .. now[2]) return {1, 0}",
    "job": 'local job = cjson.decode(\'{"id":7,"name":"mail"}\') for i = 1, 3 do '
    "redis.call('HSET', KEYS[1] .. ':' .. job.id, 'f' .. i, cjson.encode(job)) end return redis.call('HMGET', KEYS[1], 'a')",
    "token bucket": "local capacity, rate, now = tonumber('600'), tonumber('1'), tonumber('1700000000000') "
    "local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'updated') "
    "local tokens, updated = tonumber(bucket[1]) or capacity, tonumber(bucket[2]) or now "
    "tokens = math.min(capacity, tokens + math.max(0, now - updated) * rate / 1000) - 0.001 "
    "redis.call('HSET', KEYS[1], 'tokens', tokens, 'updated', now) "
    "redis.call('PEXPIRE', KEYS[1], math.ceil(capacity / rate * 1000)) return {1, math.floor(tokens)}",
    "cjson": "local session = cjson.decode(redis.call('GET', 'json')) session.visits = session.visits + 1 "
    "redis.call('SET', 'json', cjson.encode(session)) return session.visits",
    "cmsgpack": "local session = cmsgpack.unpack(redis.call('GET', 'msgpack')) session.visits = session.visits + 1 "
    "redis.call('SET', 'msgpack', cmsgpack.pack(session)) return session.visits",
    "pattern": "return string.match(KEYS[1] .. ':12', '^(.-):(%d+)$')",
    "new text each time": "return redis.call('SET', KEYS[1], 'NUMBER')",
}


def run(keyspace: Keyspace, script: str, *args: bytes, version: int = LATEST) -> Reply:
    """Run one EVAL and return its reply."""
    argv = [b"EVAL", script.encode(), *(args or [b"0"])]
    return lookup(argv).function(Context(keyspace, version=version), argv)


def filled() -> Keyspace:
    """Return a keyspace with the test data."""
    keyspace = Keyspace()
    run(keyspace, HELPERS + DATA + DOCUMENT)
    return keyspace


def timed(keyspace: Keyspace, script: str, share: int = 1) -> tuple[float, Reply]:
    """Run a script with 1/``share`` of the step budget. Return its CPU seconds, scaled back up, and its reply."""
    with patch.object(engine, "LIMITS", engine.LIMITS._replace(steps=engine.LIMITS.steps // share)):
        keyspace.library.runtimes.clear()
        run(keyspace, "return 1")
        started = time.process_time()
        reply = run(keyspace, HELPERS + script)
        return (time.process_time() - started) * share, reply


def runaway(word: str, share: int) -> Iterator[str]:
    """Yield one line for each endless script."""
    keyspace = filled()
    for name, script in RUNAWAY.items():
        if word in name:
            seconds, reply = timed(keyspace, script, share)
            yield f"{name:22}{seconds:6.1f} s  {str(reply)[:60]}"


def commands(word: str, share: int) -> Iterator[str]:
    """Yield one line for each command."""
    keyspace = filled()
    for command in COMMANDS.replace("\n", "|").split("|"):
        if word in command:
            args = ", ".join(map(repr, command.split()))
            seconds, _ = timed(keyspace, f"while true do redis.pcall({args}) end", max(share, 50))
            yield f"{command:60}{seconds:6.1f} s"


def ordinary(word: str, _share: int) -> Iterator[str]:
    """Yield one line for each long script."""
    with (
        tempfile.TemporaryDirectory() as folder,
        RedisStandalone(Path(folder)) as server,
        redis.Redis("127.0.0.1", server.port, socket_timeout=None) as client,
    ):
        keyspace = filled()
        client.eval(DATA, 0)
        for name, script in ORDINARY.items():
            if word in name:
                before = client.info("cpu")
                client.eval(HELPERS + script, 0)
                after = client.info("cpu")
                redis_s = sum(after[field] - before[field] for field in ("used_cpu_user", "used_cpu_sys"))
                raftkv_s, reply = timed(keyspace, script)
                outcome = reply if isinstance(reply, CommandError) else "finished"
                yield f"{name:16}Redis {redis_s:5.2f} s   raftkv {raftkv_s:5.2f} s   {outcome}"


def calls(word: str, _share: int) -> Iterator[str]:
    """Yield one line for each short script, with the best of several rounds."""
    for name, script in CALLS.items():
        if word in name:
            keyspaces = {V5: Keyspace(), LATEST: Keyspace()}
            for keyspace in keyspaces.values():
                run(keyspace, SESSION)
            best = dict.fromkeys(keyspaces, float("inf"))
            for repetition in range(15):
                texts = [script.replace("NUMBER", f"{repetition}.{number}") for number in range(1000)]
                for version, keyspace in keyspaces.items():
                    started = time.process_time()
                    for text in texts:
                        run(keyspace, text, b"1", b"key", b"token", version=version)
                    best[version] = min(best[version], (time.process_time() - started) * 1000)
            yield f"{name:22}version 5 {best[V5]:6.1f} us   version {LATEST} {best[LATEST]:6.1f} us"


def main() -> None:
    """Print one table."""
    tables = {item.__name__: item for item in (runaway, commands, ordinary, calls)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=tables)
    parser.add_argument("word", nargs="?", default="", help="only the rows whose name contains this")
    parser.add_argument("--share", type=int, default=1, help="use 1/SHARE of the step budget, and extrapolate")
    options = parser.parse_args()
    for line in tables[options.table](options.word, options.share):
        print(line, flush=True)


if __name__ == "__main__":
    main()
