"""Scripts and functions as in Redis 7.0."""

from raftkv.commands.registry import Argv, Context
from raftkv.commands.scripts import functions
from raftkv.errors import CommandError
from raftkv.legacy import replaces
from raftkv.protocol.replies import Reply, SetReply
from raftkv.scripting import engine, parse_library_shebang


@replaces(engine._set_redis_version)
def _skip(*_: object) -> None:
    """The Lua library itself reports 7.0."""


@replaces(functions._library_name)
def _library_name(_ctx: Context, code: bytes) -> bytes | None:
    return parse_library_shebang(code, unquotes=False).name


@replaces(functions._listed_flags)
def _listed_flags(_ctx: Context, flags: list[bytes]) -> Reply:
    return SetReply(flags)


@replaces(functions._too_many_arguments)
def _too_many_arguments(_ctx: Context, argv: Argv) -> CommandError:
    if argv[1].upper() == b"FLUSH":
        return CommandError("FUNCTION FLUSH only supports SYNC|ASYNC option")
    return CommandError("wrong number of arguments for 'function|restore' command")
