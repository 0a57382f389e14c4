"""Generates Lua expressions whose results tend to depend on the processor, the C library or memory addresses."""

from __future__ import annotations

import math
from collections.abc import Callable
from random import Random
from typing import Final

from raftkv.fast import decode_score
from raftkv.geo.geohash import EXACT, encode_location

_EDGES: Final = (
    *[
        "0",
        "1",
        "2",
        "-1",
        "3",
        "10",
        "0.5",
        "-0.5",
        "255",
        "256",
        "1e17",
        "1e308",
        "-1e308",
        "1e-310",
        "2^31-1",
        "2^31",
        "-2^31",
        "2^32",
        "2^53",
        "2^63",
        "-2^63",
        "2^64",
        "(2^64+2^12)",
    ],
    *["math.huge", "-math.huge", "(0/0)", "-(0/0)", "(-1/math.huge)", "'7'", "'-1'", "'1e100'", "'nan'", "'0x10'"],
)
_OTHERS: Final = ("nil", "true", "'hello'", "''", "list()", "type")
_PRELUDE: Final = """local function v(...) return ... end
local function list() return {[-1] = 'before', [0] = 'zero', 'a', 'b', 'c'} end
local function show(...)
  local words = {...}
  for at = 1, select('#', ...) do
    local word = words[at]
    words[at] = type(word) == 'number' and string.format('%.17g', word) or type(word) == 'string' and word
      or type(word) == 'table' and cmsgpack.pack(word) or type(word)
  end
  return table.concat(words, ' ')
end
"""
_FUNCTIONS: Final = (
    *[
        "assert",
        "error",
        "select",
        "tonumber",
        "tostring",
        "unpack",
        "ipairs(list())",
        "rawget",
        "redis.sha1hex",
        "cjson.encode",
        "cmsgpack.pack",
    ],
    *[f"string.{name}" for name in ["byte", "char", "find", "gsub", "len", "match", "reverse", "sub", "upper"]],
    *[f"table.{name}" for name in ["concat", "maxn", "remove"]],
    *[f"bit.{name}" for name in ["arshift", "band", "bxor", "lshift", "rol", "tobit", "tohex"]],
    *[
        f"math.{name}"
        for name in ["abs", "ceil", "deg", "floor", "fmod", "frexp", "ldexp", "max", "min", "modf", "rad", "sqrt"]
    ],
)
_ROUNDED: Final = ["acos", "asin", "atan", "cos", "cosh", "exp", "log", "log10", "sin", "sinh", "tan", "tanh"]


def _number(rng: Random) -> str:
    kind = rng.randrange(4)
    if kind == 0:
        return str(rng.randrange(1, 1 << rng.choice((4, 10, 31, 52, 54, 63))))
    return repr(rng.uniform(0, 10.0 ** rng.choice((0, 0, 1, 3, 12)))) if kind < 3 else f"({-rng.uniform(0, 100)!r})"


def _operand(rng: Random, text: str) -> str:
    """Return ``text`` as a constant, or as a value that the compiler does not know."""
    return rng.choice(("({})", "v({})", "v({})")).format(text)


def _remainder(rng: Random) -> str:
    return f"v({_number(rng)}) % {_operand(rng, _number(rng))}"


def _constants(rng: Random) -> str:
    return f"{_number(rng)} {rng.choice(('%', '%', '* 1103515245 %', '% -', '% 2 ^ 31 %'))} {_number(rng)}"


def _special_values(rng: Random, depth: int = 2, wrong_share: float = 0) -> str:
    if not depth or rng.random() < 0.2:
        return _operand(rng, rng.choice(_OTHERS if rng.random() < wrong_share else _EDGES))
    left, right = (_special_values(rng, depth - 1, wrong_share) for _ in range(2))
    return f"({left} {rng.choice('+-*/%')} {right})"


def _wrong_types(rng: Random) -> str:
    return _special_values(rng, wrong_share=0.3)


def _expression(rng: Random, names: str, depth: int) -> str:
    if not depth or rng.random() < 0.2:
        rare = rng.choice((_number(rng), rng.choice(_EDGES), f"v({rng.choice(_EDGES)})", "#list()"))
        return rng.choice((rng.choice(names), rng.choice(names), str(rng.randrange(9)), f"({rare})"))
    left, right = (_expression(rng, names, depth - 1) for _ in range(2))
    forms = [f"{left} {operator} {right}" for operator in ("+", "-", "*", "/", "%", "and", "or")]
    forms += [f"-{left}", f"{left} * 1103515245", f"{left} % 1000003", f"{left} % 7", f"{left} / 0.001"]
    return f"({rng.choice(forms)})"


def _statements(rng: Random, names: str, depth: int) -> str:
    rows = []
    for _ in range(rng.randrange(1, 4)):
        name, value, test = rng.choice(names), _expression(rng, names, 2), f"v({rng.choice(names)} + 0 > 3)"
        forms = [f"{name} = {value}"] * 6 + [f"local {name} = {value}", f"{name} = {value} .. ''", "a, b, c = b, c, a"]
        if rng.random() < 0.2:
            forms.append(f"v(function() {name} = {value} end)()")
        if depth and rng.random() < 0.6:
            body, other = _statements(rng, names, depth - 1), _statements(rng, names + "i", depth - 1)
            steps = rng.choice(
                ("1, 5", "1, v(5)", "v(9), 1, -3", "0, 1e18, 3e17", "0, v(1e18), 3e17", "-1e17, 0, 1e17")
            )
            forms = [
                f"for i = {steps} do {other} end",
                f"for i = {steps} do {other} if {test} then break end {body} end",
                f"for i in ipairs(list()) do {other} end",
                f"if {test} then {body} else {name} = {value} end",
                f"local n = 0 while n < 6 do n = n + 1 {body} end",
                f"local n = 0 repeat do {body} end n = n + 1 until n > 5",
            ]
        rows.append(rng.choice(forms))
    return "; ".join(rows)


def _variables(rng: Random) -> str:
    """Loops and branches, whose guards depend on the range analysis."""
    return f"(function() local a, b, c = 1, 2, {_number(rng)} {_statements(rng, 'abc', 2)} return a, b, c end)()"


def _library_call(rng: Random) -> str:
    arguments = [rng.choice(_EDGES if rng.random() < 0.8 else _OTHERS) for _ in range(rng.randrange(4))]
    name = rng.choice(_FUNCTIONS)
    if name == "ipairs(list())":
        name = f"({name})"
    if rng.random() < 0.8 and (name.startswith("table") or name in {"unpack", "(ipairs(list()))"}):
        arguments.insert(0, "list()")
    elif rng.random() < 0.6 and name.startswith("string"):
        arguments.insert(0, "'hello'")
    return f"{name}({', '.join(arguments)})"


def _format(rng: Random) -> str:
    flags = "".join(rng.sample("-+ #0", rng.randrange(3))) + rng.choice(("", "", "8", "24", ".0", "26.20"))
    return f"string.format('%s%%%{flags}{rng.choice('cdiouxXxxeg')}', 'x', {rng.choice(_EDGES)})"


def _power(rng: Random) -> str:
    """The C library's variants differ in about one result in a thousand, so each expression computes many."""
    x = f"(i / {rng.uniform(300, 3000)!r})"
    call = rng.choice((f"{x} ^ 2", f"{x} ^ {rng.uniform(-9, 9)!r}", f"math.pow(i, {x})", f"math.atan2({x}, 0.7)"))
    return _many(rng.choice((call, f"math.{rng.choice(_ROUNDED)}({x})")))


def _many(expression: str) -> str:
    body = f"local t = {{}} for i = 1, 300 do t[i] = show({expression}) end return redis.sha1hex(table.concat(t))"
    return f"(function() {body} end)()"


def _distance(rng: Random) -> str:
    """Search with radii that just include and just exclude a member, which reveals the last bit of its distance."""
    member, rows = (rng.uniform(-20, 20), rng.uniform(-20, 20)), []
    for _ in range(30):
        center = rng.uniform(-60, 60), rng.uniform(-60, 60)
        radius = EXACT.distance(center, decode_score(encode_location(member)))
        rows += [f"{{{center[0]!r}, {center[1]!r}, {edge!r}}}" for edge in (radius, math.nextafter(radius, 0))]
    return f"""(function() local found = {{}} redis.call('GEOADD', 'places', {member[0]!r}, {member[1]!r}, 'a')
      for at, row in ipairs({{{", ".join(rows)}}}) do
        found[at] = #redis.call('GEOSEARCH', 'places', 'FROMLONLAT', row[1], row[2], 'BYRADIUS', row[3], 'm')
      end
      return table.concat(found) end)()"""


def _object_keys(rng: Random) -> str:
    return _many(f"""(function() local t, keys = {{}}, {{}}
      for at = 1, {rng.randrange(4, 9)} + i % 10 do keys[at] = {{}} t[keys[at]] = true end
      for at = 1, 3 do t[keys[at]] = nil end
      for at = 2, 4 do t[at] = true end
      return #t end)()""")


KINDS: Final[dict[str, Callable[[Random], str]]] = {
    "remainder": _remainder,
    "constants": _constants,
    "special values": _special_values,
    "wrong types": _wrong_types,
    "variables": _variables,
    "library call": _library_call,
    "format": _format,
    "power": _power,
    "distance": _distance,
    "object keys": _object_keys,
}


def program(rng: Random, kind: str, count: int) -> bytes:
    """Return a script that stores and returns the results, or the errors, of ``count`` expressions."""
    # Arithmetic is compiled differently in a script that catches errors.
    is_caught = kind in {"wrong types", "library call"} or rng.random() < 0.3
    row = "show(pcall(function() return v({}) end))" if is_caught else "show({})"
    rows = [row.format(KINDS[kind](rng)) for _ in range(count)]
    tail = "redis.call('SET', 'results', table.concat(results)) return results"
    return (_PRELUDE + "local results = {\n" + ",\n".join(rows) + "}\n" + tail).encode()
