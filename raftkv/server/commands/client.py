"""CLIENT: inspect, configure and close client connections.

Source: https://redis.io/docs/latest/commands/client/ (8.8). No connection has type ``master``, because peers use a
separate port.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Literal, TypeAlias

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import LINEARIZABLE, Client, completed, describe_client
from raftkv.server.commands.common import declare_help, on_off, printable, read_timeout_ms, text
from raftkv.server.context import ServerContext

ClientType: TypeAlias = Literal["normal", "master", "replica", "pubsub"]

_OWN = "noscript loading stale"
_ADMIN = "admin noscript loading stale"
_TYPES: Final[dict[bytes, ClientType]] = {
    b"NORMAL": "normal",
    b"MASTER": "master",
    b"PRIMARY": "master",
    b"REPLICA": "replica",
    b"SLAVE": "replica",
    b"PUBSUB": "pubsub",
}
_client_command = partial(command, group="connection", scope="server")


# ---------------------------------------------------------------- the calling connection
@_client_command(
    "CLIENT ID",
    arity=2,
    flags=_OWN,
    since="5.0.0",
    summary="Return the id of this connection.",
)
def client_id(context: ServerContext, _argv: Argv) -> Reply:
    return context.client.id


@_client_command(
    "CLIENT INFO",
    arity=2,
    flags=_OWN,
    since="6.2.0",
    summary="Return the CLIENT LIST line for this connection.",
)
def client_info(context: ServerContext, _argv: Argv) -> Reply:
    line = describe_client(context.client, context.node.clock.monotonic())
    # go-redis rejects unknown fields, so they are omitted unless the client used READ or an eventual database.
    return text(line.removesuffix(f" read={LINEARIZABLE}") + "\n")


@_client_command(
    "CLIENT SETNAME",
    arity=3,
    flags=_OWN,
    since="2.6.9",
    syntax="connection-name",
    summary="Set the name of this connection.",
)
def client_setname(context: ServerContext, argv: Argv) -> Reply:
    context.client.name = printable(argv[2], "Client names")
    return OK


@_client_command(
    "CLIENT GETNAME",
    arity=2,
    flags=_OWN,
    since="2.6.9",
    summary="Return the name of this connection, or nil if it has none.",
)
def client_getname(context: ServerContext, _argv: Argv) -> Reply:
    return context.client.name.encode() or None


@_client_command(
    "CLIENT SETINFO",
    arity=4,
    flags=_OWN,
    since="7.2.0",
    syntax="<LIB-NAME libname | LIB-VER libver>",
    summary="Set the client library name or version of this connection.",
)
def client_setinfo(context: ServerContext, argv: Argv) -> Reply:
    attribute = argv[2].upper()
    if attribute == b"LIB-NAME":
        context.client.lib_name = printable(argv[3], "lib-name")
    elif attribute == b"LIB-VER":
        context.client.lib_ver = printable(argv[3], "lib-ver")
    else:
        raise CommandError(f"Unrecognized option '{argv[2].decode('utf-8', 'replace')[:128]}'")
    return OK


@_client_command(
    "CLIENT REPLY",
    arity=3,
    flags=_OWN,
    since="3.2.0",
    syntax="<ON | OFF | SKIP>",
    summary="Turn replies on or off for this connection, or skip the next reply.",
)
def client_reply(context: ServerContext, argv: Argv) -> Reply:
    client, mode = context.client, argv[2].upper()
    if mode == b"ON":
        client.reply_on = True
        client.reply_skip = 0
    elif mode == b"OFF":
        client.reply_on = False
    elif mode == b"SKIP":
        # Suppress this reply and the next one. After OFF there is nothing to skip.
        client.reply_skip = 2 if client.reply_on else 0
    else:
        raise CommandError("syntax error")
    return OK


@_client_command(
    "CLIENT NO-EVICT",
    arity=3,
    flags=_ADMIN,
    since="7.0.0",
    syntax="<ON | OFF>",
    summary="Exempt this connection from maxmemory_clients: its buffers do not count, and it is not evicted.",
)
def client_no_evict(context: ServerContext, argv: Argv) -> Reply:
    context.client.no_evict = on_off(argv[2])
    return OK


@_client_command(
    "CLIENT NO-TOUCH",
    arity=3,
    flags=_OWN,
    since="7.2.0",
    syntax="<ON | OFF>",
    summary="Do not count reads as key accesses. Accepted, but has no effect.",
)
def client_no_touch(_context: ServerContext, argv: Argv) -> Reply:
    on_off(argv[2])
    return OK


# ---------------------------------------------------------------- other connections
def _client_type(raw: bytes) -> ClientType:
    found = _TYPES.get(raw.upper())
    if found is None:
        raise CommandError(f"Unknown client type '{raw.decode('utf-8', 'replace')[:128]}'")
    return found


def _type_of(client: Client) -> ClientType:
    if client.replica is not None:
        return "replica"
    return "pubsub" if any(client.subscriptions or ()) else "normal"


@_client_command(
    "CLIENT LIST",
    arity=-2,
    flags=_ADMIN,
    since="2.4.0",
    syntax="[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id [client-id ...]]",
    summary="List the connections to this node, one per line.",
    complexity="O(N) with N the number of connections",
)
def client_list(context: ServerContext, argv: Argv) -> Reply:
    registry = context.node.clients
    if len(argv) == 2:
        chosen = list(registry)
    elif len(argv) == 4 and argv[2].upper() == b"TYPE":
        wanted = _client_type(argv[3])
        chosen = [client for client in registry if _type_of(client) == wanted]
    elif len(argv) > 3 and argv[2].upper() == b"ID":
        found = [registry.get(parse_int(word, "Invalid client ID")) for word in argv[3:]]
        chosen = [client for client in found if client is not None]
    else:
        raise CommandError("syntax error")
    now = context.node.clock.monotonic()
    return text("".join(describe_client(client, now) + "\n" for client in chosen))


ClientFilter: TypeAlias = Callable[[Client], bool]


def _kill_filter(context: ServerContext, option: bytes, value: bytes) -> ClientFilter:
    """Return a predicate for the connections that a CLIENT KILL filter (``option value``) selects."""
    if option == b"ID":
        wanted = parse_int(value, "client-id should be greater than 0", low=1)
        return lambda client: client.id == wanted
    if option == b"ADDR":
        return lambda client: client.address.encode() == value
    if option == b"LADDR":
        return lambda client: client.local_address.encode() == value
    if option == b"TYPE":
        kind = _client_type(value)
        return lambda client: _type_of(client) == kind
    if option == b"MAXAGE":
        age_s = parse_int(value, "maxage is not an integer or out of range")
        if age_s <= 0:
            raise CommandError("maxage should be greater than 0")
        now = context.node.clock.monotonic()
        return lambda client: now - client.created >= age_s
    if option == b"USER":
        name = value.decode("utf-8", "surrogateescape")
        if name not in context.node.access.users:
            raise CommandError(f"No such user '{value.decode('utf-8', 'replace')[:128]}'")
        return lambda client: client.user == name
    raise CommandError("syntax error")


def _kill(context: ServerContext, victim: Client) -> None:
    if victim is context.client:
        victim.closing = True  # its own reply must still be sent
    else:
        victim.close()


@_client_command(
    "CLIENT KILL",
    arity=-3,
    flags=_ADMIN,
    since="2.4.0",
    syntax="<ip:port | [ID client-id] [TYPE type] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] "
    "[MAXAGE seconds]>",
    summary="Close connections to this node.",
    complexity="O(N) with N the number of connections",
)
def client_kill(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) == 3:  # the pre-2.8.12 form, which replies OK
        victims = [client for client in context.node.clients if client.address.encode() == argv[2]]
        if not victims:
            raise CommandError("No such client")
        _kill(context, victims[0])
        return OK
    if len(argv) % 2:
        raise CommandError("syntax error")
    filters: list[ClientFilter] = []
    skip_me = True
    for option, value in zip(argv[2::2], argv[3::2], strict=True):
        if option.upper() != b"SKIPME":
            filters.append(_kill_filter(context, option.upper(), value))
        elif value.upper() in {b"YES", b"NO"}:
            skip_me = value.upper() == b"YES"
        else:
            raise CommandError("syntax error")
    victims = [client for client in context.node.clients if all(selects(client) for selects in filters)]
    if skip_me:
        victims = [client for client in victims if client is not context.client]
    for victim in victims:
        _kill(context, victim)
    return len(victims)


@_client_command(
    "CLIENT UNBLOCK",
    arity=-3,
    flags=_ADMIN,
    since="5.0.0",
    syntax="client-id [TIMEOUT | ERROR]",
    complexity="O(log N) with N the number of connections",
    summary="Unblock a blocked client of this node, as if it had timed out or with an error. Returns 1 if it was blocked.",
)
def client_unblock(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    how = argv[3].upper() if len(argv) == 4 else b"TIMEOUT"
    if len(argv) > 4 or how not in {b"TIMEOUT", b"ERROR"}:
        raise CommandError("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    client = context.node.clients.get(parse_int(argv[2]))
    if client is None or not client.blocked:
        return 0
    return completed(partial(context.node.blocked_clients.unblock, client.id, error=how == b"ERROR"))


@_client_command(
    "CLIENT PAUSE",
    arity=-3,
    flags=_ADMIN,
    since="3.0.0",
    syntax="timeout [WRITE | ALL]",
    summary="Suspend client commands for the given number of milliseconds.",
)
def client_pause(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 4:
        raise CommandError("syntax error")
    mode = argv[3].upper() if len(argv) == 4 else b"ALL"
    if mode not in {b"WRITE", b"ALL"}:
        raise CommandError("CLIENT PAUSE mode must be WRITE or ALL")
    timeout_ms = read_timeout_ms(argv[2])
    node = context.node
    node.pause_clients(node.clock.monotonic() + timeout_ms / 1000, writes_only=mode == b"WRITE")
    return OK


@_client_command(
    "CLIENT UNPAUSE",
    arity=2,
    flags=_ADMIN,
    since="6.2.0",
    summary="Resume the clients suspended by CLIENT PAUSE.",
)
def client_unpause(context: ServerContext, _argv: Argv) -> Reply:
    context.node.pause_clients(0.0, writes_only=False)
    return OK


declare_help("CLIENT", "connection", "5.0.0")
