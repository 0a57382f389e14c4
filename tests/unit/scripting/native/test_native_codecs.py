"""cjson, cmsgpack and number conversions give the same values, errors and charges with and without the C extension."""

from __future__ import annotations

import json
import math
import struct
from random import Random
from typing import Any

import msgspec
import pytest

from raftkv.errors import CommandError
from raftkv.scripting import engine
from tests.repetition import in_soak, scaled
from tests.unit.scripting.native.pair import Pair, needs_extension

pytestmark = needs_extension

ROUNDS = pytest.mark.parametrize("seeds", [range(400), in_soak(range(400, 400 + scaled(20_000)))], ids=["few", "many"])

SHOW = """
local function show(value, out)
  if type(value) == 'table' then
    out[#out + 1] = '{' .. #value
    for key, item in pairs(value) do show(key, out) show(item, out) end
    value[#value + 2] = 1 -- `#` now depends on the size of the array part
    out[#out + 1] = #value .. '}'
  else
    out[#out + 1] = type(value) == 'number' and string.format('%.17g', value) or type(value) .. tostring(value)
  end
  return out
end
local function encoded(value) return {{pcall(cjson.encode, value)}, {pcall(cmsgpack.pack, value)}} end
"""
DECODE = (
    SHOW
    + """
local ok, value, more = pcall(ARGV[1] == 'json' and cjson.decode or cmsgpack.unpack, ARGV[2])
if not ok then return value end
return {encoded(value), show(value, {}), show(more, {})}"""
)
BUILD = (
    SHOW
    + """
math.randomseed(ARGV[1])
local random = math.random
local ODD = {0/0, 1/0, -1/0, tonumber('-0'), 2^31, 2^53, 2^63, -2^63, 2^64, 1e14, 1e-5, 2^-149, 2^-1074, type, cjson.null,
  true, false, '', '\\0/\\127\\255"', string.rep('x', 32), string.rep('y', 256), redis, setmetatable({1}, {})}
local function scalar()
  local kind = random(8)
  if kind == 1 then return ODD[random(#ODD)] end
  if kind == 2 then return (random(2) * 2 - 3) * 2 ^ random(0, 64) + random(-1, 1) end
  if kind == 3 then return random(-1e6, 1e6) * 10 ^ random(0, 8) / 10 ^ random(0, 9) end
  if kind == 4 then return random() * 10 ^ random(-20, 20) end
  return kind < 7 and random(-200, 300) or 'k' .. random(50)
end
local function build(depth)
  if depth == 0 or random(3) == 1 then return scalar() end
  local made, shape = {}, random(5)
  for at = 1, random(0, depth == 1 and 18 or 4) do
    local key = shape <= 2 and at or shape == 3 and random(14) or shape == 4 and 'k' .. random(30) or scalar()
    if key == key and (type(key) == 'number' or type(key) == 'string' or random(9) == 1) then
      made[key] = build(depth - 1)
    end
  end
  if random(6) == 1 then made[next(made) or 1] = nil end
  return made
end
local value = build(3)
for _ = 1, random(10) == 1 and random(70) or 0 do value = {value} end
return encoded(value)"""
)
JSON_PIECES = [
    *rb'" \ , : [ ] { } - + . e E 0 00 0x1 1e 1e999 1.e1 -0 -0.0 nan inf -inf true null nul'.split(),
    *rb"\u \u0000 \u00e9 \uD83D \udc00 \uD83D\uDE00 \ud83d\u0041 \u12G4 \/ \x".split(),
    *(b" ", b"\n", b"\0", b"\x0b", b"\xff"),
]
PACK_PIECES = [bytes([code]) for code in (*range(0xC0, 0xE1), 0x00, 0x7F, 0x80, 0x81, 0x90, 0x91, 0xA0, 0xBF, 0xFF)]


def random_value(rng: Random, depth: int) -> Any:
    kind = rng.randrange(9 if depth else 6)
    if kind == 0:
        return rng.choice([None, True, False, "", 0, -0.0])
    if kind == 1:
        return rng.choice([1, -1]) * (2 ** rng.randrange(63) + rng.randrange(-1, 2))
    if kind == 2:
        return round(rng.uniform(-1, 1) * 10 ** rng.randrange(12), rng.randrange(12))
    if kind == 3:
        number = struct.unpack("d", rng.randbytes(8))[0]
        return number if abs(number) < math.inf else 0.5
    if kind < 6:
        return "".join(rng.choices('abc ,:"\\/\n\x01\x7fé€😀', k=rng.choice([1, 3, 10, 40, 300])))
    items = [random_value(rng, depth - 1) for _ in range(rng.choice([0, 1, 2, 3, 5] if depth > 1 else [1, 4, 17]))]
    return items if kind == 6 else {f"k{rng.randrange(40)}": item for item in items}


def damaged(rng: Random, text: bytes, pieces: list[bytes]) -> bytes:
    for _ in range(rng.randint(1, 2)):
        at = rng.randint(0, len(text))
        text = text[:at] + rng.choice([b"", *pieces]) + text[at + rng.choice([0, 0, 1, 1, 2, 1000]) :]
    return text


@ROUNDS
def test_valid_and_damaged_texts(seeds: range) -> None:
    pair = Pair()
    for seed in seeds:
        rng = Random(seed)
        value = random_value(rng, rng.randrange(4))
        text = json.dumps(value, ensure_ascii=seed % 2 == 0, indent=rng.choice([None, 1])).encode()
        packed = msgspec.msgpack.encode(value)
        before = pair.fast.lua_codec_calls
        assert type(pair.eval(DECODE, "json", text)) is list
        assert type(pair.eval(DECODE, "msgpack", packed)) is list
        if b"null" not in text:  # nil makes an array sparse
            assert pair.fast.lua_codec_calls == before
        pair.eval(DECODE, "json", damaged(rng, text, JSON_PIECES))
        pair.eval(DECODE, "json", b"".join(rng.choices([*JSON_PIECES, b"1", b'"'], k=rng.randint(1, 4))))
        pair.eval(DECODE, "msgpack", damaged(rng, packed, PACK_PIECES))
        pair.eval(DECODE, "msgpack", rng.choice(PACK_PIECES) + rng.randbytes(rng.choice([1, 2, 4, 8])))


@ROUNDS
def test_unusual_tables(seeds: range) -> None:
    pair = Pair()
    for seed in seeds:
        assert type(pair.eval(BUILD, seed)) is list
    assert pair.fast.lua_codec_calls < pair.plain.lua_codec_calls / 2


@ROUNDS
def test_numbers_and_their_texts(seeds: range) -> None:
    script = """
        local out = {}
        for at, word in ipairs(ARGV) do
          local number = tonumber(word)
          if number then redis.call('SET', 'n', number) end
          out[at] = {tostring(number), number and string.format('%.17g', number), redis.call('GET', 'n')}
        end
        return {out, pcall(tonumber), pcall(tostring), tonumber('11', 2), tostring(1, 2)}"""
    pair = Pair()
    for seed in seeds:
        rng = Random(seed)
        scale = 10 ** rng.randrange(-6, 19)
        numbers = [
            rng.uniform(-1, 1) * scale,
            round(rng.uniform(-1, 1) * scale, rng.randrange(7)),
            math.nextafter(scale, rng.choice([0, math.inf])),
            rng.randrange(min(max(int(scale), 2), 2**50)) + rng.randrange(1024) / 1024,  # ties in the 18th digit
        ]
        texts = [repr(number).encode() for number in numbers]
        pair.eval(script, *texts, damaged(rng, texts[1], JSON_PIECES), rng.choice(JSON_PIECES))


@pytest.mark.parametrize(
    "script",
    [
        "return {type(nil), type(true), type(cjson.null), type(1, 2), type(''), type({}), type(type), pcall(type)}",
        "return {type(coroutine.create(function() end)), collectgarbage('count'), collectgarbage()}",
        "return type()",
        "cjson.encode_number_precision(3) return cjson.encode(1.2345)",
        "cjson.decode_max_depth(1) return cjson.decode('[[1]]')",
        "local own = cjson.new() own.encode_max_depth(1) return {cjson.encode({{}}), pcall(own.encode, {{}})}",
        "return {pcall(cjson.encode), pcall(cjson.decode, 1, 2), cjson.decode(12), pcall(cmsgpack.unpack, {})}",
        "return {cmsgpack.unpack(cmsgpack.pack(1, {2}, 'x'))}",
        "return {select('#', cmsgpack.unpack('')), select('#', cmsgpack.unpack('\\192'))}",
        "return cmsgpack.pack(cmsgpack.unpack('\\131\\144\\1\\128\\2\\1\\3'))",
        "return coroutine.wrap(function() return cjson.encode(cjson.decode('[1]')) end)()",
        "return #cjson.decode(string.rep('[', 1000) .. string.rep(']', 1000))",
        "return cjson.decode(string.rep('[', 1001))",
        "return type(cmsgpack.unpack(string.rep('\\145', 6000) .. '\\1'))",
        "local t = {} t[1] = t return {cmsgpack.pack(t), pcall(cjson.encode, t)}",
        "local s = string.rep('x', 70000) return cmsgpack.unpack(cmsgpack.pack(s)) == cjson.decode(cjson.encode(s))",
        "local t = {} for i = 1, 900 do t[-i] = i end for i = 2, 900 do t[-i] = nil end return cjson.encode(t)",
        "local n = 0 local function f() n = n + #cjson.encode({n}) + #redis.call('HGETALL', 'h') pcall(f) end f() return n",
        "local n = 0 local function f() n = n + #cmsgpack.pack(1) f() end pcall(f) return n",
    ],
)
def test_limits_and_settings(script: str, pair: Pair) -> None:
    pair.eval(script)
    assert pair.eval("return cjson.encode({{1.2345}})") == b"[[1.2345]]"


@pytest.fixture(scope="module")
def pair() -> Pair:
    return Pair()


@pytest.mark.parametrize(
    "call",
    [
        "cjson.decode(cjson.encode({a = {1, 2.5}, b = 'x'}))",
        "cmsgpack.unpack(cmsgpack.pack({a = {1, 2.5}, b = 'x'}))",
        "pcall(cjson.decode, '[1, 2')",
        "pcall(cjson.encode, {1, type})",
        "local text = cjson.encode({string.rep('x', 600), string.rep('y', 600)}) local _ = text < ARGV[1]",
        "for i = 1, 50 do math.floor(tonumber('1.5')) end cjson.encode(1)",
    ],
)
@pytest.mark.usefixtures("without_rollback")
def test_an_endless_script_stops_after_the_same_command(monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=1_500_000))
    pair = Pair()
    assert "stopped after" in str(pair.eval(f"while true do redis.call('INCR', 'n') {call} end", "x"))
    assert int(pair.run("GET", "n")) > 100


@pytest.mark.parametrize("function", ["cjson.encode", "cmsgpack.pack"])
def test_an_endless_encoding_is_stopped(monkeypatch: pytest.MonkeyPatch, function: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=100_000, shared_kib=2048))
    script = f"local t = {{}} for i = 1, 15 do t = {{t, t, t, t, t, t}} end pcall({function}, t) return 1"
    assert "stopped after" in str(Pair().eval(script))


def test_garbage_of_the_lua_form_does_not_move_the_point_where_a_script_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=6_000_000, shared_kib=2048))
    pair = Pair()
    script = "local t = {} for i = 1, 200 do t[i] = {} end for i = 1, ARGV[1] do cjson.encode(t) end return 1"
    replies = [pair.eval(script, rounds) for rounds in (1, 5, 20, 80, 160, 240, 1000)]
    assert isinstance(replies[-1], CommandError)
    assert pair.fast.restarts > 0


@pytest.mark.parametrize("size", [10, 16_000, 32_700, 32_734, 32_766, 32_767, 50_000])
def test_the_last_free_call_is_the_same_with_and_without_the_extension(
    monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(shared_kib=2048))  # 32,768 bytes are free
    script = """local text = string.rep('x', ARGV[1])
        for i = 1, math.min(1000, 1e5 / #text) do cjson.encode(text) pcall(cmsgpack.unpack, '\\193') end"""
    assert Pair().eval(script, size) is None


def test_objects_outlive_a_full_pool() -> None:
    script = """local kept = {}
        for i = 1, 9000 do kept[i] = {string.rep('x', i % 1100) .. i} kept[i][i % 5 + 2] = i end
        for i = 1, 9000 do assert(#kept[i][1] == i % 1100 + #tostring(i) and kept[i][i % 5 + 2] == i) end
        return cjson.encode(kept[1100][1])"""
    replica = Pair().fast
    for _ in range(2):
        assert [replica.eval(script) for _ in range(2)] == [b'"1100"'] * 2
        replica.engine._shared = None
    assert replica.restarts == 0


WASTEFUL = {
    "members": "local t = {} for i = 1, 2100 do t[i + 0.5] = i / 7 end return t",
    "empty tables": "local t = {} for i = 1, 2100 do t[i] = {{{}}} end return t",
    "numbers": "local t = {} for i = 1, 2100 do t[i] = i * 1.1e30 end return t",
    "short escaped strings": "local t = {} for i = 1, 2100 do t[i] = i .. '\\1' .. -i end return t",
    "escapes": "return string.rep('\\1', 2100)",
    "long string": "return string.rep('x', 300000) .. '/'",
}


@pytest.mark.parametrize("name", WASTEFUL)
def test_the_lua_form_stays_within_the_bounds_that_the_extension_assumes(name: str) -> None:
    """The bounds are those of native/codec.h, and the overdraft of lua/version6/core.lua."""
    state = Pair().plain.engine._shared_state()
    measure = state.lua.execute(
        b"""
        local core, steps = ..., nil
        local function count() steps = steps + 100 end
        return function(library, name, input)
          core.settle()
          core.arm(0)
          debug.sethook()
          local before = collectgarbage('count')
          local output = core.G[library][name](input)
          local garbage = (collectgarbage('count') - before) * 1024
          core.note_codec_setting() -- the next call runs in this thread
          steps = 0
          debug.sethook(count, '', 100)
          core.G[library][name](input)
          debug.sethook()
          return output, garbage, steps
        end""",
        state.core,
    )
    for library, encode, decode in ((b"cjson", b"encode", b"decode"), (b"cmsgpack", b"pack", b"unpack")):
        text, *encoding = measure(library, encode, state.lua.execute(WASTEFUL[name]))
        _, *decoding = measure(library, decode, text)
        items = sum(map(text.count, b",:[{\\")) if library == b"cjson" else count_values(msgspec.msgpack.decode(text))
        bound = 1024 + 32 * len(text) + 384 * items
        for garbage, steps in (encoding, decoding):
            assert garbage < bound
            assert steps < bound  # a quarter of the overdraft


def count_values(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(count_values, value.values()))
    return 1 + sum(map(count_values, value)) if isinstance(value, list) else 1
