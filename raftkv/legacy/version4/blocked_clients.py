"""Retries of blocking commands, which could deliver an element twice."""

from __future__ import annotations

from raftkv.commands.registry import Context
from raftkv.legacy import amends, replaces
from raftkv.machine.batch import SessionRequest
from raftkv.machine.blocked_clients import BlockedClients, BlockedCommand
from raftkv.rules import Rule


@amends(BlockedClients._join_attempts)
def _replace_attempt(
    newer: Rule, clients: BlockedClients, context: Context, blocked: BlockedCommand, attempts: list[BlockedCommand]
) -> None:
    # A new leader may log a version 4 entry after version 5 ones. Which of several attempts comes first is not
    # replicated state, so none of them may be singled out.
    if len(attempts) > 1:
        newer(clients, context, blocked, attempts)
        return
    clients._unregister(attempts[0])
    if blocked.reply is None:
        clients._replace_in_queues(blocked)


@replaces(BlockedClients._detach_from_session)
def _skip(*_args: object) -> None:
    """An attempt that did not deliver a stored reply removed it from the session."""


@replaces(BlockedClients._allow_retry)
def _always_allow_retry(clients: BlockedClients, _context: Context, run: SessionRequest, **_outcome: bool) -> None:
    clients._sessions.discard_reply(run)
