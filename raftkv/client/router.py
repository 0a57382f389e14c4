"""Sends each request of one operation to its shard, without I/O.

A session belongs to one shard, so three rules keep a write exactly-once while its slot moves:

1. A request in doubt is retried at the shard of its session, whatever the map says (:meth:`Router._destination`).
2. The server looks up the session before it checks who owns the slot, so that retry finds any stored reply.
3. A shard that refuses the slot stores the refusal as the reply. Only that proves that no earlier attempt has run or
   ever will, and lets the request start anew in another session (:func:`raftkv.client.requests.is_stored_refusal`).

The shards of a pipeline work concurrently. Order is kept within a slot, but not between slots.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from random import Random
from typing import Final, TypeAlias

from raftkv.client.effects import Effect, Flow, Outcome, Wait, together
from raftkv.client.errors import CrossSlotError
from raftkv.client.key_slots import slot_of
from raftkv.client.read_tokens import ReadTokens
from raftkv.client.requests import Request, RequestKind
from raftkv.client.spanning import Part, merger_of
from raftkv.client.topology import READ_MAP, Shard, Topology
from raftkv.errors import BusyError, PartialError, RaftKVError

Attempt: TypeAlias = Callable[[Shard, Sequence[Request]], Generator[Effect, Outcome, list[Request]]]
"""Makes one exchange with a shard, and returns the requests that are not done. Fails them after the deadline."""

_ANY_DATABASE: Final = frozenset({b"FLUSHALL", b"SWAPDB", b"PUBSUB", b"SPUBLISH", b"RAFT.TOKEN"})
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

    def run(self, waiting: Sequence[Request]) -> Flow:
        """Run the requests until each is done. One that spans shards runs alone, after those before it."""
        while waiting:
            if (error := (yield from self.refresh())) is not None:
                for request in waiting:
                    request.reject(error)
                return
            if waiting[0].spans_shards:
                yield from self._span(waiting[0])
            elif len(waiting) == 1:
                yield from self._send(self._destination(waiting[0]), waiting)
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
        if request.slot is None:
            request.slot = slot_of(request.commands)
        if self._is_eventual(request):
            return self._topology.first
        if request.slot is not None:
            return self._topology.owner(request.slot)
        home = self._topology.home
        return home if home.has_slots or request.kind is not RequestKind.WRITE else self._topology.first

    def _is_eventual(self, request: Request) -> bool:
        return self._topology.eventual and request.commands[0][0].upper() not in _ANY_DATABASE

    def _destination(self, request: Request) -> Shard:
        shard, session = self.owner(request), request.session
        if session is not None and session.shard != shard.number:
            if request.in_doubt:
                return self._topology.shards[session.shard]
            request.leave_session()
        return shard

    def _by_shard(self, waiting: Sequence[Request]) -> dict[Shard, list[Request]]:
        """Group the requests that can be sent now. One waits while an earlier one of its slot goes to another shard."""
        groups: dict[Shard, list[Request]] = {}
        routes: dict[int | None, Shard | None] = {}
        for request in waiting:
            if request.spans_shards:
                break
            shard = self._destination(request)
            if request.slot is None and len(groups) > (shard in groups):
                break  # it may affect all shards, as FUNCTION LOAD does
            if routes.setdefault(request.slot, shard) is shard and routes.get(None, shard) is shard:
                groups.setdefault(shard, []).append(request)
            elif None in routes:
                break
            else:
                routes[request.slot] = None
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
        if self._is_eventual(request):
            request.spans_shards = False
        elif request.atomic:
            request.reject(
                CrossSlotError("CROSSSLOT a transaction runs on one shard; send commands for all keys on their own")
            )
        else:
            request.finish((yield from self._gather(request)))

    def _gather(self, request: Request) -> Generator[Effect, Outcome, object]:
        """Send parts of ``request`` to the shards until its merger has enough, and return the reply or the error."""
        topology, merger = self._topology, merger_of(request.commands[0], self._rng)
        shards = merger.next_shards(topology)
        while shards:
            parts = {shard: Part([merger.command()], request.kind) for shard in shards}
            if request.session is not None and request.in_doubt:  # it was sent before the cluster was known as sharded
                parts[topology.first].take_over(request)
            try:
                yield from together([self._complete(shard, part) for shard, part in parts.items()])
            finally:
                for part in parts.values():
                    part.release_sequence()
            errors = [part.reply for part in parts.values() if isinstance(part.reply, RaftKVError)]
            for shard, part in parts.items():
                if part.done and not isinstance(part.reply, RaftKVError):
                    merger.add(shard, part)
            if errors and request.kind is RequestKind.WRITE and merger.answered:
                return PartialError(f"the command has run on some shards, but not on all: {errors[0]}")
            if errors:
                return next((error for error in errors if not error.definite), errors[0])
            if merger.is_complete:
                break
            topology.doubt(merger.informant(topology), urgent=True)
            yield Wait(self._backoff_s())
            yield from self.refresh()
            shards = merger.next_shards(topology)
        return merger.result()

    def _complete(self, shard: Shard, part: Part) -> Flow:
        """Send ``part`` until it is done, or its shard turns out to be retired."""
        while not part.done:
            yield from self._send(shard, [part])
            yield from self.refresh()
            if shard.retired and not part.in_doubt:
                return


def keep_slot_order(chunk: Sequence[Request], moved: Sequence[Request]) -> list[Request]:
    """Handle the requests that overtook a redirected one of their slot, and return the requests that are not done.

    That happens if a move is aborted between two requests of one exchange. A read that overtook runs again. A write
    cannot be taken back, so the redirected request fails instead of running out of order.
    """
    refused, is_moved = defaultdict[int | None, list[Request]](list), set(moved)
    for request in chunk:
        if request in is_moved:
            refused[request.slot].append(request)
        elif request.done and refused.get(request.slot) and not isinstance(request.reply, RaftKVError):
            if request.kind is RequestKind.READ:
                request.done = False
                refused[request.slot].append(request)
                continue
            for earlier in refused.pop(request.slot):
                earlier.finish(BusyError("not run: its slot was about to move, and a later command for it has run"))
    return [request for request in chunk if not request.done]
