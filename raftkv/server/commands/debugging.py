"""The harmless subset of DEBUG, and LOLWUT."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Final

from raftkv import __version__
from raftkv.commands.args import parse_float, parse_int, syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply, SetReply, Verbatim
from raftkv.server.commands.common import text, while_blocked
from raftkv.server.context import ServerContext

_SLEEP_MAX_S: Final = 3600.0
_REPLIES: Final[dict[bytes, Reply]] = {
    b"string": b"Hello World",
    b"integer": 12345,
    b"double": 3.141,
    b"null": None,
    b"array": [0, 1, 2],
    b"set": SetReply([0, 1, 2]),
    b"map": {0: False, 1: True, 2: False},
    b"verbatim": Verbatim(b"This is a verbatim\nstring"),
    b"true": True,
    b"false": False,
}
"""The replies of DEBUG PROTOCOL, identical to Redis'. They are used to test client libraries."""


async def _sleep(seconds: float) -> Reply:
    await asyncio.sleep(seconds)
    return OK


@command(
    "DEBUG",
    arity=-2,
    flags="admin noscript loading stale",
    group="server",
    since="1.0.0",
    scope="server",
    syntax="(SLEEP seconds | PROTOCOL type | HELP)",
    summary="SLEEP: return OK after a delay, without blocking other clients. PROTOCOL: return a sample reply of a type "
    "(string, integer, double, null, array, set, map, verbatim, true, false).",
)
def debug(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    word = argv[1].upper()
    if word == b"HELP" and len(argv) == 2:
        return ["DEBUG SLEEP <seconds>", "DEBUG PROTOCOL <type>", "DEBUG HELP"]
    if word == b"SLEEP" and len(argv) == 3:
        seconds = parse_float(argv[2])
        if not 0 <= seconds <= _SLEEP_MAX_S:
            raise CommandError(f"seconds must be between 0 and {_SLEEP_MAX_S:.0f}")
        return while_blocked(context, _sleep(seconds)) if context.may_block else OK
    if word == b"PROTOCOL" and len(argv) == 3:
        if argv[2].lower() not in _REPLIES:
            raise CommandError(
                f"Wrong protocol type name. Please use one of the following: {b'|'.join(_REPLIES).decode()}"
            )
        return _REPLIES[argv[2].lower()]
    raise CommandError(
        "DEBUG supports only SLEEP, PROTOCOL and HELP. To inspect a value use OBJECT ENCODING, MEMORY USAGE or DUMP; to inspect "
        "a node use INFO or RAFT.STATUS"
    )


_ROWS: Final = 16


@command(
    "LOLWUT",
    arity=-1,
    flags="readonly fast",
    group="server",
    since="5.0.0",
    scope="server",
    syntax="[VERSION version]",
    summary="Draw a Sierpinski triangle and show the raftkv version.",
)
def lolwut(_context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 1:
        if len(argv) < 3 or argv[1].upper() != b"VERSION":
            raise syntax_error()
        parse_int(argv[2])
    rows = (
        " " * (_ROWS - 1 - row) + " ".join("* "[column & row != column] for column in range(row + 1))
        for row in range(_ROWS)
    )
    return text("\n".join([*(row.rstrip() for row in rows), "", f"raftkv ver. {__version__}", ""]))
