"""Sends each request of one operation to its shard, without I/O.

The rules of :mod:`raftkv.routing.delivery` keep a write exactly-once while its slot moves.

A request with keys in several slots is a transaction across shards, which the node that receives it coordinates. The
shard of the session logs the decision, so the same rules apply as long as that shard has any of the keys.

The shards of a pipeline work concurrently. Order is kept for each key, but not between keys.

A script goes to the shard of its declared keys, and again as a transaction across shards if it is rolled back there for
using others. So it runs alone, and the consecutive scripts of a pipeline share a transaction from the start.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from itertools import chain, count, takewhile
from random import Random
from typing import Final, TypeAlias

from raftkv.client.command_table import WRITE_ALL_SHARDS
from raftkv.client.effects import Effect, Flow, Outcome, Wait, together
from raftkv.client.errors import CrossSlotError, ResponseError, typed_error
from raftkv.client.key_slots import keys_of
from raftkv.client.kinds import KILLS, full_name
from raftkv.client.legacy.version9_spanning import MERGED, gather
from raftkv.client.read_tokens import ReadTokens
from raftkv.client.requests import Request, RequestKind
from raftkv.client.topology import READ_MAP, Shard, Topology
from raftkv.errors import BusyError, RaftKVError
from raftkv.routing.delivery import Failure

Attempt: TypeAlias = Callable[[Shard, Sequence[Request]], Generator[Effect, Outcome, list[Request]]]
"""Makes one exchange with a shard, and returns the requests that are not done. Fails them after the deadline."""

NOT_IN_TRANSACTION: Final = (
    "CROSSSLOT a transaction can hold a command for all keys only when every shard has cluster version 10"
)
SCRIPTS_TOGETHER_MAX: Final = 64
_ABORTED: Final = "was aborted by SCRIPT KILL"
_ANY_DATABASE: Final = frozenset({b"PUBSUB", b"SPUBLISH", b"RAFT.TOKEN"})
"""The routed commands that do not depend on the selected database."""


class Router:
    """Runs the requests of one operation on a sharded cluster."""

    def __init__(
        self, topology: Topology, tokens: ReadTokens, rng: Random, attempt: Attempt, backoff_s: Callable[[], float]
    ) -> None:
        self._topology = topology
        self._tokens = tokens
        self._rng = rng
        self._attempt = attempt
        self._backoff_s = backoff_s

    def run(self, requests: Sequence[Request]) -> Flow:
        """Run the requests until each is done. One that may need several shards runs alone, after those before it."""
        yield from self._run(requests)
        last = requests[-1] if requests else None  # repeating an earlier one would change the order
        if last is not None and isinstance(last.reply, ResponseError) and last.reply.code == "NOSCRIPT":
            yield from self._find_script(last)

    def _run(self, waiting: Sequence[Request]) -> Flow:
        while waiting:
            if (error := (yield from self.refresh())) is not None:
                for request in waiting:
                    request.reject(error)
                return
            for request in waiting:
                request.place(self._topology.slot_of)
            if waiting[0].spans_shards:
                yield from self._span(waiting[0])
            elif len(waiting) > 1 and len(scripts := [*takewhile(self._may_join, waiting[:SCRIPTS_TOGETHER_MAX])]) > 1:
                yield from self._run_scripts(scripts)
            elif self._runs_alone(waiting[0]) or len(waiting) == 1:
                yield from self._send(self._destination(waiting[0]), waiting[:1])
            else:
                yield from together([self._send(*group) for group in self._by_shard(waiting).items()])
            waiting = [request for request in waiting if not request.done]

    def refresh(self) -> Generator[Effect, Outcome, RaftKVError | None]:
        """Read the map again if that is due. Return an error if there is no map at all, and none can be read."""
        while (source := self._topology.start_refresh()) is not None:
            request = Request([READ_MAP], RequestKind.READ)
            yield from self._attempt(source, [request])
            if isinstance(request.reply, dict):
                self._topology.load(source.nodes.leader or "", request.reply)
            if self._topology.has_map:
                break
            if isinstance(request.reply, RaftKVError):
                return request.reply
            yield Wait(self._backoff_s())
        return None

    def owner(self, request: Request) -> Shard:
        """Return the shard that serves ``request`` according to the map."""
        if self._is_eventual(request):
            return self._topology.first
        if len(slots := request.slots) == 1:
            return self._topology.owner(*slots)
        if slots:  # shards are locked in ascending order, so the last one can lock and decide in one log entry
            return max(map(self._topology.owner, slots), key=lambda shard: shard.number)
        if request.is_script and (slot := dict(self._topology.placed).get(b"")) is not None:  # its database is placed
            return self._topology.owner(slot)
        home = self._topology.home
        return home if home.has_slots or request.kind is not RequestKind.WRITE else self._topology.first

    def _runs_alone(self, request: Request) -> bool:
        """Return whether ``request`` may need several shards, and if its keys are the reason, mark it so.

        One in doubt is repeated as it was sent. If that was before the cluster was sharded, its session may have stored
        CROSSSLOT, which must not pass for the transaction's reply.
        """
        finds_keys = request.finds_keys and self._topology.has_transactions and not self._is_eventual(request)
        is_coordinated = request.crosses_slots or (finds_keys and not request.is_script)
        if is_coordinated and not request.in_doubt and not self._is_eventual(request):
            request.whole_keyspace = True
        return request.spans_shards or request.whole_keyspace or request.crosses_slots or finds_keys

    def _may_join(self, request: Request) -> bool:
        is_new = request.session is None and not request.in_doubt and request.kind is RequestKind.WRITE
        is_sharded = self._topology.has_transactions and not self._is_eventual(request)
        return is_new and request.is_script and request.finds_keys and is_sharded

    def _run_scripts(self, scripts: Sequence[Request]) -> Flow:
        """Run scripts as one transaction. If that is refused, run them one by one, so that each gets its own reply."""
        joined = Request([item.commands[0] for item in scripts], RequestKind.WRITE, atomic=True, whole_keyspace=True)
        try:
            yield from self._run([joined])
        finally:
            joined.release_sequence()
        reply = joined.reply
        for at, request in enumerate(scripts):
            if isinstance(reply, list):
                own = reply[at]
                request.finish(typed_error(own, request.sole_command) if isinstance(own, ResponseError) else own)
            elif isinstance(reply, ResponseError) and reply.definite and _ABORTED not in reply.message:
                yield from self._run([request])
            else:
                request.finish(reply)

    def _is_eventual(self, request: Request) -> bool:
        return self._topology.eventual and request.commands[0][0].upper() not in _ANY_DATABASE

    def _destination(self, request: Request) -> Shard:
        shard, session = self.owner(request), request.session
        if session is None or session.shard == shard.number or request.start_anew_after(Failure.DECLINED):
            return shard
        return self._topology.shards[session.shard]

    def _by_shard(self, waiting: Sequence[Request]) -> dict[Shard, list[Request]]:
        """Group the requests that can be sent now. One waits while an earlier one of its slot goes to another shard."""
        groups: dict[Shard, list[Request]] = {}
        routes: dict[int | None, Shard | None] = {}
        for request in waiting:
            if self._runs_alone(request):
                break
            shard, slot = self._destination(request), next(iter(request.slots), None)
            if slot is None and len(groups) > (shard in groups):
                break  # it may affect all shards, as FUNCTION LOAD does
            if routes.setdefault(slot, shard) is shard and routes.get(None, shard) is shard:
                groups.setdefault(shard, []).append(request)
            elif None in routes:
                break
            else:
                routes[slot] = None
        return groups

    def _send(self, shard: Shard, waiting: Sequence[Request]) -> Flow:
        """Send requests to one shard until they are done, or until a setback calls their route into question."""
        setbacks = shard.setbacks
        if self._tokens.needs_barrier(shard.number) and waiting[0].kind is RequestKind.READ:
            generation, barrier = self._tokens.generation, Request([[b"RAFT.TOKEN"]], RequestKind.READ)
            yield from self._attempt(shard, [barrier])
            if isinstance(barrier.reply, bytes):
                self._tokens.passed_barrier(generation, barrier.reply)
        while waiting and shard.setbacks == setbacks:
            waiting = yield from self._attempt(shard, waiting)

    # ---------------------------------------------------------------- commands that span shards
    def _span(self, request: Request) -> Flow:
        if self._is_eventual(request) and (request.atomic or full_name(request.commands[0]) not in KILLS):
            request.spans_shards = False
        elif request.atomic or request.commands[0][0].upper() in WRITE_ALL_SHARDS:
            yield from self._span_atomically(request)
        else:
            reply = yield from self._ask_any_shard(request.commands[0], request.kind)
            if not (isinstance(reply, RaftKVError) and reply.code == "CROSSSLOT"):
                request.finish(reply)
            elif request.commands[0][0].upper() in MERGED:
                request.finish((yield from self._gather(request)))
            else:  # a node of an earlier release answers for its own shard
                request.spans_shards = False

    def _ask_any_shard(self, argv: Sequence[bytes], kind: RequestKind) -> Generator[Effect, Outcome, object]:
        """Have a node run a command that is harmless to repeat as the proxy would, and return the reply or the error.

        The home shard comes first. FT.CURSOR goes there too, so a search stays there.
        """
        topology = self._topology
        request = Request([argv], RequestKind.READ if kind is RequestKind.WRITE else kind, whole_keyspace=True)
        for turn in count():
            others = [shard for shard in topology.active() if shard is not topology.home]
            shards = [topology.home] if argv[0].upper().startswith(b"FT.") else [topology.home, *others]
            yield from self._send(shards[turn % len(shards)], [request])
            if request.done:
                break
            if (turn + 1) % len(shards) == 0:  # no sooner, as the shard that has just failed might be asked
                yield from self.refresh()
        return request.reply

    def _span_atomically(self, request: Request) -> Flow:
        """Make a flush, or a transaction with a command for all keys, a transaction across shards."""
        if not self._topology.has_transactions:
            self._topology.doubt(self._topology.first, urgent=True)
            yield from self.refresh()
        if self._topology.has_transactions and not request.in_doubt:  # or else shard 0 may have run it alone
            request.spans_shards, request.whole_keyspace = False, True
        elif request.atomic:
            request.reject(CrossSlotError(NOT_IN_TRANSACTION))
        else:
            request.finish((yield from self._gather(request)))

    def _find_script(self, request: Request) -> Flow:
        """Run an EVALSHA again if another shard has its script, of which SCRIPT EXISTS gives every shard a copy."""
        argv = request.commands[0]
        if argv[0].upper().startswith(b"EVALSHA") and not self._is_eventual(request):
            exists = yield from self._ask_any_shard([b"SCRIPT", b"EXISTS", argv[1]], RequestKind.READ)
            if exists == [1]:
                request.leave_session()
                request.done = False
                yield from self._run([request])

    def _gather(self, request: Request) -> Generator[Effect, Outcome, object]:
        return gather(request, self._topology, self._rng, self._send, self.refresh, self._backoff_s)


def keep_key_order(chunk: Sequence[Request], moved: Sequence[Request]) -> list[Request]:
    """Handle the requests that overtook a redirected one with the same key, and return the requests that are not done.

    That happens if a move is aborted, or a lock released, between two requests of one exchange. A read that overtook runs
    again. A write cannot be taken back, so the redirected request fails instead of running out of order.
    """
    refused: dict[bytes, list[Request]] = {}
    is_moved = set(moved)
    for at, request in enumerate(chunk):  # it was sent before the cluster was known to be sharded, and may use any key
        if (
            request in is_moved
            and request.whole_keyspace
            and request.finds_keys
            and any(item.done for item in chunk[at:])
        ):
            is_moved.remove(request)
            request.finish(BusyError("not run: it needs keys of other slots, and a later command has run"))
    for request in chunk:
        keys = {key for argv in request.commands for key in keys_of(argv)}
        has_overtaken = request.done and not isinstance(request.reply, RaftKVError) and not keys.isdisjoint(refused)
        if request in is_moved or (has_overtaken and request.kind is RequestKind.READ):
            request.done = False
            for key in keys:
                refused.setdefault(key, []).append(request)
        elif has_overtaken:
            for earlier in chain.from_iterable(refused.pop(key, ()) for key in keys):
                earlier.finish(BusyError("not run: its key was locked or about to move, and a later command has run"))
    return [request for request in chunk if not request.done]
