"""Keeps requests that need a higher cluster version out of the log, without affecting the requests around them.

A transaction is refused as a whole. In a pipeline only the commands that are too new get the error; the others run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftkv.commands.registry import TABLE
from raftkv.errors import BusyError, RaftKVError
from raftkv.fast import scan
from raftkv.machine.batch import MODES, WAITING, Group, commands_in
from raftkv.machine.vocabulary import Need, command_need, group_need
from raftkv.machine.waiting import ASK
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.clients import Ticket
from raftkv.versions import LATEST


def screen(ticket: Ticket, version: int, refusal: Callable[[Need], RaftKVError]) -> Ticket | None:
    """Return the part of ``request`` that cluster version ``version`` allows.

    If nothing is allowed, complete the request with errors and return None.
    """
    if version == LATEST:
        return ticket
    if ticket.group is not None:
        need = group_need(ticket.group, ticket.parsed or ())
        if need.version <= version:
            return ticket
        _refuse_group(ticket, ticket.group, refusal(need))
        return None
    if _names_suffice(ticket, version):
        return ticket
    needs = map(command_need, ticket.commands)
    refused = {place: refusal(need) for place, need in enumerate(needs) if need.version > version}
    if not refused:
        return ticket
    if len(refused) < ticket.count:
        return _Remainder(ticket, refused)
    ticket.answer(list(refused.values()))
    return None


def unscreened(ticket: Ticket) -> Ticket:
    """Return the request as it was before :func:`screen`, to retry it with another leader."""
    return ticket.whole if isinstance(ticket, _Remainder) else ticket


def _names_suffice(ticket: Ticket, version: int) -> bool:
    """Whether the fast path's count of command names shows that all are allowed, which saves parsing them."""
    if ticket.parsed is not None or ticket.raw is None:
        return False
    names = ticket.counts
    if names is None and (found := scan(ticket.raw, len(ticket.raw))) is not None:
        names = found[2]
    return names is not None and all(TABLE[name.upper()].version <= version for name in names)


def _refuse_group(ticket: Ticket, group: Group, error: RaftKVError) -> None:
    if group.kind == WAITING and commands_in(group)[0][0] != ASK:
        ticket.answer([0])  # no client can be blocked yet, and the cleanup after one is retried until it succeeds
    elif group.kind == MODES:
        ticket.fail(BusyError(error.message))  # the node retries, and succeeds after the upgrade
    else:
        ticket.fail(error)


class _Remainder(Ticket):
    """The allowed commands of a pipeline. Their replies are merged with the refusals of the others."""

    __slots__ = ("_refused", "client", "whole")

    def __init__(self, whole: Ticket, refused: dict[int, RaftKVError]) -> None:
        kept = [argv for place, argv in enumerate(whole.commands) if place not in refused]
        super().__init__(kept, encode_commands(kept), whole.database)
        self.whole = whole
        self.client = whole.client
        self._refused = refused

    @property
    def proto(self) -> int:
        return self.whole.proto

    def later(self) -> Iterable[Ticket]:
        return self.whole.later()

    def answer(self, replies: Sequence[Reply]) -> None:
        rest = iter(replies)
        self.whole.answer([self._refused[at] if at in self._refused else next(rest) for at in range(self.whole.count)])

    def answer_raw(self, replies: bytes) -> None:
        parts, start = [], 0
        for place in range(self.whole.count):
            if place in self._refused:
                parts.append(encode(self._refused[place], self.proto))
            else:
                end = _reply_end(replies, start)
                parts.append(replies[start:end])
                start = end
        self.whole.answer_raw(b"".join(parts))

    def fail(self, error: RaftKVError) -> None:
        self.whole.fail(error)


def _reply_end(replies: bytes, at: int) -> int:
    """Where the RESP2 or RESP3 reply that starts at ``at`` ends."""
    pending = 1
    while pending:
        line_end = replies.index(b"\r\n", at)
        kind, line = replies[at : at + 1], replies[at + 1 : line_end]
        at = line_end + 2
        pending -= 1
        if kind in b"$=!" and line != b"-1":
            at += int(line) + 2
        elif kind in b"*~>%":
            pending += max(0, int(line)) * (2 if kind == b"%" else 1)
    return at
