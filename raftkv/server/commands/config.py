"""CONFIG: read and change this node's settings, using the names and formats that Redis tools expect.

Names, validation and messages come from :mod:`raftkv.config`. A change applies only to this node and lasts until the
node stops; the settings file and environment are not modified. Memory settings are the exception: they are cluster-wide
(:mod:`raftkv.server.commands.memory_settings`). Secrets are never shown, not even whether they are set.
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from raftkv.commands.glob import compile_glob
from raftkv.commands.registry import Argv, command
from raftkv.config import IGNORED_REDIS_SETTINGS, SETTINGS, Settings, change_all, view
from raftkv.errors import CommandError, ConfigError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.commands.common import declare_help
from raftkv.server.commands.memory_settings import (
    changes_nothing,
    is_shared,
    replicate_settings,
    shared_values,
    shared_view,
)
from raftkv.server.context import ServerContext

_config_command = partial(command, flags="admin noscript loading stale", group="server", scope="server")


@_config_command(
    "CONFIG GET",
    arity=-3,
    since="2.0.0",
    syntax="parameter [parameter ...]",
    summary="Return the settings whose names match any of the patterns. Secrets are shown as empty.",
    complexity="O(N) with N the number of settings times that of patterns",
)
def config_get(context: ServerContext, argv: Argv) -> Reply:
    matches = [compile_glob(pattern.lower()) for pattern in argv[2:]]
    secret = {setting.config_name for setting in SETTINGS.values() if setting.secret}
    node = context.node
    actual = {"databases": str(max(node.settings.database_count, node.machine.database_count))}
    if context.client.standalone:
        actual["cluster-enabled"] = "no"
    return {
        name.encode(): b"" if name in secret else value.encode()
        for name, value in (view(node.settings) | shared_view(node) | actual).items()
        if any(match(name.encode()) for match in matches)
    }


def _is_noop_on_immutable(settings: Settings, name: str, value: str) -> bool:
    """Return whether a CONFIG SET gives an immutable setting the value that it already has, as ``appendonly yes`` does.
    Such a request is a no-op.

    Raises CommandError if the request tries to change a Redis setting whose value is fixed in raftkv.
    """
    shown = view(settings).get(name.lower())
    known = SETTINGS.get(name.lower().replace("-", "_"))
    if shown is None or name.lower() in IGNORED_REDIS_SETTINGS or (known is not None and known.runtime):
        return False
    if known is None and shown != value:
        raise CommandError(f"CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config")
    return shown == value


@_config_command(
    "CONFIG SET",
    arity=-4,
    since="2.0.0",
    syntax="parameter value [parameter value ...]",
    summary="Change this node's settings until it stops. Memory settings change on all nodes and persist.",
    complexity="O(N) with N the number of settings given",
)
def config_set(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    if len(argv) % 2:
        raise CommandError("wrong number of arguments for 'config|set' command")
    words = [word.decode("utf-8", "replace") for word in argv[2:]]
    pairs = list(zip(words[::2], words[1::2], strict=True))
    settings = context.node.settings
    changes = [pair for pair in pairs if not (is_shared(pair[0]) or _is_noop_on_immutable(settings, *pair))]
    try:
        settings = change_all(settings, changes)
        shared = shared_values(context.node, [pair for pair in pairs if is_shared(pair[0])])
    except ConfigError as error:
        raise CommandError(error.message) from None
    if shared and (context.may_block or not changes_nothing(context.node, shared)):
        return _set_for_all(context, shared, changes)
    context.node.change_settings(settings)
    return OK


async def _set_for_all(context: ServerContext, shared: dict[str, str], own: list[tuple[str, str]]) -> Reply:
    """Carry out a CONFIG SET that includes cluster-wide settings (``shared``). These are replicated first, because
    replication can fail. The settings local to this node (``own``) are applied afterwards.
    """
    await replicate_settings(context.node, shared)
    context.node.change_settings(change_all(context.node.settings, own))
    return OK


@_config_command(
    "CONFIG RESETSTAT",
    arity=2,
    since="2.0.0",
    summary="Reset the counters that INFO shows.",
)
def config_resetstat(context: ServerContext, _argv: Argv) -> Reply:
    context.node.reset_statistics()
    context.node.clients.reset_counters()
    return OK


@_config_command(
    "CONFIG REWRITE",
    arity=2,
    since="2.8.0",
    summary="Not supported: a node never writes its configuration file.",
)
def config_rewrite(_context: ServerContext, _argv: Argv) -> Reply:
    raise CommandError("CONFIG REWRITE is not supported: change the file or the environment that this node starts with")


declare_help("CONFIG", "server", "5.0.0")
