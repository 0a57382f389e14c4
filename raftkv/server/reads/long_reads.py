"""Lets a long read finish in a forked child, while the node serves other clients.

Handlers announce large pieces of work (:meth:`Context.expect`). Once a read would take longer than a fork, the process
forks at that call. The child returns from it, finishes the request on the state as of the fork, and sends the result. The
parent unwinds the handler with :class:`Suspended`. So no work is repeated, and no handler has to be resumable.

A read changes nothing. If its child fails for any reason, it therefore runs again in the node's own process.
"""

from __future__ import annotations

import asyncio
import io
import math
import os
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

import msgspec

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Context
from raftkv.errors import CommandError, InternalError
from raftkv.fast import split_replies
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies, RowResults, encode_replies
from raftkv.platform.memory import faulted_bytes
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import SCRIPT_NAME, PendingRequest, has_refusal
from raftkv.server.runtime import ChildOutput, Component
from raftkv.server.telemetry import Metrics, contain
from raftkv.util.forked import STATUS_OTHER
from raftkv.vectors import indexing

CHILDREN_MAX: Final = 2
PATIENCE_S: Final = 0.01
FORK_S_PER_BYTE: Final = 0.04 / 2**30
"""A read is long if it exceeds the time for copying the page table by PATIENCE_S."""
STEP_S: Final = 5e-9
"""Half of a step's nominal time, because the prices of work are upper bounds."""
ALLOWANCE_BYTES_MIN: Final = 32 * 1024 * 1024
CHILD_S_MAX: Final = 60.0
"""A child may have inherited a lock that a library's thread was holding."""
_CHECK_S: Final = 0.02
_CHUNK_BYTES: Final = 256 * 1024
_T = TypeVar("_T")


class Ram(Protocol):
    """The bytes that the node may use, and those that it does."""

    available: int
    resident_bytes: int


class CursorTable(Protocol):
    """The node's search cursors, of which a child has a copy."""

    def export(self, numbers: tuple[int, ...]) -> bytes: ...
    def adopt(self, exported: bytes) -> tuple[int, ...]: ...


class _Summary(NamedTuple):
    """What a child sends after the replies."""

    commands: int
    """How many its request had in the end. A pipeline may have been cut (:mod:`.pacing`)."""
    size: int
    """The size of the replies, which are left out if they exceed the client's limit."""
    misses: int
    has_errors: bool
    is_early: bool
    """Whether it saw a key as expired before the log had reached that time (:mod:`.gates`)."""
    cursors: bytes


class Finished(NamedTuple):
    """What a child has found."""

    replies: bytes
    summary: _Summary
    cursors: tuple[int, ...]

    def results(self, request: PendingRequest) -> tuple[RowResults, int]:
        """Return what :meth:`Runner.run_rows` would, except that the replies to a transaction are encoded."""
        replies, summary = self.replies, self.summary
        if request.group is not None:
            return [[*map(Raw, split_replies(replies, [1] * request.count) or ())]], summary.misses
        errors = request.find_errors(replies).errors if summary.has_errors else ()
        return [EncodedReplies(replies, summary.size, summary.misses, errors)], summary.misses


Outcome: TypeAlias = Finished | float
"""A number means that the read must run again, and multiplies the time after which it forks."""
FIRST_RUN: Final = 1.0
FORK_AT_ONCE: Final = 0.0
NEVER_FORK: Final = math.inf


class Suspended(BaseException):
    """Unwinds a read that continues in ``child``, or that must wait for its turn to have one."""

    def __init__(self, child: ChildOutput | None) -> None:
        super().__init__()
        self.child = child


class LongReads(Component):
    """The children that finish reads, and the reads that wait for one."""

    def __init__(self, machine: StateMachine, ram: Ram, cursors: CursorTable, metrics: Metrics) -> None:
        self._machine, self._ram, self._cursors, self._metrics = machine, ram, cursors, metrics
        self._children: dict[ChildOutput, tuple[asyncio.Task[None], int]] = {}
        """Each with the task that receives its result, and the :func:`faulted_bytes` at which it is killed."""
        self._waiting: dict[PendingRequest, Callable[[Outcome], None]] = {}
        self._running = b"", 0.0, NEVER_FORK, False
        """The commands of the current read, its start time, its patience and whether it may fork."""
        self._parent: ChildOutput | None = None
        """Set only in a child."""
        self._searched = 0

    @property
    def is_child(self) -> bool:
        return self._parent is not None

    def step(self) -> None:
        for child, (_, bytes_max) in self._children.items():
            if faulted_bytes() > bytes_max:
                child.kill()

    async def stop(self) -> None:
        for child, (task, _) in self._children.items():
            task.cancel()
            child.kill()

    def run(
        self,
        context: Context,
        request: PendingRequest,
        raw: bytes,
        patience: float,
        read: Callable[..., _T],
        *args: int,
        may_fork: bool = True,
    ) -> _T:
        """Call ``read``, which runs the row ``raw`` of a request. Raises Suspended, which must go to :meth:`follow`.

        Without ``may_fork``, it may run several rows. After Suspended, the caller then runs the unfinished ones singly.
        """
        self._running, context.give_way = (raw, time.monotonic(), patience, may_fork), self._give_way
        found: _T | None = None
        try:
            return (found := read(*args))
        finally:
            context.give_way = None
            if self._parent is not None:
                self._parent.send("a long read", partial(self._serialize, context, request, found))

    def _give_way(self, context: Context, steps: int) -> None:
        (raw, started, patience, may_fork), ram = self._running, self._ram
        if time.monotonic() - started + steps * STEP_S < patience * (PATIENCE_S + ram.resident_bytes * FORK_S_PER_BYTE):
            return
        context.give_way = None
        # Scripts report to this node's ACL log and monitors, and SCRIPT KILL must reach them.
        if self._allowance() < ALLOWANCE_BYTES_MIN or _has_script(raw):
            self._metrics.long_reads["blocking"] += 1
            return
        if not may_fork or len(self._children) >= CHILDREN_MAX:
            raise Suspended(None)
        try:
            child = ChildOutput()
        except OSError:
            self._metrics.long_reads["blocking"] += 1
            return
        if not child.is_this_process:
            context.rng.seed(context.rng.getrandbits(128))  # or the next read would repeat the child's draws
            raise Suspended(child)
        self._parent, self._searched = child, len(indexing.searched)
        signal.signal(signal.SIGALRM, partial(_exit_beyond, self._allowance(), started + CHILD_S_MAX))
        signal.setitimer(signal.ITIMER_REAL, _CHECK_S, _CHECK_S)

    def _allowance(self) -> int:
        """Return the bytes that each side of a fork may add. A snapshot may need a whole copy at the same time."""
        return (self._ram.available - 2 * self._ram.resident_bytes) // (2 * CHILDREN_MAX)

    def _serialize(self, context: Context, request: PendingRequest, found: Any) -> Iterator[bytes]:
        """Yield the replies, their summary and their length."""
        # Only the node can report an exception, build an index or start a graph.
        if found is None or context.awaited_index is not None or len(indexing.searched) > self._searched:
            os._exit(STATUS_OTHER)
        (result,), misses = ([found], found.misses) if type(found) is EncodedReplies else found
        if type(result) is bytes:
            result = EncodedReplies(result, len(result))
        elif request.group is not None:
            result = encode_replies(request.commands, result, request.proto, request.max_reply_bytes)
            if not result.replies or has_refusal(result):  # a transaction's sender handles these only as values
                os._exit(STATUS_OTHER)
        if any(isinstance(error, InternalError) for _, error in result.errors):  # an eventual database has caught it
            os._exit(STATUS_OTHER)
        is_early = context.keyspace.observed_expiry_ms > self._machine.stamp_ms
        cursors = self._cursors.export(context.opened_cursors)
        yield result.replies
        yield encode_msgpack(_Summary(request.count, result.size, misses, bool(result.errors), is_early, cursors))
        yield len(result.replies).to_bytes(8)

    def follow(self, request: PendingRequest, child: ChildOutput | None, done: Callable[[Outcome], None]) -> None:
        """Call ``done`` once a suspended read can go on."""
        if child is None:
            self._waiting[request] = done
        else:
            task = asyncio.get_running_loop().create_task(self._finish(child, done))
            self._children[child] = task, faulted_bytes() + self._allowance()

    async def _finish(self, child: ChildOutput, done: Callable[[Outcome], None]) -> None:
        outcome: Outcome = NEVER_FORK
        with contain("read"), child:
            outcome = await self._receive(child)
        del self._children[child]
        self._metrics.long_reads["forked" if isinstance(outcome, Finished) else "blocking"] += 1
        for request in sorted(self._waiting, key=_has_hung_up):
            if len(self._children) < CHILDREN_MAX:
                with contain("read"):
                    self._waiting.pop(request)(FORK_AT_ONCE)
        with contain("read"):
            done(outcome)

    async def _receive(self, child: ChildOutput) -> Outcome:
        received = io.BytesIO()  # which gives its buffer up without a copy
        try:
            while chunk := await child.read(_CHUNK_BYTES):
                received.write(chunk)
            received.seek(-8, os.SEEK_END)
            received.seek(length := int.from_bytes(received.read()))
            summary = msgspec.msgpack.decode(received.read()[:-8], type=_Summary)
            received.truncate(length)
            return Finished(received.getvalue(), summary, self._cursors.adopt(summary.cursors))
        except (OSError, CommandError):
            return NEVER_FORK


def _has_script(raw: bytes) -> bool:
    commands = parse_commands(raw) if SCRIPT_NAME.search(raw) else ()
    return any(unwrap_script(argv)[0].upper() in SCRIPTS for argv in commands)


def _has_hung_up(request: PendingRequest) -> bool:
    """Such a client has probably given up, but one that has only half-closed its connection needs the reply."""
    recipient = None if request.sender is None else request.sender.recipient
    return recipient is not None and not recipient.is_listening


def _exit_beyond(bytes_max: int, deadline: float, *_signal: object) -> None:
    if faulted_bytes() > bytes_max or time.monotonic() > deadline:
        os._exit(STATUS_OTHER)
