"""Holds a connection's replies while one of them is a refusal, and replaces the refusals.

The commands of a request are applied together, so all those for one slot are refused, or none is. The connection starts
nothing more, and once its requests in flight have completed, each refused slot gets one verdict for all its commands.
Requests then run again one at a time, each with its refused commands only. That keeps the order within every slot.
Consecutive session requests run again together, as they did at first.

A slot can thaw between two requests that were in flight together. The refused commands then cannot be repeated without
reordering, so they fail. A request whose session has stored the refusal is redirected even then, and its client decides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Protocol

from raftkv import fast
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import BusyError, CommandError, InvariantError, RaftKVError
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import Client, PendingRequest, is_stored, slot_of_reply
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.redirector import Redirected, Verdicts
from raftkv.store.slots import key_slot


class HoldingConnection(Redirected, Protocol):
    """The interface that :class:`HeldReplies` needs from its connection."""

    node: ConnectionHost
    client: Client


class HeldRequest(PendingRequest):
    """A request whose encoded replies stay with it until its connection sends them."""

    __slots__ = ("counts", "reply")

    reply: bytes | None

    @property
    def reply_count(self) -> int:
        """The number of replies. If :attr:`group` is set, the last is the group's."""
        return self.count if self.group is None else 1


@dataclass(slots=True)
class _Outcome:
    """The replies of one request."""

    request: HeldRequest
    commands: list[Argv]
    replies: list[bytes]
    refused: dict[int, int] = field(default_factory=dict)
    """The slot of each reply that is still a refusal, by position."""

    @property
    def in_session(self) -> bool:
        return self.request.group is not None and self.request.group.run is not None

    @property
    def is_stored(self) -> bool:
        """Whether a session has stored the refusal, so that the request cannot run again."""
        return self.in_session and is_stored(self.replies[-1])


class HeldReplies:
    """The requests of one connection, from the first refusal until all their replies are final."""

    def __init__(
        self,
        connection: HoldingConnection,
        requests: Sequence[HeldRequest],
        submit: Callable[[PendingRequest], None],
        release: Callable[[], None],
    ) -> None:
        """``submit`` starts a request again. ``release`` is called when no refusal is left."""
        self._connection = connection
        self._redirector = connection.node.redirector
        self._requests = requests
        self._submit = submit
        self._release = release
        self._deadline = self._redirector.deadline()
        self._outcomes: list[_Outcome] = []
        self._repeated: list[_Outcome] = []

    def completed(self) -> None:
        """Continue after one of the requests has completed."""
        if self._connection.client.closing or any(request.reply is None for request in self._requests):
            return
        for outcome in self._repeated:
            _merge_repeated(outcome)
        self._outcomes = self._outcomes or [_outcome_of(request) for request in self._requests]
        self._fail_overtaken(self._repeated or self._outcomes)
        slots = {slot for outcome in self._outcomes for slot in outcome.refused.values()}
        if slots:
            self._redirector.resolve(self._connection, slots, self._deadline, self._decided)
        else:
            self._finish()

    def _fail_overtaken(self, together: list[_Outcome]) -> None:
        executed: set[int] = set()
        for outcome in reversed(together):
            if not outcome.is_stored:
                overtaken = executed.intersection(outcome.refused.values())
                self._replace(outcome, {slot: _overtaken_error(slot) for slot in overtaken})
            if outcome is not together[0]:
                executed.update(_executed_slots(outcome))

    def _decided(self, verdicts: Verdicts) -> None:
        if self._connection.client.closing:
            return
        for_session = partial(self._redirector.for_session, self._connection)
        for outcome in self._outcomes:
            for slot in outcome.refused.values() if outcome.is_stored else ():
                verdicts[slot] = for_session(slot, verdicts[slot])
        for outcome in self._outcomes:
            if outcome.in_session and not outcome.is_stored:
                self._replace(
                    outcome,
                    {slot: for_session(slot, verdicts[slot], stored=False) for slot in outcome.refused.values()},
                )
            else:
                self._replace(outcome, verdicts)
        refused = [outcome for outcome in self._outcomes if outcome.refused]
        # Each command of a session's pipeline is a request, and would otherwise wait for a turn of its own.
        self._repeated = [*takewhile(lambda outcome: outcome.in_session, refused)] or refused[:1]
        for outcome in self._repeated:
            outcome.request.reply = None
        for outcome in self._repeated:
            self._repeat(outcome)
        if not refused:
            self._finish()

    def _repeat(self, outcome: _Outcome) -> None:
        """Run the refused commands of a request again. The statistics have counted them already."""
        request = outcome.request
        if request.group is None:
            request.parsed = commands = [outcome.commands[at] for at in outcome.refused]
            request.count, request.raw, request.counts = len(commands), encode_commands(commands), {}
        self._submit(request)

    def _replace(self, outcome: _Outcome, verdicts: Verdicts) -> None:
        for at, slot in [*outcome.refused.items()]:
            if (error := verdicts.get(slot)) is not None:
                self._connection.node.metrics.error(error.code)
                outcome.replies[at] = encode(error, 2)
                del outcome.refused[at]

    def _finish(self) -> None:
        client = self._connection.client
        for outcome in self._outcomes:
            outcome.request.reply = b"".join(outcome.replies)
            if client.tracking is not None:  # an invalidation may have overtaken the reply that it concerns
                keys = [key for argv in outcome.commands for key in keys_of(argv)]
                self._connection.node.tracking.read_elsewhere(client, keys)
        self._release()


def _split(request: HeldRequest) -> list[bytes]:
    replies = fast.split_replies(request.reply or b"", [1] * request.reply_count)
    if replies is None:
        raise InvariantError(f"a request did not get its {request.reply_count} replies")
    return replies


def _outcome_of(request: HeldRequest) -> _Outcome:
    replies = _split(request)
    refused = {at: slot for at, reply in enumerate(replies) if (slot := slot_of_reply(reply)) is not None}
    return _Outcome(request, request.commands, replies, refused)


def _merge_repeated(outcome: _Outcome) -> None:
    """Put the replies from running a request again in the place of its refusals."""
    replies = _split(outcome.request)[-len(outcome.refused) :]
    for at, reply in zip([*outcome.refused], replies, strict=True):
        outcome.replies[at] = reply
        if slot_of_reply(reply) is None:
            del outcome.refused[at]


def _executed_slots(outcome: _Outcome) -> Iterator[int]:
    """Yield the slots of the commands that were not refused."""
    refused = {*outcome.refused.values()}
    for argv in outcome.commands:
        slots = {*map(key_slot, keys_of(argv))}
        if len(slots) == 1 and slots.isdisjoint(refused):
            yield from slots


def keys_of(argv: Argv) -> list[bytes]:
    """Return the keys of a command, or none if it is malformed."""
    try:
        argv = unwrap_script(argv)
        return lookup(argv).keys_of(argv)
    except CommandError:
        return []


def _overtaken_error(slot: int) -> RaftKVError:
    return BusyError(f"slot {slot} was moving, and a retry would reorder this connection's commands; nothing was done")
