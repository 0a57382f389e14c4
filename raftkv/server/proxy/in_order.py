"""Runs one client's parsed commands so that they take effect in the order sent.

A *stretch* is a run of consecutive commands for one shard. The shard stops at a command that it refuses, so a stretch
is one exchange, and the next begins when it has ended. Many short stretches share a transaction across shards instead.
If that is refused, as for full memory or by a hook, it is halved until each command gets its own reply.

Once a command has failed because its shard or key is unavailable, the later ones are not run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import groupby, islice, takewhile
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, Command
from raftkv.commands.scripts.script_slot import needs_other_slots
from raftkv.commands.slots import writes_prefix
from raftkv.commands.sorting import reads_other_slots
from raftkv.errors import BusyError, NodeStoppedError, NoLeaderError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.fast import split_replies
from raftkv.machine.packed import pack
from raftkv.machine.results import NOT_RUN
from raftkv.machine.stepper import SCRIPT_ABORTED
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.slots import PlacedPrefixes, SlotOf
from raftkv.server.client_state import LINEARIZABLE, SOCKET_BYTES, Client, PendingRequest, ResolvedCommand, resolve
from raftkv.server.commands.slots import orders_pipelines
from raftkv.server.connections import can_reach_any_key, transact
from raftkv.server.proxy.collected import Replies
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.router import MOVED, Router, keys_in
from raftkv.server.proxy.spanning import Handler, eventual_handler, spanning_handler
from raftkv.server.telemetry import containment

STRETCHES_MAX: Final = 4
"""Up to this many stretches run one after another. That costs about as much as a transaction, and takes no lock."""
UNPACKED_MAX: Final = 64
"""How many commands share a transaction, and with it their locks and their time limit, if they cannot be packed."""
HELD_BACK: Final = encode(
    BusyError("an earlier command of this pipeline has failed, so this one did not run; send it again"), 2
)
INTERNAL_ERROR: Final = UnknownOutcomeError("internal error: the command may have run; see the server log")
_UNAVAILABLE: Final = tuple(
    f"-{error.code} ".encode() for error in (BusyError, NodeStoppedError, NoLeaderError, UnknownOutcomeError)
)
_IN_DOUBT: Final = tuple(f"-{error.code} ".encode() for error in (PartialError, UnknownOutcomeError))


def keeps_order(router: Router, sender: Sender, *, writes: bool) -> bool:
    """Return whether a pipeline is ordered across slots. Reads that may be stale have no order to keep."""
    context = sender.context
    needs_order = (writes or context.consistency == LINEARIZABLE) and not router.is_eventual(context.db)
    return needs_order and orders_pipelines(router.node.machine.cluster_version)


def stretches_in(shards: Iterable[int]) -> list[int]:
    """Return the lengths of the stretches, given each command's shard. It ends after one more than STRETCHES_MAX."""
    return [len([*same]) for _, same in islice(groupby(shards), STRETCHES_MAX + 1)]


def is_refused(reply: bytes) -> bool:
    """Return whether a reply stands for a command that is still to run."""
    return reply.startswith(MOVED) or reply == NOT_RUN or needs_other_slots(reply)


def is_unavailable(reply: bytes) -> bool:
    """Return whether a reply is an error that holds back the rest of its pipeline."""
    return reply.startswith(_UNAVAILABLE) and reply != NOT_RUN


def did_nothing(error: bytes) -> bool:
    """Return whether the commands of a transaction that got this error are to be tried again, separately."""
    return not error.startswith(_IN_DOUBT) and SCRIPT_ABORTED.encode() not in error


def spans_slots(router: Router, database: int, argv: Argv) -> bool:
    """Return whether the keys that a command names in a linearizable database make it a transaction."""
    slot_of, placed = router.placement[database], router.placement.prefixes_in(database)
    return _Step(argv, slot_of, placed, None, reaches_any_key=False).spans_slots


async def run_parsed(router: Router, sender: Sender, commands: list[Argv], client: Client | None = None) -> list[bytes]:
    """Run any data commands. No shard sees those of a transaction whole, so this node accounts for them as commands of
    ``client``.
    """
    return await Pipeline(router, sender, commands, client).run(Replies(router.collected, len(commands)), 0)


async def complete_with(
    router: Router, request: PendingRequest, replies: Awaitable[list[bytes]], done: Callable[[], None], *, writes: bool
) -> None:
    """Complete one client's request once it has its replies, and call ``done``."""
    try:
        data = b"".join(await replies)
    except Exception as error:  # noqa: BLE001 -- fails this request only
        containment.handle("command", error)
        request.fail(INTERNAL_ERROR)
    else:
        complete(router, request, data, writes=writes)
    done()


def complete(router: Router, request: PendingRequest, replies: bytes, *, writes: bool) -> None:
    """Complete one client's request. The large replies to writes are not evicted, as they cannot be asked for again."""
    if writes and len(replies) > SOCKET_BYTES and request.client and request.client.recipient:
        router.node.clients.spool.protect(request.client.recipient)
    request.complete_raw(replies)


class Pipeline:
    """One client's commands."""

    def __init__(self, router: Router, sender: Sender, commands: list[Argv], client: Client | None) -> None:
        self._router, self._client = router, client
        db = sender.context.db
        self._is_eventual = router.is_eventual(db)
        eventual = partial(eventual_handler, router, db) if self._is_eventual else None
        reaches_any_key = can_reach_any_key(router.node.machine.cluster_version)
        slot_of, placed = router.placement_in(db)[db], router.placement.prefixes_in(db)
        self._steps = [_Step(argv, slot_of, placed, eventual, reaches_any_key=reaches_any_key) for argv in commands]
        writes = any(step.writes for step in self._steps)
        self._is_ordered = len(commands) > 1 and keeps_order(router, sender, writes=writes)
        consistency = LINEARIZABLE if self._is_ordered else sender.context.consistency
        self._sender = sender.but(shared=False, consistency=consistency)

    async def run(self, replies: Replies, sent: int) -> list[bytes]:
        """Return the final replies, given those to the first ``sent`` commands, which may be refusals."""
        steps = self._steps
        with closing(replies):
            for turn in self._in_turns([*self._unfinished(replies, range(sent)), *range(sent, len(steps))]):
                if not self._may_continue(replies, turn):
                    continue
                if not self._is_eventual:
                    await self._router.scripts.share([steps[at].argv for at in turn], is_coordinated=False)
                if self._is_alone(turn[0]):
                    replies.put(turn, [await self._run_alone(steps[turn[0]])])
                elif self._is_ordered:
                    await self._run_in_order(replies, turn)
                else:
                    await self._run_at_once(replies, turn)
            return await replies.take()

    def _unfinished(self, replies: Replies, sent: Sequence[int]) -> list[int]:
        """Return the commands that are still to run. A read that has overtaken a refused one is among them."""
        refused = [at for at in sent if is_refused(replies.items[at])]
        for at in refused:
            self._router.moved_slot(replies.items[at])
        if refused and self._is_ordered and not any(self._steps[at].writes for at in sent):
            return [at for at in sent if at >= refused[0]]
        return refused

    def _in_turns(self, pending: list[int]) -> Iterator[list[int]]:
        """Yield the commands that need nothing but their shard together, and each of the others alone. An EVAL begins
        a new turn after an EVALSHA, which must not find the copies of its script.
        """
        turn: list[int] = []
        calls_digest = False
        for at in pending:
            step = self._steps[at]
            if turn and (self._is_alone(at) or self._is_alone(turn[0]) or (calls_digest and step.name == b"EVAL")):
                yield turn
                turn, calls_digest = [], False
            turn.append(at)
            calls_digest |= step.name.startswith(b"EVALSHA") and not self._is_shared(step)
        if turn:
            yield turn

    def _is_alone(self, at: int) -> bool:
        """A script with keys in several slots can share a transaction. Other such commands would copy more values there."""
        step = self._steps[at]
        return step.handler is not None or (step.spans_slots and not (self._is_ordered and step.name in SCRIPTS))

    def _is_shared(self, step: _Step) -> bool:
        return len(step.argv) > 1 and self._router.scripts.is_shared(step.argv[1].lower())

    def _may_continue(self, replies: Replies, pending: list[int]) -> bool:
        """Prepare to run the ``pending`` commands, or else give them their replies and return False."""
        is_too_large = replies.size > self._router.node.settings.client_output_buffer_limit  # which disconnects
        if is_too_large or (self._is_ordered and pending[0] and is_unavailable(replies.items[pending[0] - 1])):
            replies.put(pending, [HELD_BACK] * len(pending))
            return False
        replies.hold()
        return True

    def _owner(self, at: int) -> int:
        return self._router.owner(self._sender.context.db, self._steps[at].slot)

    async def _run_in_order(self, replies: Replies, pending: list[int]) -> None:
        """The window of commands that are sent together shrinks with each refusal, and grows with each success."""
        items, window = replies.items, len(pending)
        while pending and self._may_continue(replies, pending):
            sent, has_left_slots = pending[:window], needs_other_slots(items[pending[0]])
            stretches = stretches_in(map(self._owner, takewhile(lambda at: not self._steps[at].spans_slots, sent)))
            if len(sent) > 1 and (has_left_slots or not 0 < len(stretches) <= STRETCHES_MAX):
                sent, has_run = await self._run_together(replies, sent, has_left_slots=has_left_slots)
                left = [] if has_run else sent
            elif len(sent := sent[: stretches[0] if stretches else 1]) > 1:
                left = await self._run_stretch(replies, sent)
            else:
                await self._run_at_once(replies, sent)
                left = []
            if left:
                has_advanced = len(left) < len(sent) or needs_other_slots(items[left[0]]) > has_left_slots
                window = window if has_advanced else len(sent) // 2
            elif window < len(pending) and not items[sent[-1]].startswith(b"-"):
                window *= 2
            pending = left + pending[len(sent) :]

    async def _run_stretch(self, replies: Replies, sent: list[int]) -> list[int]:
        """Run commands on their shard, and return those that are still to run."""
        steps = [self._steps[at] for at in sent]
        writes, commands = any(step.writes for step in steps), [step.argv for step in steps]
        sender = self._sender.but(in_order=writes)
        replies.put(sent, await self._router.ask(self._owner(sent[0]), sender, commands, writes=writes))
        return self._unfinished(replies, sent)

    async def _run_together(self, replies: Replies, sent: list[int], *, has_left_slots: bool) -> tuple[list[int], bool]:
        """Run the first commands as one transaction. Return them, and whether they have their replies."""
        node, context, steps = self._router.node, self._sender.context, self._steps
        commands, packed = [steps[at].authorized for at in sent], None
        plain = [*takewhile(lambda argv: unwrap_script(argv)[0].upper() not in SCRIPTS, commands)]
        if not has_left_slots and len(plain) >= min(len(sent), UNPACKED_MAX):
            packed = pack(
                encode_commands(plain), len(plain), context.proto, self._router.placement.prefixes_in(context.db)
            )
        commands = plain if packed else commands[:UNPACKED_MAX]
        sent, started = sent[: len(commands)], node.clock.monotonic()
        reply = await across_slots(
            self._router, self._sender, [packed] if packed else commands, is_multi=True, has_left_slots=has_left_slots
        )
        if reply.startswith(b"*"):
            replies.put(sent, split_replies(reply[reply.index(b"\n") + 1 :], [1] * len(sent)) or ())
            if self._client is not None:
                for argv in commands:
                    node.account.record_coordinated(self._client, context.db, argv, started)
        elif is_unavailable(reply) or not did_nothing(reply):
            replies.put(sent, [reply] * len(sent))
        else:
            return sent, False
        return sent, True

    async def _run_at_once(self, replies: Replies, sent: list[int]) -> None:
        """Run commands on their shards, which keeps the order only within a slot. Repeat those that need other slots."""
        steps, items = self._steps, replies.items
        if ordinary := [at for at in sent if not (steps[at].spans_slots or needs_other_slots(items[at]))]:
            commands, slots = [steps[at].argv for at in ordinary], [steps[at].slot for at in ordinary]
            writes = any(steps[at].writes for at in ordinary)
            replies.put(ordinary, await self._router.run(self._sender, commands, slots, writes=writes))
        for at in sent:
            if steps[at].spans_slots:
                replies.put([at], [await self._run_alone(steps[at])])
            elif needs_other_slots(items[at]):
                command = [steps[at].authorized]
                replies.put([at], [await across_slots(self._router, self._sender, command, has_left_slots=True)])

    async def _run_alone(self, step: _Step) -> bytes:
        """Run a command that needs several shards."""
        router, sender, started = self._router, self._sender, self._router.node.clock.monotonic()
        if step.handler is None:
            reply = await across_slots(router, sender, [step.authorized])
            if self._client is not None:
                router.node.account.record_coordinated(self._client, sender.context.db, step.authorized, started)
            return reply
        try:
            return encode(await step.handler(router, sender, step.argv), sender.context.proto)
        except RaftKVError as error:
            return encode(error, 2)


async def across_slots(
    router: Router, sender: Sender, commands: list[Argv], *, is_multi: bool = False, has_left_slots: bool = False
) -> bytes:
    """Run commands as a transaction, and return its encoded reply or error."""
    node, context = router.node, sender.context
    await router.scripts.share(commands)
    try:
        return await transact(
            node,
            sender.user,
            context.db,
            context.proto,
            commands,
            branch=context.branch,
            is_multi=is_multi,
            has_left_slots=has_left_slots,
        )
    except RaftKVError as error:
        return encode(error, 2)


class _Step:
    """A parsed command, and how to route it. An invalid one goes to this node's shard, which reports the error."""

    __slots__ = ("argv", "authorized", "handler", "name", "slot", "spans_slots", "writes")

    def __init__(
        self,
        argv: Argv,
        slot_of: SlotOf,
        placed: PlacedPrefixes,
        eventual: Callable[[Command, set[int]], Handler | None] | None,
        *,
        reaches_any_key: bool,
    ) -> None:
        self.authorized = argv
        self.argv = script = unwrap_script(argv)  # the shard attaches the user's permissions itself
        self.name = script[0].upper()
        self.handler: Handler | None = None
        self.slot: int | None = None
        self.writes = self.spans_slots = False
        if isinstance(resolved := resolve(script), ResolvedCommand):
            keys = keys_in(resolved.command, script)
            self.slot, self.writes = next(map(slot_of, keys), None), resolved.command.write
            if eventual is not None:
                self.handler = eventual(resolved.command, {*map(slot_of, keys)})
                return
            self.handler = spanning_handler(resolved.command.full_name, eventual=False)
            spans_slots = any(slot_of(key) != self.slot for key in keys) or writes_prefix(resolved.command, script)
            if reaches_any_key:
                spans_slots = spans_slots or reads_other_slots(resolved.command, script, placed)
            if spans_slots:
                self.spans_slots, self.handler = True, None
