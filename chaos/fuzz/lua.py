"""Scripts and function libraries that call commands, store replies and return unusual values.

Most scripts are fixed texts that take their command from ``ARGV``, so they are compiled once per replica.
"""

from __future__ import annotations

import re
from hashlib import sha1
from random import Random
from typing import Final

from raftkv.commands.scripts.locks import LOCK_SCRIPTS

_BODIES: Final = (
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
    "local got = redis.pcall(unpack(ARGV)) redis.pcall('SET', 'kept', string.sub(cjson.encode(got), 1, 500)) return got",
    "redis.pcall(unpack(ARGV)) return {redis.pcall(unpack(ARGV)), redis.call('TIME'), math.random(100)}",
    "redis.pcall(unpack(ARGV)) error({err = 'after a write'})",
    "for i, word in ipairs(ARGV) do ARGV[i] = tonumber(word) or word end return redis.pcall(unpack(ARGV))",
    "redis.pcall('SELECT', 1) return redis.pcall(unpack(ARGV))",
    "return redis.call('RESTORE', KEYS[#KEYS] or 'set', 0, redis.call('DUMP', KEYS[1] or 'stream'), 'REPLACE')",
    "return {redis.acl_check_cmd(unpack(ARGV)), redis.call('PUBLISH', 'channel', ARGV[1])}",
    (
        "local got = {ARGV, redis.pcall(unpack(ARGV))} redis.pcall('SET', 'kept', string.sub(cmsgpack.pack(got), 1, 500)) "
        "return cmsgpack.unpack(cmsgpack.pack(got))"
    ),
    (
        "local doc = cjson.decode(cjson.encode({args = ARGV, count = #ARGV / 3})) doc.got = redis.pcall(unpack(ARGV)) "
        "redis.pcall('HSET', 'documents', doc.count, string.sub(cjson.encode(doc), 1, 500)) return cjson.encode(doc)"
    ),
    (
        "local got = {} for i, word in ipairs(ARGV) do got[i] = {{pcall(cjson.decode, word)}, {pcall(cmsgpack.unpack, word)}} end "
        "return got"
    ),
)
_SHEBANGS: Final = ("#!lua\n", "#!lua flags=allow-oom\n", "#!lua flags=no-writes\n")
SCRIPTS: Final = tuple(text.encode() for text in (*_BODIES, *(head + _BODIES[1] for head in _SHEBANGS)))
SHAS: Final = (*(sha1(text).hexdigest().encode() for text in SCRIPTS), *LOCK_SCRIPTS)  # noqa: S324 -- Redis identifies scripts by SHA-1


def library(name: str, functions: dict[str, str], flags: str = "") -> bytes:
    """Return the source of a library, given the body of each function."""
    lines = [
        f"redis.register_function{{function_name='{function}', callback=function(KEYS, ARGV) {body} end, flags={{{flags}}}}}"
        for function, body in functions.items()
    ]
    return "\n".join([f"#!lua name={name}", *lines]).encode()


LIBRARIES: Final = (
    library("writes", {"f": _BODIES[0], "g": _BODIES[3]}),
    library("reads", {"r": _BODIES[1]}, "'no-writes'"),
    library("other", {"Other": _BODIES[4]}, "'allow-oom'"),
)
LIBRARY_NAMES: Final = (b"writes", b"reads", b"other")
FUNCTIONS: Final = (b"f", b"g", b"r", b"r", b"Other", b"F")

LENGTH_COMMANDS: Final = {
    "string": "STRLEN",
    "list": "LLEN",
    "set": "SCARD",
    "hash": "HLEN",
    "zset": "ZCARD",
    "stream": "XLEN",
}
SMALL_LENGTH: Final = 5
TALLY_PREFIX: Final = b"tally:"
_LENGTH_TABLE: Final = ", ".join(f"{type_name} = '{name}'" for type_name, name in LENGTH_COMMANDS.items())
_HOOKS: Final = {
    "is_small": f"return redis.call(({{{_LENGTH_TABLE}}})[ARGV[1]], KEYS[1]) <= {SMALL_LENGTH}",
    "rewrite": (
        "if ARGV[#ARGV] == 'd' then return redis.error_reply('no d') end "
        "if ARGV[#ARGV] == 'c' then ARGV[#ARGV] = 'rewritten' return ARGV end"
    ),
    "tally": f"redis.call('INCR', '{TALLY_PREFIX.decode()}' .. KEYS[1])",
}
"""A function for each phase: CHECK, BEFORE and AFTER."""
HOOK_LIBRARY: Final = library("hooks", _HOOKS)
HOOK_FUNCTIONS: Final = tuple(name.encode() for name in _HOOKS)

_VALUES: Final = (
    *[
        r"nil",
        r"true",
        r"false",
        r"0",
        r"-1",
        r"1",
        r"2",
        r"3.7",
        r"-0.5",
        r"1e308",
        r"2^31",
        r"2^53",
        r"2^63",
        r"-2^63",
        r"2^64",
        r"1/0",
        r"-1/0",
        r"0/0",
        r"''",
        r"'a'",
        r"'n/a'",
        r"'12'",
        r"'1e400'",
    ],
    *[
        r"'\0'",
        r"'\255\254'",
        r"'a\r\nb'",
        r"'%'",
        r"'%s%d'",
        r"'%q'",
        r"'['",
        r"'(.-)'",
        r"'>I2'",
        r"'{}'",
        r"{}",
        r"{{}}",
        r"{1,nil,3}",
        r"{1,'a'}",
        r"{a=1}",
        r"KEYS",
        r"ARGV",
    ],
    *["cjson.null", "redis", "redis.call", "_G", "string.rep('x',5000)", "setmetatable({},{__index=error})"],
    "function() end",
    "(function() local t = {} t[1] = t return t end)()",
    "(function() local t = {} for i = 1, 300 do t = {t} end return t end)()",
)
_FIELDS: Final = ["ok", "err", "double", "big_number", "map", "set", "verbatim_string", "format", "string"]
_LIBRARY_CALLS: Final = [
    "tostring",
    "tonumber",
    "type",
    "unpack",
    "select",
    "next",
    "rawget",
    "rawequal",
    "pcall",
    "error",
    "assert",
    "loadstring",
    "getmetatable",
    "string.format",
    "string.sub",
    "string.byte",
    "string.char",
    "string.find",
    "string.match",
    "string.gsub",
    "string.len",
    "string.upper",
    "table.concat",
    "table.insert",
    "table.remove",
    "table.sort",
    "table.getn",
    "math.floor",
    "math.fmod",
    "math.max",
    "math.random",
    "math.randomseed",
    "cjson.encode",
    "cjson.decode",
    "cmsgpack.pack",
    "cmsgpack.unpack",
    "struct.pack",
    "struct.unpack",
    "bit.tohex",
    "bit.band",
    "bit.lshift",
    "redis.call",
    "redis.pcall",
    "redis.log",
    "redis.sha1hex",
    "redis.error_reply",
    "redis.status_reply",
    "redis.setresp",
    "redis.set_repl",
    "redis.acl_check_cmd",
]
_STATEMENTS: Final = (
    "return @",
    "return @",
    "return {@, @}",
    "error(@)",
    "redis.log(redis.LOG_DEBUG, @)",
    "return redis.pcall('SET', 'kept', @)",
    "redis.call('SET', 'kept', 1) return @",
    "return redis.call('SET', 'kept', tostring(select(2, pcall(function() return @ end))))",
)
_MAY_SHOW_ADDRESSES: Final = re.compile(r"\b(error|assert|loadstring|_G)\b|\{\[")


def _expression(rng: Random, depth: int) -> str:
    draw = rng.random()
    if draw < 0.3 or not depth:
        return rng.choice(_VALUES)
    parts = [_expression(rng, depth - 1) for _ in range(rng.randint(1, 3))]
    if draw < 0.6:
        return "{" + ", ".join(f"{rng.choice(_FIELDS)} = {part}" for part in parts) + "}"
    if draw < 0.65:
        return f"{{[{parts[0]}] = {parts[-1]}}}"
    return f"{rng.choice(_LIBRARY_CALLS)}({', '.join(parts)})"


def _statement(rng: Random, legacy: bool) -> str:
    while True:
        first, *rest = rng.choice(_STATEMENTS).split("@")
        text = first + "".join(_expression(rng, rng.randint(1, 2)) + part for part in rest)
        if not (legacy and _MAY_SHOW_ADDRESSES.search(text)):
            return text


def unusual_script(rng: Random, legacy: bool) -> bytes:
    """Generate a Lua script that returns, raises, logs or stores an unusual value.

    Before cluster version 4, some of these scripts can see memory addresses, which differ between replicas. Set
    ``legacy`` to exclude those scripts.
    """
    return _statement(rng, legacy).encode()


def unusual_library(rng: Random, legacy: bool) -> bytes:
    """Generate a library with an unusual function body, or with unusual arguments to ``register_function``."""
    if legacy or rng.random() < 0.7:
        return library("other", {"Other": _statement(rng, legacy)})
    return f"#!lua name=other\nredis.register_function({_expression(rng, 1)}, {_expression(rng, 1)})".encode()
