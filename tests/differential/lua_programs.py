"""Seeded generators of Lua scripts: library calls with unusual arguments, and small programs.

Each script returns one string that describes all of its results, including errors.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

SHOW = """local function show(v, depth)
  if type(v) == 'string' then return '"' .. string.gsub(v, '0x%x+', 'ADDRESS') .. '"' end
  if type(v) == 'number' then return v ~= v and 'nan' or string.format('%.17g', v) end
  if type(v) == 'boolean' then return tostring(v) end
  if type(v) ~= 'table' or depth > 4 then return type(v) end
  local parts = {}
  v.ignore_error_stats_update = nil -- an internal field of Redis' errors
  for k, one in pairs(v) do parts[#parts + 1] = show(k, depth + 1) .. '=' .. show(one, depth + 1) end
  table.sort(parts)
  return '{' .. table.concat(parts, ',') .. '}'
end
local function all(...) return select('#', ...) .. show({...}, 0) end
local function each(f, s) local r = {} for a, b in f, s do r[#r + 1] = {a, b} if #r > 40 then break end end return r end
"""

INTEGERS = "0 1 2 3 -1 -2 5 8 33 255 256 -129 1.5 -1.5 2.5 0.5 '2' '-1' '1.9' '0x2' ' 3 '".replace(
    "' 3 '", "'3\\32'"
).split()
NUMBERS = [
    *INTEGERS,
    *[
        "70000",
        "-70000",
        "2^31",
        "2^32+5",
        "-2^31-1",
        "2^53",
        "2^63",
        "-2^63",
        "2^64",
        "1e100",
        "1e-3",
        "1/3",
        "1/0",
        "-1/0",
    ],
]
TEXTS = [
    "''",
    "'a'",
    "'hello world'",
    "'k=v, x=12'",
    "'(a(b)c)'",
    "'a\\0b'",
    "'\\200\\255'",
    "'  pad  '",
    "'12'",
    "123",
    "1.5",
]
TABLES = [
    "{}",
    "{1,2,3}",
    "{'c','a','b'}",
    "{3,'a'}",
    "{a=1}",
    "{1,2,x='y'}",
    "{[1]=1,[3]=3}",
    "{{1},{a={}}}",
    "{1.5,true}",
    "{[20]=1}",
    "{[1.5]=1}",
    "{-200,70000,2^40,-2^40,0.1}",
    "setmetatable({}, {__index=function() return 1 end})",
]
FUNCTIONS = [
    "function() end",
    "function(...) return ... end",
    "function(a, b) return b end",
    "function() error('no') end",
    "function() error('up', 2) end",
    "function() error({err='E x'}) end",
    "function() return {} end",
    "function() return false end",
    "function() return 1, nil end",
    "string.rep",
    "type",
]
ODD = ["nil", "true", "false", "{}", "'x'", "''", "7", "cjson.null", "function() end"]
PATTERN_ITEMS = [
    *[
        r"a",
        r"b",
        r"l",
        r"o",
        r".",
        r".",
        r"%a",
        r"%d",
        r"%s",
        r"%w",
        r"%S",
        r"%p",
        r"[a-c]",
        r"[^,]",
        r"[%w_]",
        r"[]]",
        r"[^]]",
        r"[a-]",
        r"=",
        r",",
        r"%(",
        r"%)",
        r"%%",
        r"%z",
        r"\0",
    ],
    " ",
]
PATTERN_PARTS = [
    *["(", ")", "(", ")", "()", "%b()", "%f[%w]", "%1", "%2", "$", "^", "[", "%", "%f", "%b", "*", "-", "]"]
]
JSON_PARTS = [
    *[
        r"{",
        r"}",
        r"[",
        r"]",
        r",",
        r":",
        r",",
        r":",
        r'"a"',
        r'"b\\n"',
        r'"\\u00e9"',
        r'"\\ud83d"',
        r'"\\x"',
        r'"',
        r"1",
        r"-2.5",
        r"1e3",
        r"1e",
        r"01",
        r"-",
        r"-.5",
        r"1.",
        r"0x1F",
        r"+1",
        r"inf",
        r"-Infinity",
        r"nan",
        r"NaN",
        r"true",
        r"false",
        r"null",
        r"tru",
        r"\0",
        r'{"k":1}',
        r"[1,2]",
        r"[]",
        r"{}",
        r"\t",
    ],
    " ",
]
STRUCT_OPTIONS = [
    "b",
    "B",
    "h",
    "H",
    "i",
    "I",
    "l",
    "L",
    "T",
    "i3",
    "I2",
    "i8",
    "f",
    "d",
    "s",
    "c",
    "c2",
    "c0",
    "x",
    "<",
    ">",
    "!",
    "!4",
    "!3",
    "=",
    "i33",
    "k",
]
MSGPACK_BYTES = [0, 1, 5, 127, 0x80, 0x81, 0x90, 0x92, 0xA1, 0xA3, *range(0xC0, 0xDB), 0xDC, 0xDE, 0xE0, 0xFF]
FORMATS = ["%d", "%5d", "%s", "%q", "%5.2f", "%x", "%c", "%g", "%%", "%-5s", "%.2s", "%y", "%i", "%", "%05d", "%e", "a"]

SIGNATURES = {
    "string.byte": "sii",
    "string.char": "ii",
    "string.len": "s",
    "string.lower": "s",
    "string.upper": "s",
    "string.reverse": "s",
    "string.rep": "si",
    "string.sub": "snn",
    "string.format": "Fvv",
    "string.find": "spn?",
    "string.match": "spn",
    "string.gsub": "spri",
    "string.gmatch": "sp",
    "table.concat": "tsii",
    "table.insert": "tiv",
    "table.remove": "ti",
    "table.sort": "t",
    "table.maxn": "t",
    "table.getn": "t",
    "table.foreachi": "tL",
    "table.foreach": "tL",
    "unpack": "tii",
    "select": "ivv",
    "tonumber": "vi",
    "tostring": "v",
    "next": "t",
    "pairs": "t",
    "ipairs": "t",
    "rawget": "tv",
    "rawset": "tvv",
    "rawequal": "vv",
    "getmetatable": "t",
    "setmetatable": "tt",
    "assert": "vs",
    "pcall": "fvv",
    "xpcall": "ff",
    "loadstring": "ss",
    "coroutine.wrap": "L",
    "coroutine.status": "v",
    "math.floor": "n",
    "math.max": "nn",
    "math.fmod": "nn",
    "math.mod": "nn",
    "math.random": "ii",
    "math.randomseed": "n",
    "bit.band": "nnn",
    "bit.bor": "nn",
    "bit.bxor": "nnn",
    "bit.bnot": "n",
    "bit.tobit": "n",
    "bit.bswap": "n",
    "bit.lshift": "nn",
    "bit.rshift": "nn",
    "bit.arshift": "nn",
    "bit.rol": "nn",
    "bit.ror": "nn",
    "bit.tohex": "ni",
    "json.encode": "v",
    "json.decode": "J",
    "json.encode_max_depth": "i",
    "json.encode_sparse_array": "?ii",
    "json.encode_invalid_numbers": "?",
    "json.encode_keep_buffer": "?",
    "json.encode_number_precision": "i",
    "struct.pack": "Snsn",
    "struct.unpack": "SBu",
    "struct.size": "S",
    "cmsgpack.pack": "vv",
    "cmsgpack.unpack": "M",
    "cmsgpack.unpack_one": "Mi",
    "cmsgpack.unpack_limit": "Mii",
    "redis.sha1hex": "s",
    "redis.error_reply": "s",
    "redis.status_reply": "s",
    "redis.log": "is",
    "redis.setresp": "i",
    "redis.call": "Cv",
    "redis.pcall": "Cv",
    "redis.acl_check_cmd": "Cs",
}
"""The argument kinds of each function, as letters for :func:`argument`."""
_OFTEN = ["string.find", "string.match", "string.gsub", "string.gmatch", "json.decode", "struct.pack", "struct.unpack"]


def _joined(rng: Random, parts: list[str], max_parts: int) -> str:
    return "'" + "".join(rng.choices(parts, k=rng.randint(1, max_parts))) + "'"


def _pattern(rng: Random) -> str:
    parts = [
        item + rng.choice(["", "", "*", "+", "-", "?"]) for item in rng.choices(PATTERN_ITEMS, k=rng.randint(0, 4))
    ]
    if rng.random() < 0.5:
        first, last = sorted(rng.choices(range(len(parts) + 1), k=2))
        parts[first:last] = ["(", *parts[first:last], ")"]
    while rng.random() < 0.3:
        parts.insert(rng.randint(0, len(parts)), rng.choice(PATTERN_PARTS))
    return "'" + rng.choice(["", "", "", "^"]) + "".join(parts) + rng.choice(["", "", "", "$"]) + "'"


def argument(rng: Random, letter: str) -> str:
    """Return a random Lua expression of the kind that ``letter`` denotes."""
    makers: dict[str, Callable[[], str]] = {
        "s": lambda: rng.choice(TEXTS),
        "i": lambda: rng.choice(INTEGERS),
        "u": lambda: rng.choice(["0", "1", "2", "'3'", "1.5", "40"]),
        "n": lambda: rng.choice(NUMBERS),
        "t": lambda: rng.choice(TABLES),
        "f": lambda: rng.choice(FUNCTIONS),
        "L": lambda: rng.choice(FUNCTIONS[:-2]),
        "v": lambda: argument(rng, rng.choice("snt?")),
        "?": lambda: rng.choice(["true", "false", "nil", "nil", "'on'", "'null'"]),
        "p": lambda: _pattern(rng),
        "r": lambda: rng.choice(["'<%0>'", "'%1%2'", "'%%%'", "'x'", "5", "{a='A',l=false,o={}}", *FUNCTIONS[:-2]]),
        "F": lambda: _joined(rng, FORMATS, 2),
        "J": lambda: _joined(rng, JSON_PARTS, rng.choice([1, 3, 7])),
        "S": lambda: _joined(rng, STRUCT_OPTIONS, 3),
        "B": lambda: _joined(rng, [f"\\{code:03}" for code in (0, 1, 2, 65, 128, 255)], 20),
        "M": lambda: _joined(rng, [f"\\{code:03}" for code in MSGPACK_BYTES], 10),
        "C": lambda: rng.choice(["'echo'", "'PING'", "'strlen'", "'nothing'"]),
    }
    return makers[letter]()


def library_call(rng: Random) -> str:
    """Return a script that calls one library function, in one of the call styles that Lua's error messages
    distinguish.
    """
    name = rng.choice(_OFTEN if rng.random() < 0.35 else list(SIGNATURES))
    letters = SIGNATURES[name]
    count = len(letters) if rng.random() < 0.6 else rng.randint(0, len(letters) + 1)
    count = max(count, name == "pcall")  # without an argument, Redis' pcall calls what it finds on its stack
    values = [rng.choice(ODD) if rng.random() < 0.08 else argument(rng, item) for item in (letters + "i")[:count]]
    first, rest = values[0] if values else "nil", values[1:]
    listed = ", ".join(["first", *rest][:count])
    forms = [f"{name}({listed})"] * 3 + [f"alias({listed})", f"pcall({', '.join([name, 'first', *rest][: count + 1])})"]
    if name.startswith("string.") and first.startswith("'"):
        forms.append(f"first:{name.removeprefix('string.')}({', '.join(rest)})")
    call = rng.choice(forms)
    if name in {"string.gmatch", "pairs", "ipairs"} and not call.startswith("pcall"):
        call = f"each({call})" if name != "ipairs" else f"select(2, {call})"
    elif name == "coroutine.wrap" and not call.startswith("pcall"):
        call += "(1)"
    body = rng.choice(["return {}", "return all({})", "return ({})"]).format(call)
    return (
        f"{SHOW}math.randomseed(7) local json = cjson.new() local first, alias = {first}, {name}\n"
        f"return all(pcall(function()\n{body}\nend)) .. all(first)"
    )


class _Program:
    """Generates statements that exercise every instrumented Lua instruction, mixed with jumps, loops and closures."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng

    def pick(self, forms: list[str], depth: int) -> str:
        form, text = self.rng.choice(forms), ""
        for letter in form:
            if letter == "E":
                text += self.expression(depth - 1)
            elif letter == "B":
                text += "\n".join(self.statement(depth - 1) for _ in range(self.rng.randint(1, 2)))
            else:
                text += self.rng.choice("abc") if letter == "V" else letter
        return text

    def expression(self, depth: int) -> str:
        if depth <= 0 or self.rng.random() < 0.2:
            return self.pick(["V", "V", "V", "1", "2.5", "'s'", "'7'", "i", "#log", "m"], 0)
        return self.pick(
            [
                "(E .. E)",
                "(E .. E .. E .. E)",
                "(E .. (E or E))",
                "(E + E)",
                "(E < E and E or E)",
                "(tostring(E) <= tostring(E))",
                "(t[E] or E)",
                "id(E, E)",
                "id(id(...))",
                "select('#', E, ...)",
                "count(3, E)",
                "string.rep(E, 2)",
                "#{E, [E] = E}",
                "(function(...) return id(E, id(...)) end)(E)",
                "(function(...) return string.sub(E, id(2, ...)) end)()",
            ],
            depth,
        )

    def statement(self, depth: int) -> str:
        simple = ["V = E", "t[E] = E", "t[i], t[V] = E, E", "log[#log + 1] = E", "log[#log + 1] = all(E, E)"]
        nested = [
            "if E then B else B end",
            "if E < E then B end",
            "for i = 1, 3 do B end",
            "for i = 1, 2 do i = E B end",
            "for _, V in ipairs({1, 'x'}) do B end",
            "repeat B until true",
            "while true do B break end",
            "do local V = E B end",
            "log[#log + 1] = all(pcall(function(...) B return E end, 4))",
            "log[#log + 1] = all(xpcall(function(...) B undefined = 1 end, id))",
            "log[#log + 1] = all(coroutine.resume(coroutine.create(function(...) B coroutine.yield(E) end)))",
        ]
        return (
            self.pick(
                nested if depth > 0 and self.rng.random() < 0.7 else simple, max(depth, 2) if depth < 1 else depth
            )
            + ";"
        )


def program(rng: Random) -> str:
    """Return a random script of a few nested statements."""
    maker = _Program(rng)
    blocks = "\n".join(f"log[#log + 1] = all(pcall(function(...)\n{maker.statement(3)}\nend, 5))" for _ in range(3))
    return f"""{SHOW}local a, b, c, i, t, log = 1, 'b', '3', 0, {{}}, {{}}
local m = setmetatable({{}}, {{__concat = function(x, y) return type(x) .. type(y) end, __add = function() return 9 end}})
local function id(...) return ... end
local function count(n, ...) if n == 0 then return ... end return count(n - 1, ...) end
{blocks}
return all(a, b, c, t, log)"""
