"""The declaration of RAFT.GROUP. The state machine runs it (:mod:`raftkv.machine.nested_groups`)."""

from __future__ import annotations

from typing import Final

from raftkv.commands.events import no_events
from raftkv.commands.registry import Argv, Context, command
from raftkv.protocol.replies import Reply

GROUP: Final = b"RAFT.GROUP"
ALONE: Final = "ALONE"
"""The reply if nothing was done, and the client's commands must take the general path."""


@command(
    "RAFT.GROUP",
    arity=4,
    flags="logged internal admin noscript no_multi",
    group="raft",
    since="raftkv 0.3.0",
    version=11,
    keys=(1, 1, 1),
    events=no_events,
    syntax="key shard group",
    summary="Run a client's transaction or WATCH as one command of a batch. Only nodes may send it.",
    complexity="That of the commands",
)
def group(_ctx: Context, _argv: Argv) -> Reply:
    """Only a command that is not applied by itself gets here, such as one in an eventual database."""
    return ALONE
