"""ACL, RAFT.AUDIT and RAFT.SECRETS: manage the cluster's users, and read this node's audit log and secret files.

Formats: https://redis.io/docs/latest/commands/acl-getuser/, acl-list, acl-cat, acl-log, acl-dryrun (7.0).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from raftkv.access.permissions import rights_of
from raftkv.access.rules import apply_rules, format_user, parse_user_name, selector_fields, user_flags
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.commands.args import parse_int, printable_arg, syntax_error
from raftkv.commands.registry import TABLE, Argv, Command, all_commands, command, lookup
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply, SetReply
from raftkv.server.access import Edit, read_acl_file, write_acl_file
from raftkv.server.commands.common import check_max_one_argument, declare_help, flat_text
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.server.context import ServerContext
from raftkv.util.secret_files import fingerprint

_OPEN = "noscript loading stale"
_ADMIN = "admin noscript loading stale"
_acl_command = partial(command, group="server", scope="server")


@_acl_command(
    "ACL WHOAMI",
    arity=2,
    flags=_OPEN,
    since="6.0.0",
    summary="Return the user of this connection.",
)
def acl_whoami(context: ServerContext, _argv: Argv) -> Reply:
    return context.client.user.encode()


def _by_category() -> dict[str, list[Command]]:
    found: dict[str, list[Command]] = {}
    for declared in with_subcommands(all_commands()):
        for category in declared.categories():
            found.setdefault(category, []).append(declared)
    return found


@_acl_command(
    "ACL CAT",
    arity=-2,
    flags=_OPEN,
    since="6.0.0",
    syntax="[category]",
    summary="List the ACL categories, or the commands in a category.",
    complexity="O(N) with N the number of commands",
)
def acl_cat(_context: ServerContext, argv: Argv) -> Reply:
    found = _by_category()
    if len(argv) == 2:
        return [category.encode() for category in sorted(found)]
    asked = argv[2].decode("utf-8", "replace").lower()
    if asked not in found:
        raise CommandError(f"Unknown category '{argv[2].decode('utf-8', 'replace')[:128]}'")
    return [command.wire_name.encode() for command in found[asked] if not is_container(command)]


@_acl_command(
    "ACL GENPASS",
    arity=-2,
    flags=_OPEN,
    since="6.0.0",
    syntax="[bits]",
    summary="Generate a random password of the given number of bits (default 256).",
)
def acl_genpass(_context: ServerContext, argv: Argv) -> Reply:
    check_max_one_argument(argv)
    bits = parse_int(argv[2]) if len(argv) > 2 else 256
    if not 0 < bits <= 4096:
        raise CommandError(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096"
        )
    return secrets.token_hex(512)[: (bits + 3) // 4].encode()


# ---------------------------------------------------------------- listing users
def _effective_users(context: ServerContext) -> dict[str, User]:
    guard = context.node.access
    return {name: guard.effective_user(name) for name in sorted(guard.users)}


def _name(word: bytes) -> str:
    return word.decode("utf-8", "surrogateescape")


@_acl_command(
    "ACL LIST",
    arity=2,
    flags=_ADMIN,
    since="6.0.0",
    summary="List the users as ACL rules. requirepass is not included.",
    complexity="O(N) with N the number of users",
)
def acl_list(context: ServerContext, _argv: Argv) -> Reply:
    return [format_user(name, user) for name, user in _effective_users(context).items()]


@_acl_command(
    "ACL USERS",
    arity=2,
    flags=_ADMIN,
    since="6.0.0",
    summary="List the user names.",
    complexity="O(N) with N the number of users",
)
def acl_users(context: ServerContext, _argv: Argv) -> Reply:
    return [name.encode() for name in _effective_users(context)]


@_acl_command(
    "ACL GETUSER",
    arity=3,
    flags=_ADMIN,
    since="6.0.0",
    syntax="username",
    summary="Return a user's flags, password hashes and permissions.",
)
def acl_getuser(context: ServerContext, argv: Argv) -> Reply:
    guard, name = context.node.access, _name(argv[2])
    if name not in guard.users:
        return None
    user = guard.effective_user(name)
    first, *others = map(selector_fields, user.selectors)
    return {b"flags": SetReply(user_flags(user)), b"passwords": list(user.passwords), **first, b"selectors": others}


@_acl_command(
    "ACL DRYRUN",
    arity=-4,
    flags=_ADMIN,
    since="7.0.0",
    syntax="username command [arg [arg ...]]",
    summary="Check whether a user may run a command, without running it.",
)
def acl_dryrun(context: ServerContext, argv: Argv) -> Reply:
    user, words = context.node.access.users.get(_name(argv[2])), argv[3:]
    if user is None:
        raise CommandError(f"User '{printable_arg(argv[2])}' not found")
    if words[0].upper() not in TABLE:
        raise CommandError(f"Command '{printable_arg(words[0])}' not found")
    found, rights = lookup(words), rights_of(user.selectors)
    refusal = None if rights is None else rights.refusal(found, words)
    if refusal is None:
        return OK
    verb = b"run" if refusal.reason == "command" else b"access"
    return b"This user has no permissions to %b the '%b' %b" % (verb, refusal.name, refusal.reason.encode())


# ---------------------------------------------------------------- changes
async def _change(context: ServerContext, edit: Edit) -> None:
    client = context.client
    client.acl_change_pending = True
    try:
        await context.node.acl_replicator.change(client, edit)
    finally:
        client.acl_change_pending = False


@_acl_command(
    "ACL SETUSER",
    arity=-3,
    flags=_ADMIN,
    since="6.0.0",
    syntax="username [rule [rule ...]]",
    summary="Create or modify a user on all nodes.",
)
async def acl_setuser(context: ServerContext, argv: Argv) -> Reply:
    name = parse_user_name(argv[2])
    new = DEFAULT if name == DEFAULT_NAME else User()
    await _change(
        context, lambda users: {**users, name: apply_rules(users.get(name, new), argv[3:], secrets.token_bytes)}
    )
    return OK


@_acl_command(
    "ACL DELUSER",
    arity=-3,
    flags=_ADMIN,
    since="6.0.0",
    syntax="username [username ...]",
    summary="Delete users on all nodes and close their connections. Returns the number deleted.",
)
async def acl_deluser(context: ServerContext, argv: Argv) -> Reply:
    names, removed = set(map(_name, argv[2:])), 0
    if DEFAULT_NAME in names:
        raise CommandError("The 'default' user cannot be removed")

    def without(users: Mapping[str, User]) -> dict[str, User]:
        nonlocal removed
        removed = len(names & users.keys())
        return {name: user for name, user in users.items() if name not in names}

    await _change(context, without)
    return removed


def _file(context: ServerContext) -> Path:
    file = context.node.settings.aclfile
    if file is None:
        raise CommandError("this node has no aclfile. It does not need one: users are stored in the log and in backups")
    return file


@_acl_command(
    "ACL LOAD",
    arity=2,
    flags=_ADMIN,
    since="6.0.0",
    summary="Replace the users on all nodes with those in this node's aclfile.",
    complexity="O(N) with N the number of users",
)
async def acl_load(context: ServerContext, _argv: Argv) -> Reply:
    file = _file(context)

    def loaded(users: Mapping[str, User]) -> dict[str, User]:
        # Keep the default user if the file omits it. Redis resets it instead, which opens the server to everyone.
        return {name: user for name, user in users.items() if name == DEFAULT_NAME} | read_acl_file(file, users)

    await _change(context, loaded)
    return OK


@_acl_command(
    "ACL SAVE",
    arity=2,
    flags=_ADMIN,
    since="6.0.0",
    summary="Write the users to this node's aclfile.",
    complexity="O(N) with N the number of users",
)
async def acl_save(context: ServerContext, _argv: Argv) -> Reply:
    await context.node.acl_replicator.write_on_thread(write_acl_file, _file(context), _effective_users(context))
    return OK


# ---------------------------------------------------------------- ACL LOG and audit log
@_acl_command(
    "ACL LOG",
    arity=-2,
    flags=_ADMIN,
    since="6.0.0",
    syntax="[count | RESET]",
    summary="List this node's recent ACL denials, newest first.",
    complexity="O(N) with N the number of entries",
)
def acl_log(context: ServerContext, argv: Argv) -> Reply:
    check_max_one_argument(argv)
    recent, now = context.node.access.audit_log.recent, context.node.clock.monotonic()
    if argv[-1].upper() == b"RESET":
        recent.clear()
        return OK
    count = max(0, parse_int(argv[2])) if len(argv) > 2 else 10
    return [
        {
            b"count": entry.count,
            b"reason": entry.reason.encode(),
            b"context": entry.context.encode(),
            b"object": entry.what,
            b"username": entry.user.encode(),
            b"age-seconds": round(now - entry.last, 3),
            b"client-info": entry.client.encode(),
            b"entry-id": entry.number,
            b"timestamp-created": entry.created_ms,
            b"timestamp-last-updated": entry.updated_ms,
        }
        for entry in list(reversed(recent.values()))[:count]
    ]


@command(
    "RAFT.AUDIT",
    arity=-2,
    flags=_ADMIN,
    group="raft",
    since="raftkv 0.1.0",
    scope="server",
    syntax="<CHANGES | REFUSALS> [count]",
    complexity="O(N) with N the number of records returned",
    summary="Return this node's latest audit records, oldest first: changes to users, members and settings, or denials.",
)
async def audit(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 3 or argv[1].upper() not in {b"CHANGES", b"REFUSALS"}:
        raise syntax_error()
    count = parse_int(argv[2], "count must be 1 or more", low=1) if len(argv) > 2 else 100
    try:
        found = await context.node.access.audit_log.read(
            "changes" if argv[1].upper() == b"CHANGES" else "refusals", count
        )
    except OSError as error:
        raise CommandError(f"the audit log cannot be read: {error}") from None
    return [flat_text(item) for item in found]


@command(
    "RAFT.SECRETS",
    arity=1,
    flags=_ADMIN,
    group="raft",
    since="raftkv 0.2.0",
    scope="server",
    summary="Reload this node's secret files, and return fingerprints of the accepted passwords and peer secrets, the primary first.",
)
async def reload_secrets(context: ServerContext, _argv: Argv) -> Reply:
    node_secrets = context.node.access.secrets
    await node_secrets.reload()
    found = {b"password": node_secrets.password.values, b"peer_secret": node_secrets.peer_secret.values}
    return await asyncio.to_thread(
        lambda: {name: [fingerprint(value).encode() for value in values] for name, values in found.items()}
    )


declare_help("ACL", "server", "6.0.0")
