"""Commands as in Redis 7.0."""

from dataclasses import replace
from typing import Any, NoReturn

from raftkv.commands import bitmaps, dump_restore, geo, keys, scan_args, sorting, strings
from raftkv.commands.args import syntax_error
from raftkv.commands.json.args import refuse_format
from raftkv.commands.json.queries import json_index_add
from raftkv.commands.registry import Argv, Command, Context
from raftkv.commands.streams import reads
from raftkv.commands.zsets import algebra, members
from raftkv.documents import paths
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store.index_builds import finish_builds
from raftkv.store.rdb import payloads
from raftkv.versions import V7


@replaces(Command.is_unknown_in)
def _is_unknown_in(command: Command, _version: int) -> bool:
    """The commands of versions up to 7 run in any entry."""
    return command.version > V7


@amends(Command.as_of)
def _as_of(newer: Rule, command: Command, version: int) -> Command:
    command = newer(command, version)
    if command.name in {"XREAD", "XREADGROUP"}:
        return replace(command, key_finder=_keys_without_claim)
    return replace(command, arity=3) if command.name in {"ZRANK", "ZREVRANK"} else command


def _keys_without_claim(argv: Argv) -> list[bytes]:
    return [] if b"CLAIM" in reads._option_names(argv) else reads.stream_keys(argv)


@replaces(geo._parse_polygon, reads._parse_claim)
def _unknown_option(*_: object, **_keywords: object) -> NoReturn:
    raise syntax_error()


@amends(strings._set_with_options)
def _set_with_options(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    strings._parse_options(argv[3:], allowed_flags=frozenset((b"NX", b"XX", b"GET", b"KEEPTTL")))
    return newer(ctx, argv)


@amends(bitmaps.bitop)
def _bitop(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    if argv[1].upper() not in {b"AND", b"OR", b"XOR", b"NOT"}:
        raise syntax_error()
    return newer(ctx, argv)


@amends(members._rank)
def _rank(newer: Rule, ctx: Context, argv: Argv, *, reverse: bool) -> Reply:
    if len(argv) > 3:
        raise CommandError(f"wrong number of arguments for '{argv[0].lower().decode()}' command")
    return newer(ctx, argv, reverse=reverse)


@replaces(algebra._is_aggregate)
def _is_aggregate(_ctx: Context, word: bytes) -> bool:
    return word in {b"SUM", b"MIN", b"MAX"}


@amends(scan_args.parse_scan_options)
def _parse_scan_options(newer: Rule, ctx: Context, args: Argv, _flag: bytes | None) -> Any:
    return newer(ctx, args, None)


@amends(sorting._elements)
def _elements(newer: Rule, ctx: Context, value: Any, options: sorting._Options, **_: bool) -> Any:
    """A script got a set unsorted under BY nosort."""
    return newer(ctx, value, options, orders_sets=options.target is not None)


@amends(keys.check_swap)
def _check_swap(newer: Rule, ctx: Context, first: int, second: int) -> None:
    try:
        newer(ctx, first, second)
    except CommandError as error:
        if error.message.startswith("a sharded cluster can swap only"):
            raise CommandError("a sharded cluster can swap only databases that have the same JSON indexes") from None
        raise


@replaces(dump_restore._read_payload)
def _read_payload(_ctx: Context, payload: bytes) -> Any:
    if not payloads.has_valid_footer(payload):
        raise CommandError("DUMP payload version or checksum are wrong")
    return payloads.decode_payload(payload)


@replaces(refuse_format)
def _skip(*_: object) -> None:
    """FORMAT was always a path."""


@replaces(paths._is_strict)
def _is_strict(_version: int) -> bool:
    return False


@amends(json_index_add)
def _json_index_add(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    reply = newer(ctx, argv)
    finish_builds(ctx.db)
    return reply
