"""CONFIG: read and change this node's settings, using the names and formats that Redis tools expect.

Names, validation and messages come from :mod:`raftkv.config`. A change applies only to this node and lasts until the
node stops; the settings file and environment are not modified. The exceptions are the memory settings, which cover a
shard (:mod:`raftkv.server.commands.memory_settings`), and those that cover the whole keyspace
(:mod:`raftkv.server.commands.keyspace_settings`). Secrets are never shown, not even whether they are set.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

from raftkv.commands.glob import compile_glob
from raftkv.commands.registry import Argv, command
from raftkv.config import IGNORED_REDIS_SETTINGS, SETTINGS, Settings, change_all, view
from raftkv.config.policies import is_function
from raftkv.errors import CommandError, ConfigError, PartialError, RaftKVError
from raftkv.machine.settings import EVICTION_POLICY, Changes
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import completed
from raftkv.server.commands.common import declare_help
from raftkv.server.commands.keyspace_settings import (
    can_stay_local,
    is_keyspace_wide,
    keyspace_values,
    keyspace_view,
    policy_for_all,
)
from raftkv.server.commands.memory_settings import (
    changes_nothing,
    is_shared,
    replicate_settings,
    shared_values,
    shared_view,
)
from raftkv.server.context import Node, ServerContext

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
        for name, value in (view(node.settings) | shared_view(node) | keyspace_view(node) | actual).items()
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
    summary="Change this node's settings until it stops. Memory settings and keyspace notifications are replicated, and persist.",
    complexity="O(N) with N the number of settings given",
)
def config_set(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    if len(argv) % 2:
        raise CommandError("wrong number of arguments for 'config|set' command")
    words = [word.decode("utf-8", "replace") for word in argv[2:]]
    pairs = list(zip(words[::2], words[1::2], strict=True))
    node = context.node
    own = [
        (name, value)
        for name, value in pairs
        if not (is_shared(name) or is_keyspace_wide(name) or _is_noop_on_immutable(node.settings, name, value))
    ]
    try:
        change_all(node.settings, own)
        memory = shared_values(node, [pair for pair in pairs if is_shared(pair[0])])
        keyspace = keyspace_values(node, [pair for pair in pairs if is_keyspace_wide(pair[0])])
    except ConfigError as error:
        raise CommandError(error.message) from None
    # A transaction cannot wait for the log, so it may set only what needs no entry.
    needs_entry = (memory and not changes_nothing(node, memory)) or not can_stay_local(node, keyspace)
    if needs_entry or (context.may_block and (memory or keyspace)):
        return _set_for_all(context, memory, keyspace, own)
    _set_locally(node, own, keyspace)
    return OK


def _set_locally(node: Node, own: list[tuple[str, str]], keyspace: Changes) -> None:
    unlogged = [(name, value) for name, value in keyspace.items() if value is not None]
    node.change_settings(change_all(node.settings, own + unlogged))


async def _set_for_all(
    context: ServerContext, memory: dict[str, str], keyspace: Changes, own: list[tuple[str, str]]
) -> Reply:
    """Carry out a CONFIG SET that includes replicated settings. These come first, because replication can fail. The
    settings local to this node (``own``) are applied afterwards, with those of the keyspace if the cluster version is too
    low to log them.
    """
    node, for_all = context.node, keyspace | policy_for_all(context, memory)
    if memory:
        await replicate_settings(node, memory)
    try:
        is_logged = bool(for_all) and await node.catalog.configure(for_all)
    except RaftKVError as error:
        if not memory:
            raise
        raise PartialError(
            f"the memory settings have changed on this shard, but the rest may not have; repeat the command: {error}"
        ) from None
    if not is_logged and is_function(for_all.get(EVICTION_POLICY) or ""):
        raise PartialError(
            "only this shard uses the function; upgrade all to cluster version 11, and repeat the command"
        )
    _set_locally(node, own, {} if is_logged else keyspace)
    if is_logged:
        if node.catalog.enabled:
            await node.catalog.publish(users=False)
        with suppress(RaftKVError):  # the change is committed, although CONFIG GET on this node may lag
            await completed(node.replicator.read_barrier)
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
