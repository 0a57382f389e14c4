"""Holds a connection's replies while one of them is a refusal, and replaces the refusals.

Once a command is refused, so are the later ones for its slot in the same log entry. The connection starts nothing more,
and once its requests in flight have completed, each refused slot gets one verdict for all its commands. Those that may
then run again do so in their order, and all later reads run again with them, so that none is older than an earlier one.

A slot can become free between two entries. A read that has overtaken a refused one runs again with it. A write cannot be
taken back, so the refused command fails instead; if its session has stored the refusal, it is redirected and its client
decides. That takes an aborted move, because a shard with locks logs a connection's writes in flight as one entry
(:meth:`Connection._run_backlog`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from raftkv import fast
from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, InvariantError, RaftKVError
from raftkv.fast.plain import READ
from raftkv.machine.results import NOT_RUN
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.slots import SlotOf
from raftkv.server.client_state import Client, is_stored, slot_of_reply
from raftkv.server.connections.host import ConnectionHost, ReadPath, WritePath
from raftkv.server.connections.keys import keys_of, slots_in
from raftkv.server.connections.redirector import Redirected, Verdicts
from raftkv.server.connections.reply_queue import NO_KIND, PendingPipeline, ReplyQueue


class HoldingConnection(Redirected, Protocol):
    """The interface that :class:`HeldReplies` needs from its connection."""

    node: ConnectionHost
    client: Client
    replies: ReplyQueue
    reader: ReadPath
    writer: WritePath

    @property
    def slot_of(self) -> SlotOf: ...


@dataclass(slots=True)
class _Outcome:
    """The replies of one request."""

    request: PendingPipeline
    commands: list[Argv]
    replies: list[bytes]
    refused: dict[int, int] = field(default_factory=dict)
    """The slot of each reply that is still a refusal, by position."""
    failed: set[int] = field(default_factory=set)
    """The positions of the refusals that have been replaced by errors."""

    @property
    def in_session(self) -> bool:
        return self.request.group is not None and self.request.group.run is not None

    def is_stored(self, at: int) -> bool:
        """Return whether a session has stored a refusal, so that its command cannot run again."""
        return self.in_session and is_stored(self.replies[at])

    def commands_at(self, at: int) -> list[Argv]:
        """Return the commands that a reply stands for. The last reply of a transaction stands for all."""
        if len(self.replies) == len(self.commands):
            return [self.commands[at]]
        return self.commands if at == len(self.replies) - 1 else []


class HeldReplies:
    """The requests of one connection, from the first refusal until all their replies are final."""

    def __init__(self, connection: HoldingConnection) -> None:
        """Make the connection's queue send no replies and take no requests until no refusal is left."""
        self._connection = connection
        self._redirector = connection.node.redirector
        self._requests = queue = connection.replies
        self._reads = queue.kind == READ
        self._submit = connection.reader.add if self._reads else connection.writer.submit
        self._deadline = self._redirector.deadline()
        self._outcomes: list[_Outcome] = []
        self._repeated: list[_Outcome] = []
        queue.held, queue.kind = self._completed, NO_KIND

    def _completed(self) -> None:
        """Continue after one of the requests has completed."""
        if self._connection.client.closing or any(request.reply is None for request in self._requests):
            return
        for outcome in self._repeated:
            _merge_repeated(outcome)
        self._outcomes = self._outcomes or [_outcome_of(request) for request in self._requests]
        self._handle_overtaking()
        slots = {slot for outcome in self._outcomes for slot in outcome.refused.values()}
        if slots:
            commands = [argv for item, at, _ in self._to_repeat() for argv in item.commands_at(at)]
            self._redirector.resolve(self._connection, slots, self._deadline, self._decided, commands)
        else:
            self._finish()

    def _to_repeat(self) -> Iterator[tuple[_Outcome, int, int]]:
        """Yield the position of each refusal, and of each reply that is repeated with one, and the refused slot."""
        slot = None
        for outcome in self._outcomes:
            for at, reply in enumerate(outcome.replies):
                slot = outcome.refused.get(at, slot)
                follows = at not in outcome.failed and (self._reads or reply == NOT_RUN)
                if slot is not None and (at in outcome.refused or follows):
                    yield outcome, at, slot

    def _handle_overtaking(self) -> None:
        waiting: defaultdict[int, list[tuple[_Outcome, int]]] = defaultdict(list)
        slot_of = self._connection.slot_of
        for outcome in self._outcomes:
            for at in range(len(outcome.replies)):
                if at in outcome.refused:
                    if not outcome.is_stored(at):
                        waiting[outcome.refused[at]].append((outcome, at))
                elif not waiting or at in outcome.failed or outcome.replies[at] == NOT_RUN:
                    continue
                elif (slot := _slot_of(outcome.commands_at(at), slot_of)) in waiting:
                    if self._reads:
                        outcome.refused[at] = slot
                    else:
                        for earlier, position in waiting.pop(slot):
                            self._fail(earlier, position, _overtaken_error(slot))

    def _decided(self, verdicts: Verdicts) -> None:
        connection = self._connection
        if connection.client.closing:
            return
        for outcome in self._outcomes:
            for at, slot in outcome.refused.items():
                if outcome.is_stored(at):
                    verdicts[slot] = self._redirector.for_session(connection, slot, verdicts[slot])
        for outcome in self._outcomes:
            for at, slot in [*outcome.refused.items()]:
                error = verdicts[slot]
                if outcome.in_session and not outcome.is_stored(at):
                    error = self._redirector.for_session(connection, slot, error, stored=False)
                if error is not None:
                    self._fail(outcome, at, error)
        for outcome, at, slot in self._to_repeat() if self._reads else ():
            outcome.refused[at] = slot
        refused = [outcome for outcome in self._outcomes if outcome.refused]
        # One at a time, each request would wait for a turn of its own.
        is_order_kept = self._reads or connection.node.machine.transactions.locks.are_in_use
        self._repeated = refused if is_order_kept else refused[:1]
        for outcome in self._repeated:
            outcome.request.reply = None
        for outcome in self._repeated:
            self._repeat(outcome)
        if not refused:
            self._finish()

    def _repeat(self, outcome: _Outcome) -> None:
        """Run the refused commands of a request again. The statistics have counted them already.

        The request may change only now: the verdict followed a read barrier, so this node has applied it as it was.
        """
        request = outcome.request
        if request.group is None:
            request.parsed = commands = [outcome.commands[at] for at in sorted(outcome.refused)]
            request.count, request.raw, request.counts = len(commands), encode_commands(commands), {}
        self._submit(request)

    def _fail(self, outcome: _Outcome, at: int, error: RaftKVError) -> None:
        self._connection.node.metrics.error(error.code)
        outcome.replies[at] = encode(error, 2)
        outcome.failed.add(at)
        del outcome.refused[at]

    def _finish(self) -> None:
        client = self._connection.client
        for outcome in self._outcomes:
            outcome.request.reply = b"".join(outcome.replies)
            if client.tracking is not None:  # an invalidation may have overtaken the reply that it concerns
                keys = [key for argv in outcome.commands for key in keys_of(argv)]
                self._connection.node.tracking.read_elsewhere(client, keys)
        self._requests.held = None
        self._requests.send_ready()


def _split(request: PendingPipeline) -> list[bytes]:
    replies = fast.split_replies(request.reply or b"", [1] * request.reply_count)
    if replies is None:
        raise InvariantError(f"a request did not get its {request.reply_count} replies")
    return replies


def _refusals(replies: list[bytes]) -> dict[int, int]:
    return {at: slot for at, reply in enumerate(replies) if (slot := slot_of_reply(reply)) is not None}


def _outcome_of(request: PendingPipeline) -> _Outcome:
    replies = _split(request)
    return _Outcome(request, request.commands, replies, _refusals(replies))


def _merge_repeated(outcome: _Outcome) -> None:
    """Put the replies from running a request again in the place of its refusals."""
    replies = _split(outcome.request)
    if outcome.request.group is not None:  # it was sent whole
        outcome.replies, outcome.refused, outcome.failed = replies, _refusals(replies), set()
        return
    for at, reply in zip(sorted(outcome.refused), replies, strict=True):
        outcome.replies[at] = reply
        if (slot := slot_of_reply(reply)) is None:
            del outcome.refused[at]
        else:
            outcome.refused[at] = slot


def _slot_of(commands: Sequence[Argv], slot_of: SlotOf) -> int:
    """Return the slot of commands, or -1 unless they have exactly one."""
    slots = slots_in(commands, slot_of)
    return slots.pop() if len(slots) == 1 else -1


def _overtaken_error(slot: int) -> RaftKVError:
    return BusyError(
        f"slot {slot} was moving or locked, and a retry would reorder this connection's commands; nothing was done"
    )
