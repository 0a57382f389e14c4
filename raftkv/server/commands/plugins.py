"""PLUGIN.*: WebAssembly plugins (:mod:`raftkv.server.plugins`).

These are not part of FUNCTION and FCALL. Those go into the log unparsed and run on every replica, whereas a plugin must
be validated before it is logged, and runs on one node.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable
from functools import partial
from typing import Final

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import ServerContext
from raftkv.server.plugins import CallRequest

KEYS_MAX: Final = 1024
_NAME: Final = re.compile(rb"[\w-]{1,64}")
_CALL_SYNTAX: Final = "name function numkeys [key [key ...]] [arg [arg ...]]"
_plugin_command = partial(command, group="plugins", since="raftkv 0.1.0", scope="server")


@_plugin_command(
    "PLUGIN.LOAD",
    arity=-3,
    flags="write denyoom admin noscript no_multi",
    syntax="name module [REPLACE]",
    summary="Validate a WebAssembly module and store it on all members. Loading the same module again changes nothing.",
    complexity="O(N) in a separate process, with N the size of the module",
    growth=Growth.PROPORTIONAL,
    takes_session=True,
)
async def plugin_load(context: ServerContext, argv: Argv) -> Reply:
    _, name, module, *options = argv
    if [option.upper() for option in options] not in ([], [b"REPLACE"]):
        raise syntax_error()
    if not _NAME.fullmatch(name):
        raise CommandError("a plugin's name must be 1 to 64 letters, digits, underscores and hyphens")
    await context.node.plugins.load(name, module, context.session, replace=bool(options))
    return OK


@_plugin_command(
    "PLUGIN.DELETE",
    arity=2,
    flags="write admin noscript no_multi",
    syntax="name",
    summary="Remove a plugin from all members. Returns 1 if it existed.",
)
async def plugin_delete(context: ServerContext, argv: Argv) -> Reply:
    return await context.node.plugins.delete(argv[1])


@_plugin_command(
    "PLUGIN.LIST",
    arity=1,
    flags="readonly noscript no_multi",
    summary="List the plugins with their size, SHA-256 and functions.",
    complexity="O(N) with N the number of functions",
)
async def plugin_list(context: ServerContext, _argv: Argv) -> Reply:
    return [
        {
            b"name": name,
            b"bytes": len(plugin.module),
            b"sha256": plugin.digest.hex().encode(),
            b"functions": list(plugin.functions),
        }
        for name, plugin in sorted((await context.node.plugins.current()).items())
    ]


def _key_count(argv: Argv) -> int:
    wrong = f"numkeys must be from 0 to {KEYS_MAX}, and at most the number of arguments after it"
    return parse_int(argv[3], wrong, low=0, high=min(KEYS_MAX, len(argv) - 4))


def _keys_of_call(argv: Argv) -> list[bytes]:
    try:
        return argv[4 : 4 + _key_count(argv)]
    except CommandError:
        return []


def _call(context: ServerContext, argv: Argv, *, read_only: bool) -> Awaitable[Reply]:
    end = 4 + _key_count(argv)
    request = CallRequest(argv[1], argv[2], argv[4:end], argv[end:], read_only, context.session)
    return context.node.plugins.call(context.client, request)


@_plugin_command(
    "PLUGIN.CALL",
    arity=-4,
    flags="write noscript no_multi",
    syntax=_CALL_SYNTAX,
    key_finder=_keys_of_call,
    summary="Run a plugin's function on this node, and commit its writes as one transaction.",
    complexity="Depends on the function",
    takes_session=True,
)
def plugin_call(context: ServerContext, argv: Argv) -> Reply:
    return _call(context, argv, read_only=False)


@_plugin_command(
    "PLUGIN.CALL_RO",
    arity=-4,
    flags="readonly noscript no_multi",
    syntax=_CALL_SYNTAX,
    key_finder=_keys_of_call,
    summary="Like PLUGIN.CALL, but the function may not write, so read access to the keys is enough.",
    complexity="Depends on the function",
)
def plugin_call_ro(context: ServerContext, argv: Argv) -> Reply:
    return _call(context, argv, read_only=True)
