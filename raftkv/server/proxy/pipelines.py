"""Pipelines of data commands: split by shard, run in parallel, and merged in order.

The usual case takes no task and parses nothing. A request may be a shared batch, whose rows belong to different
clients, so that many unpipelined commands cost one exchange per shard. If anything unusual happens (a redirect, a
failure, a slow shard), the rows continue separately, and each waits only for its own shards.

A script goes to the shard of its declared keys. If it is rolled back there for using others, it runs again as a transaction
across shards. So nothing of its client may be in flight beside it, and the consecutive scripts of a pipeline share a
transaction from the start.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from functools import cache, partial
from itertools import groupby, islice
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, all_commands
from raftkv.commands.scripts.script_slot import NEEDS_OTHER_SLOTS_END, needs_other_slots
from raftkv.commands.slots import writes_prefix
from raftkv.commands.sorting import SORTS, reads_other_slots
from raftkv.errors import BusyError, RaftKVError, UnknownOutcomeError
from raftkv.fast import merge_replies, split_by_shard, split_replies
from raftkv.fast.plain_proxy import Part
from raftkv.machine.results import NOT_RUN
from raftkv.machine.stepper import SCRIPT_ABORTED
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.slots import SlotOf
from raftkv.server.client_state import (
    SMALL_BYTES,
    SOCKET_BYTES,
    Client,
    PendingRequest,
    ResolvedCommand,
    SharedBatch,
    resolve,
)
from raftkv.server.connections import can_reach_any_key, transact
from raftkv.server.proxy.collected import CollectedReplies, Replies
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.exchange import Exchange, lost
from raftkv.server.proxy.router import EVENTUAL_SHARD, MOVED, Router, each_reply, keys_in
from raftkv.server.proxy.spanning import Handler, spanning_handler
from raftkv.server.proxy.upstream import SCRIPT_NAME, TOO_LARGE
from raftkv.server.telemetry import contain, containment

STRAGGLER_S: Final = 0.1
"""How long the clients of a shared batch wait for a shard that only others need."""
IN_TURN_S: Final = 2.0
"""How long the reads of a failed batch are repeated one by one. The rest then start together, as their shard may be down."""
SCRIPTS_TOGETHER_MAX: Final = 64
"""How many scripts of a pipeline share a transaction, and with it their locks and their time limit."""
_UNKNOWN: Final = f"-{UnknownOutcomeError.code} ".encode()


@cache
def key_positions() -> dict[bytes, int]:
    """Return the table for :func:`raftkv.fast.split_by_shard`."""
    table = dict.fromkeys(SCRIPTS, -2)
    for item in all_commands():
        first, last, step = item.keys
        if item.scope == "data" and first and last >= -1 and item.key_finder is None and item.name not in SORTS:
            table[item.name.encode()] = first | step << 8 | max(last, 0) << 16
    return table


class Scatter:
    """One request on its way through the shards."""

    __slots__ = (
        "_answers",
        "_done",
        "_errors",
        "_held_bytes",
        "_missing",
        "_order",
        "_parts",
        "_request",
        "_router",
        "_rows",
        "_sender",
        "_timer",
        "_writes",
    )

    _order: bytes
    _parts: list[Part]

    def __init__(
        self, router: Router, sender: Sender, request: PendingRequest, done: Callable[[], None], *, writes: bool
    ) -> None:
        """``done`` is called after a request of a single client has been completed."""
        self._router, self._sender, self._request, self._done, self._writes = router, sender, request, done, writes
        self._timer: asyncio.TimerHandle | None = None
        self._rows: list[_Row] | None = None
        """The unfinished rows, once they continue separately."""
        self._held_bytes = 0
        self._errors: dict[int, RaftKVError] = {}
        """Why a part was not answered in full."""

    def start(self) -> None:
        """Send the commands."""
        router, request, sender = self._router, self._request, self._sender
        raw = request.raw or encode_commands(request.commands)
        found = self._split(raw, request.count)
        if found is None or not router.scripts.are_shared(raw) or _has_pipelined_script(request, raw):
            self._start_rows()
            return
        if router.is_eventual(sender.context.db):
            found = bytes(2 * request.count), [(EVENTUAL_SHARD, raw, request.count)]
        self._order, self._parts = found
        self._missing = len(self._parts)
        self._answers: list[bytes | None] = [None] * self._missing
        if self._missing > 1 and len(request.rows) > 1:
            self._timer = asyncio.get_running_loop().call_later(STRAGGLER_S, self._continue_rows)
        for index, (shard, data, count) in enumerate(self._parts):
            exchange = router.new_exchange(shard, sender, data, count, writes=self._writes)
            if not exchange.try_start(partial(self._answered, index)):
                router.spawn(self._continue(index, exchange))

    def _split(self, raw: bytes, count: int) -> tuple[bytes, list[Part]] | None:
        placed = self._router.placement.prefixes_in(self._sender.context.db)
        return split_by_shard(raw, count, self._router.owners, key_positions(), placed)

    def _start_rows(self) -> None:
        """Handle a request with a command whose keys only its declaration can find, or are not in one slot, or with a script
        that must be copied first.
        """
        router, request, alone = self._router, self._request, self._sender.but(shared=False)
        if not isinstance(request, SharedBatch):
            self._finish_later(request, run_parsed(router, alone, request.commands, request.client))
            return
        plain = []
        for at, (row, raw, size) in enumerate(zip(request.split(), request.rows, request.sizes, strict=True)):
            is_plain = self._split(raw, size) and router.scripts.are_shared(raw)
            if is_plain and not (size > 1 and SCRIPT_NAME.search(raw)):
                plain.append(at)
            else:
                self._finish_later(row, run_parsed(router, alone, row.commands, row.client))
        if plain:  # they keep the benefit of their batch
            Scatter(router, self._sender, request.select(plain), self._done, writes=self._writes).start()

    def _answered(self, index: int, exchange: Exchange) -> None:
        if exchange.outcome is None:
            self._router.spawn(self._continue(index, exchange))
            return
        (replies, error), collected, fits = exchange.outcome, self._router.collected, True
        if (size := self._held_bytes + len(replies)) > SMALL_BYTES:
            collected.release(self)
            if collected.is_too_large(size) and not (self._writes and self._sender.context.shared):
                replies, error = b"", lost(self._parts[index][0], TOO_LARGE, writes=self._writes)
            fits = self._missing == 1 or collected.hold(self, size)
        self._held_bytes += len(replies)
        if error is not None:
            self._errors[index] = error
        self._store(index, replies, fits=fits)

    async def _continue(self, index: int, exchange: Exchange) -> None:
        await exchange.run()
        self._answered(index, exchange)

    def _store(self, index: int, replies: bytes, *, fits: bool) -> None:
        answers = self._answers
        answers[index] = replies
        self._missing -= 1
        is_refused = MOVED in replies or NOT_RUN in replies or NEEDS_OTHER_SLOTS_END in replies
        if not fits or self._errors or self._rows is not None or is_refused:
            self._continue_rows()
        elif not self._missing:
            if self._timer is not None:
                self._timer.cancel()
            merged = replies if len(answers) == 1 else merge_replies(self._order, answers)  # type: ignore[arg-type]  # all have arrived
            assert merged is not None, "each part has one reply for each command"
            self._request.complete_raw(merged)
            self._done()

    # ------------------------------------------------------------ row by row
    @contain("reply")
    def _continue_rows(self) -> None:
        """Finish the rows whose shards have all answered."""
        collected = self._router.collected
        collected.release(self)
        if self._rows is None:
            if self._timer is not None:
                self._timer.cancel()
            order = iter(array("H", self._order))
            self._rows = [_Row(row, [*islice(order, row.count)], collected) for row in self._request.split()]
        for index, data in enumerate(self._answers):
            if data is not None:
                self._answers[index] = None
                self._distribute(self._rows, index, data)
        ready = [row for row in self._rows if not row.awaited]
        self._rows = [row for row in self._rows if row.awaited]
        for row in self._rows:
            row.replies.hold()
        failed = []
        for row in ready:
            row.replies.close()
            if self._may_succeed_alone(row):
                failed.append(row.request)
            else:
                self._finish_row(row)
        if failed:
            self._router.spawn(self._repeat_alone(failed))

    def _may_succeed_alone(self, row: _Row) -> bool:
        """Return whether a read may have failed only because of the size of the other replies in its batch."""
        if self._writes or not self._sender.context.shared:
            return False
        replies = row.replies.items
        return any(isinstance(error, BusyError) and encode(error, 2) in replies for error in self._errors.values())

    async def _repeat_alone(self, requests: list[PendingRequest]) -> None:
        loop, sender = asyncio.get_running_loop(), self._sender.but(shared=False)
        deadline = loop.time() + IN_TURN_S
        for request in requests:
            done = loop.create_future()
            Scatter(self._router, sender, request, partial(done.set_result, None), writes=False).start()
            await asyncio.wait([done], timeout=max(deadline - loop.time(), 0))

    def _distribute(self, rows: list[_Row], index: int, data: bytes) -> None:
        replies = iter(each_reply(data, self._parts[index][2], self._errors.get(index)))
        for row in rows:
            row.fill(index, replies)

    def _finish_row(self, row: _Row) -> None:
        router, request, replies = self._router, row.request, row.replies.items
        is_refused = any(reply.startswith(MOVED) or needs_other_slots(reply) for reply in replies)
        if not row.replies.is_in_memory or NOT_RUN in replies or is_refused:
            sender, commands = self._sender.but(shared=False), request.commands
            followed = router.follow(sender, commands, row.replies, writes=self._writes)
            self._finish_later(request, _with_any_keys(router, sender, commands, followed))
        else:
            request.complete_raw(b"".join(replies))
            self._done()

    def _finish_later(self, request: PendingRequest, replies: Awaitable[list[bytes]]) -> None:
        async def finish() -> None:
            try:
                data = b"".join(await replies)
            except Exception as error:  # noqa: BLE001 -- fails this request only
                containment.handle("command", error)
                request.fail(UnknownOutcomeError("internal error: the command may have run; see the server log"))
            else:
                if self._writes and len(data) > SOCKET_BYTES and request.client and request.client.recipient:
                    self._router.node.clients.spool.protect(request.client.recipient)
                request.complete_raw(data)
            self._done()

        self._router.spawn(finish())


def _has_pipelined_script(request: PendingRequest, raw: bytes) -> bool:
    if request.count == len(request.sizes) or not SCRIPT_NAME.search(raw):
        return False
    return not request.is_shared or any(
        size > 1 and SCRIPT_NAME.search(row) for row, size in zip(request.rows, request.sizes, strict=True)
    )


class _Row:
    """One client's commands, and their replies so far."""

    __slots__ = ("_parts", "awaited", "replies", "request")

    def __init__(self, request: PendingRequest, parts: list[int], collected: CollectedReplies) -> None:
        self.request = request
        self._parts = parts
        self.awaited = set(parts)
        self.replies = Replies(collected, len(parts))

    def fill(self, part: int, replies: Iterator[bytes]) -> None:
        """Take this row's share from the replies of a part."""
        if part in self.awaited:
            self.awaited.remove(part)
            indexes = [at for at, own in enumerate(self._parts) if own == part]
            self.replies.put(indexes, [*islice(replies, len(indexes))])


async def run_parsed(router: Router, sender: Sender, commands: list[Argv], client: Client | None = None) -> list[bytes]:
    """Run any data commands. One without a key, a script, or one with keys in several slots waits for those before it,
    and those after it wait for it. No shard sees the latter whole, so this node accounts for them as commands of ``client``.
    """
    if not (eventual := router.is_eventual(sender.context.db)):
        await router.scripts.share(commands, is_coordinated=False)
    reaches_any_key = can_reach_any_key(router.node.machine.cluster_version)
    slot_of = router.placement[sender.context.db]
    steps = [_Step(argv, slot_of, eventual=eventual, reaches_any_key=reaches_any_key) for argv in commands]
    at = 0
    with closing(Replies(router.collected, len(steps))) as replies:
        for same in _in_turns(steps):
            replies.hold()
            replies.put(range(at, at + len(same)), await _run_steps(router, sender, same, client))
            at += len(same)
            if replies.size > router.node.settings.client_output_buffer_limit:
                break  # completing the request disconnects its client
        return await replies.take()


def _in_turns(steps: list[_Step]) -> Iterator[list[_Step]]:
    """Yield the steps that can run together."""
    for kind, group in groupby(steps, lambda step: None if step.is_script else (step.handler, step.slot is None)):
        same = [*group]
        size = SCRIPTS_TOGETHER_MAX if kind is None else len(same) if kind[0] is None else 1
        yield from (same[at : at + size] for at in range(0, len(same), size))


async def _run_steps(router: Router, sender: Sender, steps: list[_Step], client: Client | None) -> list[bytes]:
    handler, argv, started = steps[0].handler, steps[0].argv, router.node.clock.monotonic()
    if steps[0].is_script and len(steps) > 1:
        return await _run_scripts(router, sender, steps, client)
    if handler is None:
        argvs, slots = [step.argv for step in steps], [step.slot for step in steps]
        replies = router.run(sender, argvs, slots, writes=any(step.writes for step in steps))
        return await _with_any_keys(router, sender, [step.authorized for step in steps], replies)
    try:
        reply = await handler(router, sender, argv)
        if handler is not _across_slots:
            reply = encode(reply, sender.context.proto)
    except RaftKVError as error:
        reply = encode(error, 2)
    if handler is _across_slots and client is not None:
        router.node.account.record_coordinated(client, sender.context.db, argv, started)
    return [reply]


async def _run_scripts(router: Router, sender: Sender, steps: list[_Step], client: Client | None) -> list[bytes]:
    """Run scripts as one transaction. If that is refused, run them one by one, so that each gets its own reply."""
    node, context, commands = router.node, sender.context, [step.authorized for step in steps]
    await router.scripts.share(commands)
    started = node.clock.monotonic()
    try:
        reply = await transact(node, sender.user, context.db, context.proto, commands, is_multi=True)
    except RaftKVError as error:
        return [encode(error, 2)] * len(steps)
    if reply.startswith(b"*"):
        if client is not None:
            for argv in commands:
                node.account.record_coordinated(client, context.db, argv, started)
        return split_replies(reply[reply.index(b"\n") + 1 :], [1] * len(steps)) or []
    if reply.startswith(_UNKNOWN) or SCRIPT_ABORTED.encode() in reply:  # it may have committed, or was killed
        return [reply] * len(steps)
    return [(await _run_steps(router, sender, [step], client))[0] for step in steps]


async def _with_any_keys(
    router: Router, sender: Sender, commands: list[Argv], pending: Awaitable[list[bytes]]
) -> list[bytes]:
    """Return the replies of a shard, unless it has rolled back a script that must run across shards."""
    replies = await pending
    if len(replies) > 1 or not needs_other_slots(replies[0]) or unwrap_script(commands[0])[0].upper() not in SCRIPTS:
        return replies
    try:
        return [await _across_slots(router, sender, commands[0], has_left_slots=True)]
    except RaftKVError as error:
        return [encode(error, 2)]


class _Step:
    """A parsed command, and how to route it. An invalid one goes to this node's shard, which reports the error."""

    __slots__ = ("argv", "authorized", "handler", "is_script", "slot", "writes")

    def __init__(self, argv: Argv, slot_of: SlotOf, *, eventual: bool, reaches_any_key: bool) -> None:
        self.authorized = argv
        self.argv = script = unwrap_script(argv)  # the shard attaches the user's permissions itself
        self.handler: Handler | None = None
        self.slot: int | None = None
        self.writes = self.is_script = False
        if isinstance(resolved := resolve(script), ResolvedCommand):
            self.handler = spanning_handler(resolved.command.full_name, eventual=eventual)
            keys = keys_in(resolved.command, script)
            self.slot, self.writes = next(map(slot_of, keys), None), resolved.command.write
            spans_slots = any(slot_of(key) != self.slot for key in keys) or writes_prefix(resolved.command, script)
            if reaches_any_key and not eventual:
                self.is_script = script[0].upper() in SCRIPTS
                spans_slots = spans_slots or reads_other_slots(resolved.command, script)
            if spans_slots and not eventual:
                self.argv, self.handler = argv, _across_slots


async def _across_slots(router: Router, sender: Sender, argv: Argv, *, has_left_slots: bool = False) -> bytes:
    """Unlike other handlers, return the encoded reply. Marking it as Raw would copy it."""
    context = sender.context
    await router.scripts.share([argv])
    return await transact(router.node, sender.user, context.db, context.proto, [argv], has_left_slots=has_left_slots)
