"""Cuts and heals links anywhere in the cluster, by running FAULT on the members concerned."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from raftkv.commands.registry import Argv
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import Strict

MEMBER_TIMEOUT_S: Final = 3.0
DURATION_MS_MAX: Final = 24 * 3600 * 1000


class NewCut(Strict):
    """The links to cut. A cut blocks both directions."""

    node: str
    peer: Annotated[str, Meta(description="The other end of the link. By default, all peers.")] | None = None
    duration_ms: Annotated[int, Meta(ge=1, le=DURATION_MS_MAX, description="By default, until healed.")] | None = None


class Links(Strict):
    """The links to heal."""

    node: Annotated[str, Meta(description="Only the links of this member.")] | None = None
    peer: Annotated[str, Meta(description="Only the link between node and this member.")] | None = None


class Cut(Struct):
    """A link that ``node`` has cut."""

    node: str
    peer: str
    remaining_ms: Annotated[int | None, Meta(description="Null if the cut lasts until it is healed.")]


class Outcome(Struct):
    """The members on which a request failed. It took effect on the others."""

    errors: Annotated[dict[str, str], Meta(description="The reason, by member id.")]


class Cuts(Outcome):
    """The cuts of all members that replied."""

    cuts: list[Cut]


def require_faults(caller: Caller) -> None:
    """Raise ProblemError unless the serving node allows fault injection."""
    if not caller.settings.faults:
        raise ProblemError("DISABLED", "fault injection is off; start the nodes with the setting faults (--faults)")


@route("GET", "/faults", needs=("FAULT LIST",))
async def list_cuts(caller: Caller) -> Cuts:
    """List the cut links."""
    require_faults(caller)
    replies, errors = await _run_each(
        caller, {member: [b"FAULT", b"LIST"] for member in caller.members()}, writes=False
    )
    cuts = [
        Cut(member, peer.decode(), None if ms < 0 else ms)
        for member, reply in sorted(replies.items())
        for peer, ms in reply.items()
    ]
    return Cuts(errors, cuts)


@route("POST", "/faults", needs=("FAULT ADD *",))
async def add_cut(caller: Caller, body: NewCut) -> Outcome:
    """Cut one link, or all links of a member. Other cuts remain."""
    require_faults(caller)
    _check_members(caller, body.node, body.peer)
    duration = [] if body.duration_ms is None else [b"%d" % body.duration_ms]
    await _run(caller, body.node, [b"FAULT", b"ADD", (body.peer or "*").encode(), *duration], writes=True)
    return Outcome({})


@route("DELETE", "/faults")
async def heal_cuts(caller: Caller, query: Links) -> Outcome:
    """Heal all links, those of one member, or one link, whichever end cut them."""
    require_faults(caller)
    node, peer = query.node, query.peer
    _check_members(caller, node, peer)
    if node is None:
        commands = {member: [b"FAULT", b"HEAL"] for member in caller.members()}
    else:
        others = caller.members() if peer is None else [peer]
        commands = {member: [b"FAULT", b"REMOVE", node.encode()] for member in others}
        commands[node] = [b"FAULT", b"REMOVE", (peer or "*").encode()]
    caller.require(*commands.values())
    _, errors = await _run_each(caller, commands, writes=True)
    return Outcome(errors)


def _check_members(caller: Caller, node: str | None, peer: str | None) -> None:
    for name in (node, peer):
        if name is not None:
            caller.check_member(name)
    if peer is not None and node in {None, peer}:
        raise ProblemError("INVALID", "a link has two ends: node and peer must name different members")


async def _run(caller: Caller, member: str, argv: Argv, *, writes: bool) -> Any:
    connection = await caller.connect(member, timeout_s=MEMBER_TIMEOUT_S)
    return await connection.execute(argv, writes=writes)


async def _run_each(
    caller: Caller, commands: dict[str, Argv], *, writes: bool
) -> tuple[dict[str, Any], dict[str, str]]:
    """Run one command on each member. Return the replies and the errors, by member."""
    replies: dict[str, Any] = {}
    errors: dict[str, str] = {}

    async def run(member: str) -> None:
        try:
            replies[member] = await _run(caller, member, commands[member], writes=writes)
        except ProblemError as error:
            errors[member] = error.document().detail

    await asyncio.gather(*map(run, commands))
    return replies, errors
