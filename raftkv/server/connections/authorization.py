"""Checks a command against its user's ACL rules and attaches those rules to it, in one step.

Every route takes what it proposes from ``ResolvedCommand.authorized``, which exists only after this step. A route that
used the client's own words instead would fail, not run unrestricted: :func:`lacks_rights` stops a restricted user's
request as it leaves the connection, and apply refuses a HOOK.ADD without rights. Only the scripts of unrestricted users
carry none, so that they enter the log without being parsed.
"""

from __future__ import annotations

from raftkv.access.permissions import NEED_RIGHTS
from raftkv.access.scripts import as_unrestricted, wrap_script
from raftkv.machine.batch import WATCH
from raftkv.server.client_state import Client, PendingRequest, ResolvedCommand
from raftkv.server.connections.host import ConnectionHost


def authorize(node: ConnectionHost, client: Client, resolved: ResolvedCommand) -> None:
    """Set ``resolved.authorized`` from the user's current permissions. Raises AuthError if they forbid the command."""
    argv = resolved.argv
    node.access.check(client, resolved.command, argv)
    if client.rights is not None:
        if argv[0].upper() in NEED_RIGHTS:
            argv = wrap_script(argv, client.rights, node.access.caller_name(client))
    elif resolved.command.group == "hooks" and node.machine.shards.number is None:  # shard 0 may be of another version
        argv = as_unrestricted(argv, node.machine.cluster_version)
    resolved.authorized = argv


def lacks_rights(request: PendingRequest) -> bool:
    """Return whether a request holds a command that would run Lua code without restriction.

    A request that is not parsed needs no check, because ``PendingPipeline`` wraps its scripts when it is created.
    """
    if request.group is not None and request.group.kind == WATCH:  # its words are keys
        return False
    return any(argv[0].upper() in NEED_RIGHTS for argv in request.parsed or ())
