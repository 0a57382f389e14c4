"""Sends each request of one operation to its shard, without I/O.

The rules of :mod:`raftkv.routing.delivery` keep a write exactly-once while its slot moves.

A request with keys in several slots is a transaction across shards, which the node that receives it coordinates. The
shard of the session logs the decision, so the same rules apply as long as that shard has any of the keys.

A pipeline takes effect in order. Its consecutive data commands are one transaction, RAFT.PIPELINE, which nothing can
overtake. If they change shards only a few times, each *stretch* for one shard is one, which needs no lock. A transaction
that is refused, as for full memory or by a hook, is halved until each command gets its own reply. Below cluster version
11, and for reads that may be stale, the shards work concurrently, and order is kept only for each key. A pipeline for an
unsharded cluster is sent as it is, after RAFT.KEYSPACE UNSHARDED, so that a node runs nothing behind a refusal, and
nothing once there are shards.

A command that is sent alone goes to the shard of its declared keys, and again as a transaction across shards if it is rolled
back there because a script or a hook needs others.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from itertools import chain, count, groupby, islice, takewhile
from random import Random
from typing import Final, TypeAlias

from raftkv.client.command_table import DATA_READS, DATA_WRITES, WRITE_ALL_SHARDS
from raftkv.client.effects import Effect, Flow, Outcome, Wait, together
from raftkv.client.errors import CrossSlotError, ResponseError, typed_error
from raftkv.client.key_slots import ONE_KEY_AT, SCRIPTS
from raftkv.client.kinds import KILLS, ORDINARY, full_name
from raftkv.client.legacy.version9_spanning import MERGED, gather
from raftkv.client.read_tokens import ReadTokens
from raftkv.client.requests import Request, RequestKind, pack
from raftkv.client.topology import READ_MAP, Shard, Topology
from raftkv.errors import AuthError, BusyError, RaftKVError
from raftkv.routing.delivery import Failure

Attempt: TypeAlias = Callable[[Shard, Sequence[Request]], Generator[Effect, Outcome, list[Request]]]
"""Makes one exchange with a shard, and returns the requests that are not done. Fails them after the deadline."""

NOT_IN_TRANSACTION: Final = (
    "CROSSSLOT a transaction can hold a command for all keys only when every shard has cluster version 10"
)
OVERTAKEN: Final = "not retried, because a later command of the pipeline may have run"
"""Ends the error of a command whose retry could reorder its pipeline."""
STRETCHES_MAX: Final = 4
"""Up to this many stretches run one after another. That costs about as much as a transaction across shards."""
JOINED_MAX: Final = 2048
JOINED_BYTES_MAX: Final = 512 * 1024
SCRIPTS_MAX: Final = 64
"""The limits for the commands of one transaction. Scripts share its time limit."""
_PIPELINE: Final = b"RAFT.PIPELINE"
_UNKNOWN_COMMAND: Final = "UNKNOWN COMMAND 'RAFT.PIPELINE'"
_JOINABLE: Final = (DATA_READS | DATA_WRITES) & ORDINARY.keys()
_PLAIN_KEY_AT: Final = {name: at for name, at in ONE_KEY_AT.items() if name in _JOINABLE and name != b"SORT_RO"}
_ABORTED: Final = "was aborted by SCRIPT KILL"
_ANY_DATABASE: Final = frozenset({b"PUBSUB", b"SPUBLISH", b"RAFT.TOKEN"})
"""The routed commands that do not depend on the selected database."""


class Router:
    """Runs the requests of one operation on a sharded cluster."""

    def __init__(
        self,
        topology: Topology,
        tokens: ReadTokens,
        rng: Random,
        attempt: Attempt,
        backoff_s: Callable[[], float],
        *,
        may_read_stale: bool,
    ) -> None:
        self._may_read_stale = may_read_stale
        self._topology = topology
        self._tokens = tokens
        self._rng = rng
        self._attempt = attempt
        self._backoff_s = backoff_s

    def run(self, requests: Sequence[Request]) -> Flow:
        """Run the requests until each is done. One that may need several shards runs after those before it."""
        is_stale = self._may_read_stale and all(request.kind is RequestKind.READ for request in requests)
        at, slot_of = 0, None
        while at < len(requests):
            if (error := (yield from self.refresh())) is not None:
                for request in requests[at:]:
                    if not request.done:
                        request.reject(error)
                return
            first, topology = requests[at], self._topology
            for request in (first,) if slot_of is topology.slot_of else requests[at:]:
                request.place(slot_of := topology.slot_of)
            if first.joined is not None:
                yield from self._finish_joined(*first.joined)
            elif first.spans_shards:
                yield from self._span(first)
            elif at + 1 == len(requests):
                yield from self._run_alone(first)
            elif topology.orders_pipelines and not (is_stale or topology.eventual):
                yield from self._run_in_order([item for item in requests[at : at + JOINED_MAX] if not item.done])
            elif self._runs_alone(first):
                yield from self._run_alone(first)
            else:
                groups = self._by_shard([request for request in requests[at:] if not request.done])
                yield from together([self._send(*group) for group in groups.items()])
            while at < len(requests) and requests[at].done:
                at += 1

    def _run_alone(self, request: Request) -> Flow:
        self._runs_alone(request)
        yield from self._send(self._destination(request), [request])
        if request.done and isinstance(request.reply, ResponseError) and request.reply.code == "NOSCRIPT":
            yield from self._find_script(request)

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
        if self._is_eventual(request) and not self._topology.is_spread:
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
        if is_coordinated and not request.in_doubt and (self._topology.is_spread or not self._is_eventual(request)):
            request.whole_keyspace = True
        # Outside a session, STRICT also keeps a script's own error from looking like the node's.
        needs_mode = finds_keys or (self._topology.eventual and request.kind is RequestKind.READ)
        request.is_strict = needs_mode and request.is_script and self._topology.orders_pipelines
        return request.spans_shards or request.whole_keyspace or request.crosses_slots or finds_keys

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

    # ---------------------------------------------------------------- pipelines in order
    def _run_in_order(self, waiting: Sequence[Request]) -> Flow:
        """Run the first requests, as many as can go together."""
        requests = joinable(waiting)
        stretches = [[*same] for _, same in islice(groupby(requests, self.owner), STRETCHES_MAX + 1)]
        if len(stretches) > STRETCHES_MAX or (self._may_read_stale and len(requests) > 1):  # a lone read could be stale
            yield from self._join(requests)
        elif not stretches:
            shard = self._destination(waiting[0])
            keyless = [*takewhile(lambda item: _is_keyless(item) and self._destination(item) is shard, waiting)]
            yield from self._send(shard, keyless) if keyless else self._run_alone(waiting[0])
        elif all(item.kind is RequestKind.READ and not item.finds_keys for item in stretches[0]):
            yield from self._send(self.owner(waiting[0]), stretches[0])
        else:
            yield from self._join(stretches[0])

    def _join(self, requests: Sequence[Request]) -> Flow:
        if len(requests) == 1:
            yield from self.run(requests)
            return
        writes = any(request.kind is RequestKind.WRITE for request in requests)
        raw = b"".join([pack(tuple(request.commands[0])) for request in requests])
        joined = Request([[_PIPELINE, raw]], RequestKind.WRITE if writes else RequestKind.READ, whole_keyspace=True)
        joined.slot_of, joined.known_slots = (
            self._topology.slot_of,
            set().union(*[request.slots for request in requests]),
        )
        requests[0].joined = joined, requests
        yield from self._finish_joined(joined, requests)

    def _finish_joined(self, joined: Request, requests: Sequence[Request]) -> Flow:
        try:
            yield from self.run([joined])
        except BaseException:  # the caller may run the pipeline again
            joined.release_sequence()
            joined.in_doubt |= joined.session is not None and not joined.done
            raise
        requests[0].joined, reply = None, joined.reply
        if isinstance(reply, list):
            for request, own in zip(requests, reply, strict=True):
                request.finish(typed_error(own, request.sole_command) if isinstance(own, ResponseError) else own)
        elif not (isinstance(reply, AuthError | ResponseError) and reply.definite) or _ABORTED in reply.message:
            for request in requests:
                request.finish(reply)
        elif reply.message.upper().startswith(_UNKNOWN_COMMAND):  # this shard has yet to be upgraded
            self._topology.orders_pipelines = False
        else:
            yield from self.run(requests[: len(requests) // 2])
            yield from self.run(requests[len(requests) // 2 :])

    # ---------------------------------------------------------------- commands that span shards
    def _span(self, request: Request) -> Flow:
        is_eventual, name = self._is_eventual(request), full_name(request.commands[0])
        if is_eventual and request.atomic and self._topology.is_spread:
            request.reject(CrossSlotError("a transaction in a spread eventual database must stay in one slot"))
        elif is_eventual and (request.atomic or not (self._topology.is_spread or name in KILLS)):
            request.spans_shards = False
            # Another eventual database may be spread.
            request.whole_keyspace = name == b"FLUSHALL" and not request.atomic and self._topology.has_transactions
        elif not is_eventual and (request.atomic or request.commands[0][0].upper() in WRITE_ALL_SHARDS):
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
                while not request.done:  # not through run(), which would ask again after another NOSCRIPT
                    yield from self.refresh()
                    self._runs_alone(request)
                    yield from self._send(self._destination(request), [request])

    def _gather(self, request: Request) -> Generator[Effect, Outcome, object]:
        return gather(request, self._topology, self._rng, self._send, self.refresh, self._backoff_s)


def plain_owner(topology: Topology, request: Request) -> Shard | None:
    """Return where a :class:`Router` would send a new command with one key, which saves creating one. Otherwise None."""
    argv = request.commands[0]
    is_new = request.session is None and request.joined is None and not request.done
    if not is_new or request.atomic or topology.eventual or not topology.has_current_map:
        return None
    request.place(topology.slot_of)
    at = _PLAIN_KEY_AT.get(argv[0].upper(), 0)
    return topology.owner(request.slot_of(argv[at])) if 0 < at < len(argv) else None


def joinable(waiting: Sequence[Request]) -> Sequence[Request]:
    """Return the first requests that can share a transaction. An EVALSHA must not find the script of a later EVAL."""
    size, has_scripts, calls_digest = 0, False, False
    for at, request in enumerate(waiting):
        argv = request.commands[0]
        name, size = argv[0].upper(), size + sum(map(len, argv))
        is_script = name in SCRIPTS
        has_scripts |= is_script
        is_new = request.session is None and not (request.done or request.in_doubt or request.whole_keyspace)
        if not is_new or request.atomic or name not in _JOINABLE or not (is_script or len(request.slots) == 1):
            return waiting[:at]
        if at and (
            size > JOINED_BYTES_MAX or (has_scripts and at >= SCRIPTS_MAX) or (calls_digest and name == b"EVAL")
        ):
            return waiting[:at]
        calls_digest = calls_digest or name.startswith(b"EVALSHA")
    return waiting


def _is_keyless(request: Request) -> bool:
    """Return whether no shard refuses a request for its slot, so that later ones cannot overtake it."""
    return not (request.done or request.slots or request.finds_keys or request.spans_shards or request.whole_keyspace)


def keep_order(chunk: Sequence[Request], *, is_ordered: bool, by_key: bool) -> list[Request]:
    """Return the requests of an exchange that are to be sent again: those that are not done, and the reads behind them.

    A write cannot be taken back, so a request that one has overtaken fails instead of running out of order. With ``by_key``,
    only a write to one of its keys counts. Unless the node ``is_ordered``, so does one that may have overtaken it.
    """
    waiting: dict[bytes, list[Request]] = {}
    is_behind = False
    for request in chunk:
        keys = request.keys if by_key else {b""}
        request.done &= not (is_behind and request.kind is RequestKind.READ)
        has_failed = isinstance(request.reply, RaftKVError) and (request.reply.definite or request.in_doubt)
        has_run = request.done and not has_failed
        if has_run or (request.in_doubt and not is_ordered):
            for earlier in chain.from_iterable(waiting.pop(key, ()) for key in keys):
                # Those in doubt have run in order, if at all.
                if not earlier.done and (has_run or not earlier.in_doubt):
                    earlier.reject(BusyError(OVERTAKEN))
        if not request.done:
            is_behind = True
            for key in keys:
                waiting.setdefault(key, []).append(request)
    return [request for request in chunk if not request.done]
