"""Tells a client who it is and what it may do, so that a user interface can hide what the ACL forbids."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from raftkv import __version__
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.routes.commands import runnable_commands
from raftkv.server.http_api.routing import route


class Branch(Struct):
    """A branch, and the number of the database that it was created from."""

    name: str
    parent: int


class Database(Struct, omit_defaults=True):
    """A database. Its name is from the setting databases."""

    number: int
    name: str | None
    mode: Literal["linearizable", "eventual"]
    branch: Annotated[Branch | None, Meta(description="The branch it holds, if the user may run BRANCH.LIST.")] = None


class Identity(Struct):
    """The user, and the node that serves the request."""

    user: str
    node: str
    version: str
    shard: Annotated[int | None, Meta(description="The node's shard, or null if the cluster has no shards.")]
    members: list[str]
    faults: Annotated[bool, Meta(description="Whether the setting faults is on.")]
    databases: list[Database]
    commands: Annotated[list[str], Meta(description="The commands that the user may run, with at least some keys.")]


@route("GET", "/whoami")
async def who_am_i(caller: Caller) -> Identity:
    """Describe the user and the node. It works without a leader."""
    names = {number: name for name, number in caller.database_names.items()}
    eventual = caller.eventual_databases()
    branches = {
        one.database: Branch(one.name.decode(errors="backslashreplace"), one.parent) for one in caller.branches()
    }
    return Identity(
        user=caller.user.encode(errors="backslashreplace").decode(),
        node=caller.node_id,
        version=__version__,
        shard=caller.shard,
        members=caller.members(),
        faults=caller.settings.faults,
        databases=[
            Database(
                number, names.get(number), "eventual" if number in eventual else "linearizable", branches.get(number)
            )
            for number in range(caller.database_count)
        ],
        commands=[command.full_name for command in runnable_commands() if caller.may_run(command)],
    )
