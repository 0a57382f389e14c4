"""Commands that populate the fuzzer's keys, so that generated commands have data to work on."""

from __future__ import annotations

from functools import cache
from typing import Final

from chaos.fuzz import lua
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.payloads import compact_payloads
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import writer


def _commands(text: str) -> list[Argv]:
    return [command.encode().split() for command in text.split(";")]


_DOCUMENT: Final = '{"n":1,"a":[1,2.5,"s",true,null],"s":"t","b":false,"o":{"n":1}}'
SMALL: Final = (
    _commands("MSET string hello int 41 float 3.25 bits \x7f\x01"),
    _commands("DEL sketch; PFADD sketch a b c"),
    _commands("DEL list; RPUSH list 2 1 a b a"),
    _commands("DEL set; SADD set a b 1 2"),
    _commands("DEL hash; HSET hash a 1 b 1.5 c text d inf"),
    _commands("DEL zset lex; ZADD zset 1 a -inf b inf c 2.5 d; ZADD lex 0 a 0 b 0 c 0 d"),
    _commands("DEL geo; GEOADD geo 13.36 38.11 a 15.08 37.5 b 0 0 c"),
    _commands(
        "DEL stream; XADD stream 1-1 f v; XADD stream 2-0 f 1; XADD stream 3-0 a b c d; XGROUP CREATE stream g 0; "
        "XREADGROUP GROUP g c COUNT 2 STREAMS stream >"
    ),
    _commands(f'JSON.SET j2 $ {_DOCUMENT}; JSON.SET j2 $.long "{"x" * 1100}"'),  # long documents are stored parsed
    _commands(f'DEL json j2; JSON.SET json $ {_DOCUMENT}; JSON.SET j2 $ {{"n":2}}'),
)
DEFINITIONS: Final = [
    *_commands("JSON.INDEX ADD c $.n PREFIX j"),
    *([b"FUNCTION", b"LOAD", b"REPLACE", text] for text in lua.LIBRARIES[:2]),
    *([b"SCRIPT", b"LOAD", text] for text in lua.SCRIPTS[:3]),
]
_MANY: Final = " ".join(map(str, range(270)))
LARGE: Final = (
    *(_commands(f"{start} {_MANY}") for start in ("RPUSH list", "SADD set", "HSET hash", "PFADD sketch")),
    _commands("ZADD zset " + " ".join(f"{number % 7} {number}" for number in range(1100))),
    _commands("XADD stream * f v;" * 270 + "XREADGROUP GROUP g d STREAMS stream >"),
)
"""Values beyond the sizes at which encodings change and stream blocks end."""


@cache
def payloads() -> tuple[bytes, ...]:
    """Return a valid RESTORE payload of every type and encoding."""
    context = Context(Keyspace())
    context.keyspace.now_ms = START_MS
    for commands in SMALL:
        for argv in commands:
            lookup(argv).function(context, argv)
    streams = [writer.payload(context.db.get(b"stream"))] * 6  # the format with the most fields
    return (*(writer.payload(value) for _, value in context.db.items()), *streams, *compact_payloads())
