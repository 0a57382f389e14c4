"""Makes half of the simulated nodes run commands through the optimized fast path (:mod:`raftkv.fast`), and the others
through the general path. Any difference in the resulting state then shows up when the nodes' state digests are
compared.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.commands.registry import Context
from raftkv.errors import ProtocolError
from raftkv.machine.batch import Group, commands_in
from raftkv.machine.machine import GroupResult, StateMachine
from raftkv.machine.results import Requester
from raftkv.protocol.decoder import ReplyParser, ResponseError

REPLY_BYTES_MAX: Final = 1 << 30


class FastPathMachine(StateMachine):
    """A state machine that runs ordinary pipelined commands directly from their RESP bytes, through :mod:`raftkv.fast`
    where possible. The base class does so for transactions and session requests.
    """

    def _apply_plain(
        self, context: Context, group: Group, requests: Sequence[Requester] | None, needs_replies: bool
    ) -> GroupResult:
        if requests is not None or not needs_replies:
            return super()._apply_plain(context, group, requests, needs_replies)
        commands = commands_in(group)
        answered = self.runner.run_encoded(context, group.data, group.commands, 3, REPLY_BYTES_MAX)
        errors = (error for _, error in answered.errors)
        try:
            replies = ReplyParser().feed(answered.replies)
        except ProtocolError:
            # As in Redis, a script can return what hiredis refuses: a big number of letters, or an array as a key.
            if not any(argv[0].upper().startswith((b"EVAL", b"FCALL")) for argv in commands):
                raise
            return [answered.replies] * len(commands)
        return [next(errors) if isinstance(reply, ResponseError) else reply for reply in replies]


def machine_of(node_id: str, digest_interval: int) -> StateMachine:
    """Return a fast-path state machine for odd-numbered nodes, and the general one for the rest."""
    if int(node_id.rpartition("n")[2]) % 2:
        return FastPathMachine(digest_interval=digest_interval)
    machine = StateMachine(digest_interval=digest_interval)
    machine.runner.run_scalars = lambda *_: []  # type: ignore[method-assign]  # leaves every command to its handler
    machine._run_new_requests = lambda *_: []  # type: ignore[method-assign]  # likewise for session requests
    return machine
