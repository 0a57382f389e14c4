"""The client's sans-I/O core: routing, retries, sessions and the interpretation of replies.

:meth:`Policy.run` is a generator. It yields effects (:class:`Exchange`, :class:`Wait`, :class:`WaitFor`) and is sent an
:class:`Outcome` for each. The blocking and asyncio clients are two loops that perform the effects, so both behave the
same, and a test can stand in for the cluster.

When a request is retried
    ==============  =========================================================================================
    read            always: it changes nothing
    write           always, with the same session and sequence number: the server returns the cached reply
                    to a duplicate (Raft thesis 6.3), so the write takes effect exactly once
    anything else   only if it definitely did not happen; a lost reply is UnknownOutcomeError
    ==============  =========================================================================================

A blocking command is retried like any other, with the remainder of its timeout. The time for which it is blocked on a
working node does not count against the deadline (:mod:`raftkv.client.liveness`).

On a sharded cluster, :mod:`raftkv.client.router` chooses the shard of each attempt. With ``prefer_nearest``,
:mod:`raftkv.client.nearest` chooses the node for the first attempt of a read.

A node runs nothing of a pipeline behind a command that must be sent again, so the client resends the rest in order.
:func:`raftkv.client.router.keep_order` covers the nodes that do not promise that.

Caveat: if the session has expired on the server, the outcome of an in-doubt write cannot be recovered
(SessionExpiredError).
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, Final

from raftkv.client.batching import is_batchable
from raftkv.client.block_timeouts import TIMEOUT_S_MIN, streams_read_from_end
from raftkv.client.conversion import to_bytes
from raftkv.client.effects import Effect, Exchange, Flow, Outcome, Wait, WaitFor, nested
from raftkv.client.errors import (
    ConnectionLostError,
    CrossSlotError,
    NoAnswerError,
    SessionExpiredError,
    TlsError,
    WatchError,
    typed_error,
)
from raftkv.client.kinds import KILLS, full_name
from raftkv.client.liveness import Liveness
from raftkv.client.nearest import Nearest
from raftkv.client.nodes import STATUS, Nodes, can_serve
from raftkv.client.read_tokens import ReadTokens
from raftkv.client.requests import PACKED_STATUS, Request, RequestKind, Session, is_stored_refusal, pack
from raftkv.client.router import NOT_IN_TRANSACTION, Router, keep_order, plain_owner
from raftkv.client.tls import Contexts, TlsOptions, check_tls_required
from raftkv.client.topology import Shard, Topology
from raftkv.errors import (
    BEHIND_REFUSAL,
    IN_DOUBT,
    NEEDS_OTHER_SLOTS,
    NO_DATABASE,
    NOW_SHARDED,
    REFUSED,
    RESENT,
    SESSIONS_FULL,
    AuthError,
    BusyError,
    NodeStoppedError,
    NoLeaderError,
    PartialError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.protocol.command_encoder import encode_commands
from raftkv.protocol.decoder import ResponseError
from raftkv.routing.delivery import Failure, Next
from raftkv.routing.retries import Retries
from raftkv.routing.slots import Redirect, parse_redirect

__all__ = ["DEADLINE_S", "Options", "Policy", "Request", "RequestKind", "RetryBudget"]

EXCHANGE_COMMANDS_MAX: Final = 512
"""A longer pipeline is split into several exchanges, because the server drops clients that send without reading."""
EXCHANGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The same limit in bytes. A single larger request is sent on its own."""
DEADLINE_S: Final = 10.0
BACKOFF_S_MIN: Final = 0.01
BACKOFF_S_MAX: Final = 0.5
_BLOCKED_S_MIN: Final = 0.25
"""A blocking command that is redirected after this long had reached the right shard, so the redirect is no failure."""
_PAUSES_S: Final = (*(BACKOFF_S_MIN * 2**failures for failures in range(6)), BACKOFF_S_MAX)

_FULL: Final = "NOSPACE"
"""Error code for a full disk. The attempt did not happen, but an earlier attempt may have.

The server returns this error before it checks the session for a duplicate.
"""
_TOO_LARGE: Final = "above max_request_bytes"
"""Part of a TRYAGAIN that is worth a retry only to learn the outcome of an earlier attempt."""
_NO_ACCESS: Final = frozenset({"NOAUTH", "WRONGPASS", "NOPERM"})
_NO_ADDRESSES: Final[frozenset[str]] = frozenset()
_READS: Final = re.compile(r"linearizable|bounded \d{1,9}|token|local")


_WRITE: Final = RequestKind.WRITE  # looking up an enum's member is slow in Python 3.11


@dataclass(frozen=True, slots=True)
class Options(TlsOptions):
    """The options that a client is constructed with. Times are in seconds."""

    nodes: tuple[str, ...]
    """The host:port addresses of any members. The client discovers the rest."""
    deadline_s: float = DEADLINE_S
    """Deadline for one operation, including all retries."""
    attempt_timeout_s: float = 3.0
    """Timeout for one exchange with one node, including connecting. It doubles for writes across slots while those are slow."""
    socket_connect_timeout: float | None = None
    """A shorter timeout for connecting to one node, including the TLS handshake."""
    username: str | None = None
    """The ACL user. Without one, the password is that of the default user."""
    password: str | None = field(default=None, repr=False)
    """The user's password."""
    db: int | str = 0
    """The database's number, or a name from the servers' ``databases`` setting. With ``create_databases``, any name."""
    client_name: str = ""
    """The name under which CLIENT LIST shows the connections."""
    max_connections: int = 64
    """Maximum number of open connections to all nodes together. Further callers wait."""
    max_blocking_connections: int = 512
    """The same limit for blocking commands, which have their own pool so that they cannot starve other commands."""
    reads: str = "linearizable"
    """The read consistency: ``linearizable``, ``bounded <milliseconds>``, ``token`` or ``local``.

    With ``token``, reads are at least as fresh as the token given to ``read_after``. In every mode except
    ``linearizable``, reads are spread over the nodes round-robin. Writes always go to the leader.
    """
    prefer_nearest: bool = False
    """Whether reads go to the healthy node that answers them soonest, instead of the leader or all nodes in turn.

    Their consistency stays the same. While the client reads, it measures the nodes in the background every five seconds.
    """

    def __post_init__(self) -> None:
        if not self.nodes:
            raise ValueError("nodes: give at least one host:port")
        for node in self.nodes:
            host, _, port = node.rpartition(":")
            if not host or not port.isdigit():
                raise ValueError(f"nodes: {node!r} is not host:port")
        for name in ("deadline_s", "attempt_timeout_s", "max_connections", "max_blocking_connections"):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name}: must be positive")
        if self.socket_connect_timeout is not None and self.socket_connect_timeout <= 0:
            raise ValueError("socket_connect_timeout: must be positive")
        if not _READS.fullmatch(self.reads):
            raise ValueError(f"reads: {self.reads!r} is not one of linearizable, bounded <milliseconds>, token, local")

    def connect_until(self, now: float, until: float) -> float:
        """Return when to stop connecting, in an attempt that ends at ``until``."""
        return min(until, now + (self.socket_connect_timeout or math.inf))


class RetryBudget(Retries):
    """The retry budget of one operation: its deadline and its failure counts."""

    __slots__ = ("_hops", "_policy", "_without_tls", "earlier_error", "last_error", "reads_own_writes")

    def __init__(self, policy: Policy) -> None:
        Retries.__init__(self, _PAUSES_S, policy.monotonic, policy.monotonic() + policy.options.deadline_s)
        self._policy, self._hops = policy, 0
        self._without_tls = _NO_ADDRESSES
        self.last_error: RaftKVError | None = None
        self.earlier_error: RaftKVError | None = None
        """What ``last_error`` may hide: a node's CLUSTERDOWN, or the error before the deadline cut an attempt short."""
        self.reads_own_writes = False
        """Whether it is a pipeline with writes, whose reads go to the leader even if they are sent apart from those."""

    def renew(self) -> None:
        """Reset the failure counts after a success."""
        self.failures = self._hops = 0
        self._without_tls = _NO_ADDRESSES

    def hop(self) -> bool:
        """Return whether to retry without backoff, which is allowed once per node and once more for the leader."""
        self._hops += 1
        return self._hops <= len(self._policy.nodes.known) + 1

    def is_hopeless(self, nodes: Nodes, address: str, error: RaftKVError) -> bool:
        """Record a TLS failure, and return whether TLS has now failed with all ``nodes``, so that retrying is
        pointless.
        """
        if isinstance(error, TlsError):
            self._without_tls |= {address}
        return isinstance(error, TlsError) and self._without_tls.issuperset(nodes.known)

    def backoff_s(self) -> float:
        """Return the next delay: exponential backoff with jitter, capped by the deadline."""
        return max(0.0, min(super().backoff_s() * self._policy.rng.uniform(0.5, 1.0), self.left_s()))


class Policy:
    """The state shared by all operations of one client: the shards, with their nodes and sessions.

    Thread-safe: every update is made under a lock, which is never held across a ``yield``.
    """

    def __init__(
        self, options: Options, monotonic: Callable[[], float], rng: Random, new_event: Callable[[], Any]
    ) -> None:
        """``new_event`` is ``threading.Event`` or ``asyncio.Event``, whichever the caller can wait for."""
        self.options = options
        self.tls = Contexts(options)
        self.monotonic = monotonic
        self.rng = rng
        self.topology = Topology(options.nodes, monotonic)
        self.liveness = Liveness(options.attempt_timeout_s, monotonic)
        self.nearest = Nearest(options.reads, monotonic) if options.prefer_nearest else None
        self._spreads_reads = options.reads != "linearizable"
        self._new_event = new_event
        self._tokens = ReadTokens()
        self._lock = threading.Lock()

    @property
    def nodes(self) -> Nodes:
        """The nodes that serve the commands without keys: all nodes, unless the cluster is sharded."""
        return self.topology.home.nodes

    def reset_after_fork(self) -> None:
        """Forget the parent's sessions, and replace the locks that its threads may have held."""
        self.topology = self.topology.after_fork()
        self.liveness = Liveness(self.options.attempt_timeout_s, self.monotonic)
        self.nearest = self.nearest and Nearest(self.options.reads, self.monotonic)
        self._tokens = self._tokens.copy()
        self._lock = threading.Lock()

    # ---------------------------------------------------------------- connecting
    def hello(self) -> tuple[bytes, int]:
        """Return the handshake for a new connection, and the number of replies it produces."""
        options = self.options
        hello = [b"HELLO", b"3"]
        if options.password is not None:
            hello += [b"AUTH", to_bytes(options.username or "default"), to_bytes(options.password)]
        if options.client_name:
            hello += [b"SETNAME", options.client_name.encode()]
        # Send SELECT only if it is needed, because not every user may run it.
        commands = [hello, [b"SELECT", str(options.db).encode(errors="surrogateescape")]] if options.db else [hello]
        if options.reads not in {"linearizable", "token"}:
            commands.insert(1, [b"READ", *options.reads.encode().split()])  # first, so that SELECT needs no leader
        commands.append(STATUS)
        return encode_commands(commands), len(commands)

    def check_greeting(self, effect: Exchange, greeting: Outcome) -> None:
        """Raise RaftKVError unless a new connection, whose handshake ended in ``greeting``, can serve ``effect``."""
        check_tls_required(effect.address, greeting.replies)
        if greeting.error is not None:
            raise greeting.error
        is_usable = self.check_handshake(effect.address, greeting.replies, is_background=effect.is_background)
        if not is_usable and effect.needs_leader:
            raise NoLeaderError(f"{effect.address} is not the leader")

    def check_handshake(self, address: str, replies: Sequence[Any], *, is_background: bool = False) -> bool:
        """Check the handshake replies. Return False if the connection should be dropped because another node is leader,
        or because the node belongs to a shard that is not in the map yet.

        A client with non-linearizable reads uses all nodes. Raises AuthError if authentication fails, NoLeaderError if
        the node cannot serve yet, NodeStoppedError if it has stopped permanently (after removal, for example),
        ConnectionLostError if it has taken the place of a shard's node, and ResponseError for any other error reply.
        """
        for reply in replies[:-1]:
            if isinstance(reply, ResponseError):
                if reply.code in _NO_ACCESS:
                    raise AuthError(reply.message, code=reply.code)
                if reply.code in REFUSED:
                    raise NoLeaderError(str(reply))
                db = self.options.db
                if reply is replies[-2] and reply.code == "ERR" and isinstance(db, str) and db and ":" not in db:
                    raise ResponseError(f"{reply}: the servers' databases setting has no database {db!r}")
                raise reply
        if problem := self.topology.verify(address, replies[-1]):
            raise ConnectionLostError(
                f"{address} {problem}; unless it is still starting, restart it with its original data directory, or "
                "recover the cluster; if the cluster was replaced on purpose, create a new client"
            )
        if is_background:
            return True
        halted = self.topology.learn(address, replies[-1])
        if halted:
            raise NodeStoppedError(f"{address} has stopped: {halted}")
        shard = self.topology.shard_at(address)
        return shard is not None and (shard.nodes.leader in {None, address} or self._spreads_reads)

    def with_assumption(self, effect: Exchange, connection: Any) -> Exchange:
        """Return ``effect``, or a copy that first tells the node whether ``connection`` assumes an unsharded cluster.
        The caller passes the outcome to :func:`note_assumption`.
        """
        assumes = effect.assumes_unsharded or (connection.assumes_unsharded and self.topology.seems_unsharded)
        if assumes == connection.assumes_unsharded and not connection.is_stopped:
            return effect
        connection.assumes_unsharded, mode = assumes, pack((b"RAFT.KEYSPACE", b"UNSHARDED" if assumes else b"ANY"))
        return replace(effect, payload=mode + effect.payload, replies=effect.replies + 1)

    def read_after(self, token: int | str) -> None:
        """Make later reads see the writes that ``token`` covers. An older token has no effect."""
        if self.options.reads == "token":
            self._tokens.add(token)

    def _note_failure(self, shard: Shard, address: str, outcome: Outcome) -> None:
        """Deprioritize a node that is unreachable or silent. A broken connection alone is not held against the node."""
        error = outcome.error
        shard.setbacks += 1
        if isinstance(error, NoAnswerError) or (isinstance(error, ConnectionLostError) and not outcome.sent):
            shard.nodes.failed(address)
            self.topology.doubt()  # its whole shard may have been removed

    def _blame_nearest(self, shard: Shard, address: str, error: RaftKVError | None) -> None:
        """Suspend the nearest node after a read that must be retried, unless any node would have failed it."""
        assert self.nearest is not None
        if not isinstance(error, ResponseError):
            is_to_blame = not isinstance(error, BusyError)  # the client's own pool is exhausted
        elif (target := _redirect_in(error, address)) is not None:  # to the leader, or after a slot has moved
            is_to_blame = self.topology.shard_at(target.address) is shard
        elif error.code == "TRYAGAIN":  # it lags behind the token, or the reason is the same on all nodes
            is_to_blame = self.options.reads == "token" and not is_stored_refusal(error)
        else:
            is_to_blame = True
        if is_to_blame:
            self.nearest.failed(shard, address)

    # ---------------------------------------------------------------- operations
    def run(self, requests: Sequence[Request]) -> Flow:
        """Run ``requests`` in order until each is ``done``. Errors are stored as replies, not raised."""
        budget, start = RetryBudget(self), 0
        budget.reads_own_writes = len(requests) > 1 and any(item.kind is _WRITE for item in requests)
        for at, request in enumerate(requests):
            if request.block_s and (keys := streams_read_from_end(request.commands[0])):
                yield from self._run(requests[start:at], budget)  # they may add to its streams
                yield from self._pin_stream_ids(request, keys, budget)
                start = at
        yield from self._run(requests[start:], budget)

    def _run(self, requests: Sequence[Request], budget: RetryBudget) -> Flow:
        topology, waiting = self.topology, requests
        try:
            while waiting and not topology.sharded:
                waiting = yield from self._attempt(budget, topology.first, waiting, is_routed=False)
            if len(waiting) == 1 and not self._spreads_reads and (owner := plain_owner(topology, waiting[0])):
                waiting = yield from self._attempt(budget, owner, waiting)
            if waiting:
                yield from self._router(budget).run(waiting)
        except BaseException:
            for request in requests:
                request.release_sequence()
                request.in_doubt |= request.session is not None and not request.done  # the caller may run it again
            raise

    def _router(self, budget: RetryBudget) -> Router:
        return Router(
            self.topology,
            self._tokens,
            self.rng,
            partial(self._attempt, budget),
            budget.backoff_s,
            may_read_stale=self._spreads_reads,
        )

    def _attempt(
        self, budget: RetryBudget, shard: Shard, waiting: Sequence[Request], *, is_routed: bool = True
    ) -> Generator[Effect, Outcome, list[Request]]:
        """Send as many requests as fit in one exchange. Return those that are not done, after any backoff.

        Unless ``is_routed``, the caller takes the cluster for unsharded, whatever other operations learn meanwhile.
        """
        chunk, later = _split(waiting) if len(waiting) > 1 else (waiting, [])
        for request in chunk:
            if request.kind is _WRITE and request.session is None and not _take(shard, request):
                yield from self._await_sequence(shard, request, chunk, budget)
                if request.done or request.session is None:
                    return [request for request in waiting if not request.done]
        began, nodes = self.monotonic(), shard.nodes
        left_s = budget.deadline - began
        may_queue = chunk[0].whole_keyspace and chunk[0].kind is _WRITE and not any(item.block_s for item in chunk)
        if may_queue and left_s > 0 and shard.queueing.is_too_late(budget.last_error, left_s, self.options.deadline_s):
            yield Wait(left_s)  # or the caller's next operation would add to the overload
            left_s = 0
        if left_s <= 0:
            self._give_up(chunk, budget)
            return later
        spread = self._spreads_reads and all(request.kind is RequestKind.READ for request in chunk)
        spread = spread and not budget.reads_own_writes
        nearest = self.nearest and _nearest_for(self.nearest, shard, chunk, budget)
        address = nearest or nodes.pick(spread=spread)
        parts = [pack(self._tokens.command(max(0, shard.number)))] if spread and self.options.reads == "token" else []
        first = count = len(parts)
        blocking, block_s, is_retried_pop = None, 0.0, False
        for request in chunk:
            if request.block_s:
                if blocking is None:  # only its timeout starts now: each later one starts after the previous reply
                    blocking, is_retried_pop = request, len(chunk) == 1 and request.in_doubt
                    request.update_timeout(began, self._block_s_max(request, is_retried_pop=is_retried_pop))
                block_s += request.block_s
                if request.session is not None and not (request.in_doubt or request.atomic or request.has_left_slots):
                    request.names_attempt = self.topology.takes_pop_attempts.get(shard.number, False)
            parts.append(request.encode())
            count += request.replies
        if check := began > nodes.check_at:
            parts.append(PACKED_STATUS)
            count += 1
        exchange = Exchange(address, b"".join(parts), count, self.options.attempt_timeout_s, left_s)
        exchange.assumes_unsharded = (not is_routed or self.topology.seems_unsharded) and (
            len(chunk) > 1 or chunk[0].spans_shards or chunk[0].finds_keys
        )
        if blocking is not None:
            # Close the connection after a retried pop, which makes the cluster forget that pop. Otherwise, below cluster
            # version 5, a delayed copy of the request could undo it.
            exchange.block_s, exchange.reuse = block_s, not blocking.in_doubt
        elif len(waiting) == 1 and not check and is_batchable(chunk[0]):
            if budget.last_error is None:
                exchange.batch_key = address, (writes := chunk[0].kind is _WRITE)
                # Only a shard holds writes back for a lock or a move. An eventual database would apply a retry again.
                exchange.may_abandon = not writes or (self.topology.sharded and not self.topology.eventual)
        elif chunk[0].kind is RequestKind.READ and not chunk[0].atomic and full_name(chunk[0].commands[0]) in KILLS:
            exchange.timeout_s = left_s  # a node is silent during a script, and would answer a second kill with NOTBUSY
        if shard.number < 0 or nearest:
            exchange.needs_leader = False
        if may_queue:
            outcome = yield from shard.queueing.perform(exchange, self.monotonic, self.options.deadline_s)
        else:
            outcome = yield exchange
        if blocking is not None and outcome.sent and blocking.may_block_at(began):
            self._credit_blocked_time(budget, outcome, address, began, block_s)
        if check and len(outcome.replies) == count:
            self.topology.learn(address, outcome.replies[-1])
        pending = self._handle_outcome(shard, chunk, outcome, first, address, budget)
        if pending:
            if chunk[0].done:
                budget.renew()
            if nearest:
                self._blame_nearest(shard, address, budget.last_error)
            is_moved = self.topology.sharded and _is_redirect(budget.last_error)
            try_other_node = outcome.error is not None or nodes.leader not in {None, address} or is_moved
            if not (try_other_node and budget.hop()):
                yield Wait(budget.backoff_s())
        elif (
            (is_retried_pop or chunk[0].whole_keyspace)
            and chunk[0].reply is None
            and chunk[0].may_block_at(self.monotonic())
        ):
            budget.renew()
            return [_start_over(chunk[0]), *later]
        elif later:
            budget.renew()
            if chunk[-1].kind is RequestKind.READ and later[0].kind is _WRITE:  # see _split
                budget.deadline += self.monotonic() - began
        return pending + later if later else pending

    def _handle_outcome(
        self,
        shard: Shard,
        chunk: Sequence[Request],
        outcome: Outcome,
        at: int,
        address: str,
        budget: RetryBudget,
    ) -> list[Request]:
        """Give the requests their replies, which start at index ``at``. Return the requests that are not done."""
        replies, pending = outcome.replies, []
        for request in chunk:
            end = at + request.replies
            if end > len(replies):
                if outcome.sent:
                    self._handle_lost_reply(request, outcome.error)
            elif not (request.spans_shards and self._missed_shards(request, address, replies[at:end])):
                reply = replies[at] if end == at + 1 else request.reply_among(replies[at:end])
                if isinstance(reply, ResponseError):
                    is_queueing = request.atomic and reply is not replies[at + request.exec_at]
                    self._handle_error_reply(shard, request, reply, address, budget, is_queueing=is_queueing)
                else:
                    request.finish(reply)
            if not request.done:
                pending.append(request)
            at = end
        if pending and len(chunk) > 1:
            is_whole = outcome.is_ordered or (self.topology.orders_pipelines and not self.topology.eventual)
            pending = keep_order(chunk, is_ordered=outcome.is_ordered, by_key=not is_whole)
        if outcome.error is None:
            return pending or (_crowded_out(chunk, budget) if isinstance(chunk[-1].reply, ResponseError) else [])
        if isinstance(budget.last_error, ResponseError) and budget.last_error.code == NoLeaderError.code:
            budget.earlier_error = budget.last_error
        elif budget.left_s() < BACKOFF_S_MIN:  # a timer may fire a little early
            budget.earlier_error = budget.earlier_error or budget.last_error
        budget.last_error = outcome.error
        if isinstance(outcome.error, AuthError | ResponseError) or budget.is_hopeless(
            shard.nodes, address, outcome.error
        ):
            for request in pending:
                request.reject(outcome.error)
            return []
        self._note_failure(shard, address, outcome)
        return pending

    def _missed_shards(self, request: Request, address: str, replies: Sequence[Any]) -> bool:
        """Return whether a command for all keys has reached only one shard, because the cluster has become sharded.

        Its reply is then treated as lost, so that this shard's part of a write is not repeated.
        """
        if request.is_refused_by_one_shard:
            if not isinstance(replies[-1], ResponseError) or "the proxy port" not in replies[-1].message:
                return False
            request.is_refused_by_one_shard = False  # so the next attempt asks for the status
            return True
        if not isinstance(replies[-1], dict) or b"shard" not in replies[-1]:
            return False
        self.topology.learn(address, replies[-1])
        if isinstance(refusal := request.reply_among(replies), ResponseError) and refusal.message == NOW_SHARDED:
            return False
        request.in_doubt = request.kind is _WRITE
        return True

    def _handle_error_reply(
        self,
        shard: Shard,
        request: Request,
        reply: ResponseError,
        address: str,
        budget: RetryBudget,
        *,
        is_queueing: bool,
    ) -> None:
        """Complete ``request`` with an error, or leave it pending for a retry.

        ``is_queueing`` means that a command inside MULTI got the error, so that the session was not consulted.
        """
        code = reply.code
        # A node that is unsharded again lets a command block in its log, and refuses it at the next add.
        may_be_outdated = not request.whole_keyspace or (request.block_s > 0 and not request.has_left_slots)
        if reply.message == BEHIND_REFUSAL:
            budget.last_error = budget.last_error or reply
            if request.session is not shard.session:  # it may have expired, and the new one would then overtake it
                request.start_anew_after(Failure.DECLINED)
        elif code in REFUSED and (request.in_doubt or _TOO_LARGE not in reply.message):
            budget.last_error = reply
            self._redirected(shard, request, reply, address)
            # A coordinator's TRYAGAIN may come from any shard, and so says nothing about the session.
            is_from_session = not is_queueing and (code == "MOVED" or not request.whole_keyspace)
            if self.topology.sharded and is_from_session and is_stored_refusal(reply):
                request.start_anew_after(Failure.STORED_REFUSAL)
            elif reply.message == NOW_SHARDED:
                self._doubt_map(shard)
                request.start_anew_after(Failure.DECLINED)
        elif may_be_outdated and _has_crossed_slots(request, reply):
            budget.last_error = reply  # the cluster is sharded now, or has other rules; any session has stored this
            self._doubt_map(shard)
            request.start_anew_after(Failure.STORED_REFUSAL)
            request.whole_keyspace, request.has_left_slots = True, request.whole_keyspace
        elif reply.message.endswith(NEEDS_OTHER_SLOTS) and not request.has_left_slots and request.may_cross_slots:
            budget.last_error = reply  # any session has stored this refusal too
            request.start_anew_after(Failure.STORED_REFUSAL)
            is_next_pop = request.names_attempt and not request.whole_keyspace  # that one can still be put back
            request.whole_keyspace, request.has_left_slots, request.names_attempt = True, not is_next_pop, is_next_pop
        elif request.in_doubt and _FULL in str(reply):
            budget.last_error = reply
        elif request.in_doubt and reply.message.endswith(NO_DATABASE):
            request.reject(reply)
        elif code in IN_DOUBT:
            budget.last_error = reply
            shard.nodes.failed(address)  # it stopped, or has just lost its leadership
            self._handle_lost_reply(request, reply)
        elif code == "SESSIONEXPIRED" and request.session is not None:
            if self.topology.shard_at(address) is shard:  # else a redirect led there before the map was known
                _expired(shard, request, reply)
        elif code == PartialError.code:
            request.finish(PartialError(reply.message))
        elif code in _NO_ACCESS:
            request.reject(AuthError(reply.message, code=code))
        else:
            request.finish(typed_error(reply, request.sole_command))

    def _doubt_map(self, shard: Shard) -> None:
        shard.setbacks += 1
        shard.nodes.check_soon()
        self.topology.doubt(shard, urgent=True)

    def _redirected(self, shard: Shard, request: Request, reply: ResponseError, address: str) -> None:
        shard.setbacks += 1
        target = _redirect_in(reply, address)
        if target is None:
            if reply.code != "TRYAGAIN":
                shard.nodes.forget_leader(address)
        elif self.topology.sharded:
            if len(request.slots) <= 1 or (request.names_attempt and request.whole_keyspace):
                request.known_slots = {target.slot}
            self.topology.redirected(shard, target.slot, target.address)
        elif target.address == address:  # only a shard redirects to itself
            shard.nodes.check_soon()
        else:  # if that node belongs to another shard, its handshake says so
            shard.nodes.set_leader(target.address)

    def _handle_lost_reply(self, request: Request, error: RaftKVError | None) -> None:
        """Handle a missing reply, or a reply that says the outcome is unknown."""
        failure = Failure.UNAVAILABLE if request.kind is RequestKind.READ else Failure.UNANSWERED
        if request.after(failure, is_repeatable=request.session is not None) is Next.GIVE_UP:
            request.finish(UnknownOutcomeError(f"the command may have taken effect: {error}"))

    def _give_up(self, chunk: Sequence[Request], budget: RetryBudget) -> None:
        deadline_s, last = self.options.deadline_s, str(budget.last_error)
        if budget.earlier_error is not None and str(budget.earlier_error) != last:
            last = f"{budget.earlier_error}; then {last}"
        for request in chunk:
            if request.in_doubt:
                request.finish(
                    UnknownOutcomeError(
                        f"no answer within {deadline_s:g} s, so the write may or may not have taken effect: {last}"
                    )
                )
            else:
                request.finish(NoLeaderError(f"not done within {deadline_s:g} s: {last}"))

    # ---------------------------------------------------------------- blocking commands
    def _pin_stream_ids(self, request: Request, keys: dict[int, bytes], budget: RetryBudget) -> Flow:
        """Replace each ``$`` of a blocking XREAD with the stream's last id, so that a retry skips no entries."""
        argv = list(request.commands[0])
        kind = _WRITE if self._spreads_reads else RequestKind.READ  # a stale id would bring old entries
        lookups = {at: Request([[b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"]], kind) for at, key in keys.items()}
        yield from self._run([*lookups.values()], budget)
        if any(isinstance(lookup.reply, RaftKVError) and lookup.reply.code == "NOPERM" for lookup in lookups.values()):
            # This form needs no other right, but cluster version 8.
            lookups = {at: Request([[b"XREAD", b"STREAMS", key, b"+"]], kind) for at, key in keys.items()}
            yield from self._run([*lookups.values()], budget)
        budget.renew()
        for at, lookup in lookups.items():
            entries = lookup.reply[keys[at]] if isinstance(lookup.reply, dict) else lookup.reply
            if not isinstance(entries, Exception):  # XREAD itself reports any error that also affects it
                argv[at] = entries[0][0] if entries else b"0-0"
        request.commands = [argv]

    def _block_s_max(self, request: Request, *, is_retried_pop: bool) -> float:
        """Return for how long the next attempt may block.

        Across slots, a node first waits for an element and then pops once. That wait must not delay an error, or the
        stored reply to an earlier attempt.
        """
        if request.whole_keyspace and request.kind is _WRITE and (request.block_until is None or is_retried_pop):
            return TIMEOUT_S_MIN
        return self.options.attempt_timeout_s if is_retried_pop else math.inf

    def _credit_blocked_time(
        self, budget: RetryBudget, outcome: Outcome, address: str, began: float, block_s: float
    ) -> None:
        """Move the deadline past the time for which an attempt was blocked on a working node."""
        has_moved = self.monotonic() - began > _BLOCKED_S_MIN and any(map(_is_redirect, outcome.replies))
        if has_moved or self.liveness.passed_since(address, began):
            budget.deadline = self.monotonic() + self.options.deadline_s
            budget.renew()
        elif not isinstance(outcome.error, NoAnswerError) and not any(
            isinstance(reply, ResponseError) and not _is_redirect(reply) for reply in outcome.replies
        ):
            budget.deadline += min(block_s, self.monotonic() - began)

    def liveness_probe(self, address: str) -> Exchange | None:
        """Return the exchange that checks a node on which a command is blocked, or None if no probe is due."""
        if not self.liveness.start_probe(address):
            return None
        timeout_s = self.options.attempt_timeout_s
        return Exchange(address, PACKED_STATUS, 1, timeout_s, timeout_s, needs_leader=False)

    def record_probe(self, address: str, outcome: Outcome) -> None:
        """Record the outcome of :meth:`liveness_probe`."""
        if outcome.error is None:
            self.liveness.record_reply(address, has_leader=can_serve(outcome.replies[0]))
        elif not isinstance(outcome.error, BusyError | AuthError | ResponseError):  # these say nothing about the node
            self.liveness.record_failure(address)

    # ---------------------------------------------------------------- the session
    def _await_sequence(self, shard: Shard, request: Request, chunk: Sequence[Request], budget: RetryBudget) -> Flow:
        """Give ``request`` a sequence number, after opening a session or waiting while another operation does.

        It gets none if the attempt to open one fails. If that failure is final, all of ``chunk`` gets the error.
        """
        while not _take(shard, request):
            with self._lock:
                others = shard.opening
                if others is None:
                    shard.opening = own = self._new_event()
            if others is not None:
                yield WaitFor(others)
                continue
            opening = Request([[b"RAFT.SESSION", b"OPEN"]], RequestKind.READ)  # safe to retry: unused sessions expire
            try:
                yield from self._attempt(budget, shard, [opening])
                if isinstance(opening.reply, bytes):
                    shard.session = Session(opening.reply, shard.number)
            finally:
                shard.opening = None
                own.set()
            if not opening.done:
                return
            budget.renew()
            if isinstance(opening.reply, RaftKVError):
                for failed in chunk:
                    failed.reject(opening.reply)
                return

    # ---------------------------------------------------------------- watched transactions
    def watch(self, request: Request) -> Generator[Effect, Outcome, tuple[str, Any]]:
        """Send a WATCH and hold its connection. Return (address, connection), or raise the error that prevented it."""
        budget = RetryBudget(self)
        while True:
            left_s = budget.left_s()
            if left_s <= 0:
                self._give_up([request], budget)
                raise request.reply
            shard = self.topology.first
            if self.topology.sharded:
                router = self._router(budget)
                if (error := (yield from router.refresh())) is not None:
                    raise error
                request.place(self.topology.slot_of)
                shard = router.owner(request)
                request.whole_keyspace |= request.crosses_slots and not self.topology.eventual
            address, timeout_s = shard.nodes.pick(), self.options.attempt_timeout_s
            exchange = Exchange(address, request.encode(), request.replies, timeout_s, left_s, hold=True)
            exchange.assumes_unsharded = not self.topology.sharded
            outcome = yield exchange
            self._handle_outcome(shard, [request], outcome, 0, address, budget)
            if outcome.connection is not None:
                return address, outcome.connection
            if request.done:
                raise request.reply
            if budget.last_error is not None and budget.last_error.message == NOW_SHARDED:
                yield from self._attempt(budget, shard, [Request([STATUS], RequestKind.READ)])  # learns of the shards
            yield Wait(budget.backoff_s())

    def run_pinned(
        self, request: Request, address: str, connection: Any, watched: Sequence[bytes] = ()
    ) -> Generator[Effect, Outcome, bool]:
        """Run ``request`` once on a held connection. It cannot be retried, because the watches belong to that
        connection.

        Failures are definite, except that a writing EXEC may have taken effect. Return whether EXEC completed, which
        leaves the connection without watches.
        """
        expects_one_slot = False
        if self.topology.sharded and watched and not self.topology.eventual:
            slots = {*map(self.topology.slot_of, watched)}
            request.place(self.topology.slot_of)
            if request.atomic and request.spans_shards:
                if not self.topology.has_transactions:
                    request.finish(CrossSlotError(NOT_IN_TRANSACTION))
                    return False
                request.spans_shards, request.whole_keyspace = False, True
            if not request.atomic and (request.spans_shards or (request.slots and slots.isdisjoint(request.slots))):
                yield from nested(self.run([request]))  # a read of keys that are not watched
                return False
            request.whole_keyspace |= len(slots | request.slots) > 1 or (
                request.finds_keys and self.topology.has_transactions
            )
            expects_one_slot = request.atomic and not request.whole_keyspace
        shard = self.topology.shard_at(address) or self.topology.first
        timeout_s, wait_s = self.options.attempt_timeout_s, self.options.deadline_s
        outcome = yield Exchange(
            address,
            request.encode(),
            request.replies,
            timeout_s,
            wait_s,
            connection,
            hold=True,
            block_s=request.block_s,
        )
        if outcome.error is None:
            reply = request.reply_among(outcome.replies)
            if request.spans_shards and self._missed_shards(request, address, outcome.replies):
                request.reject(NoLeaderError("the cluster has become sharded, and the command reached only one shard"))
                return False
            if request.atomic and reply is None:
                reply = WatchError()
            elif isinstance(reply, ResponseError) and reply.code in REFUSED:
                self._redirected(shard, request, reply, address)
                reply = NoLeaderError(f"the transaction did not happen: {reply}")
            elif (
                isinstance(reply, ResponseError)
                and reply.code == "CROSSSLOT"
                and (not self.topology.sharded or expects_one_slot or reply.message.endswith(NEEDS_OTHER_SLOTS))
            ):
                self._doubt_map(shard)
                reply = NoLeaderError(f"the transaction did not happen, as the shards have changed: {reply}")
            elif isinstance(reply, ResponseError) and reply.code in IN_DOUBT:
                shard.nodes.failed(address)
                if request.kind is RequestKind.WRITE:
                    reply = UnknownOutcomeError(f"the transaction may have taken effect: {reply}")
                else:
                    reply = NoLeaderError(f"the transaction did not happen: {reply}")
            request.finish(typed_error(reply, request.sole_command) if isinstance(reply, ResponseError) else reply)
            return request.atomic and not isinstance(outcome.replies[request.exec_at], ResponseError)
        self._note_failure(shard, address, outcome)
        if outcome.sent and request.kind is RequestKind.WRITE:
            request.finish(UnknownOutcomeError(f"the transaction may have taken effect: {outcome.error}"))
        else:
            request.finish(ConnectionLostError(f"the transaction did not happen: {outcome.error}"))
        return False


def note_assumption(outcome: Outcome, connection: Any, *, was_sent: bool) -> None:
    """Take the reply that :meth:`Policy.with_assumption` has added, which is an error from an earlier release, and note
    whether the node now refuses the connection's commands.
    """
    if was_sent and outcome.replies:
        connection.is_ordered = connection.assumes_unsharded and not isinstance(outcome.replies[0], ResponseError)
        outcome.replies = outcome.replies[1:]
    outcome.is_ordered = connection.is_ordered
    connection.is_stopped = connection.is_ordered and any(
        isinstance(reply, ResponseError) and reply.code in RESENT for reply in outcome.replies
    )


def _split(waiting: Sequence[Request]) -> tuple[Sequence[Request], list[Request]]:
    """Return the longest prefix of ``waiting`` that fits in one exchange, and the rest. One request always fits.

    A write waits for the reads that it could affect, because those run again if their replies are lost.
    """
    commands = size = 0
    read: set[bytes | None] = set()  # None stands for any key
    has_writes = any(request.kind is _WRITE for request in waiting[1:EXCHANGE_COMMANDS_MAX])
    for at, request in enumerate(waiting):
        if has_writes and (read or request.kind is RequestKind.READ):
            keys: set[bytes | None] = {None} if request.finds_keys else {*request.keys} or {None}
            if request.kind is RequestKind.READ:
                read |= keys
            elif request.kind is _WRITE and (None in read or None in keys or not read.isdisjoint(keys)):
                return waiting[:at], list(waiting[at:])
        commands += request.replies
        for argv in request.commands:
            size += sum(map(len, argv))
        if at and (commands > EXCHANGE_COMMANDS_MAX or size > EXCHANGE_BYTES_MAX):
            return waiting[:at], list(waiting[at:])
    return waiting, []


def _nearest_for(nearest: Nearest, shard: Shard, chunk: Sequence[Request], budget: RetryBudget) -> str | None:
    """Return the nearest node if ``chunk`` only reads. A retry takes the usual route, which does not need measurements."""
    is_free = budget.last_error is None and not budget.reads_own_writes
    if is_free and all(request.kind is RequestKind.READ for request in chunk):
        return nearest.pick(shard, chunk)
    return None


def _crowded_out(chunk: Sequence[Request], budget: RetryBudget) -> list[Request]:
    """Return the last requests as new ones, if there was no room for their replies. Others would be reordered."""
    again: list[Request] = []
    for request in reversed(chunk):
        reply = request.reply
        if request.session is None or not (isinstance(reply, ResponseError) and reply.message.endswith(SESSIONS_FULL)):
            break
        budget.last_error = reply
        again.append(_start_over(request))
    if 0 < len(again) < len(chunk):
        budget.renew()
    return again[::-1]


def _start_over(request: Request) -> Request:
    """Turn a retried pop that found nothing into a new request, for the rest of its timeout.

    A node that recovers may resubmit the abandoned attempt. Below cluster version 5, that copy displaces the retry,
    which would then never be served. So a retry blocks only briefly, and the wait continues under a sequence number
    that has no copies.

    A pop across slots finds nothing if another client was faster. Its session stores that too.
    """
    request.session, request.done, request.in_doubt = None, False, False
    return request


def _take(shard: Shard, request: Request) -> bool:
    """Give ``request`` a sequence number of the shard's session. Return False if that needs a new session."""
    session = shard.session
    if session is None or (sequence := session.take()) is None:
        return False
    request.session, request.sequence = session, sequence
    return True


def _expired(shard: Shard, request: Request, reply: ResponseError) -> None:
    if shard.session is request.session:
        shard.session = None
    if not request.start_anew_after(Failure.SESSION_EXPIRED):
        request.finish(SessionExpiredError(reply.message))


def _has_crossed_slots(request: Request, reply: ResponseError) -> bool:
    """Return whether a shard has refused a request for its keys in several slots. A script can return CROSSSLOT too, but
    not with the end that this refusal has from cluster version 11, nor as the reply to a whole transaction.
    """
    if reply.code != "CROSSSLOT" or (request.is_script and not reply.message.startswith("Keys in request")):
        return False
    is_refusal = request.atomic or reply.message.endswith(NEEDS_OTHER_SLOTS)
    return request.crosses_slots or (request.may_cross_slots and is_refusal)


def _is_redirect(reply: object) -> bool:
    return isinstance(reply, ResponseError) and reply.code == "MOVED"


def _redirect_in(reply: ResponseError, sender: str) -> Redirect | None:
    redirect = parse_redirect(reply.message, sender) if _is_redirect(reply) else None
    return redirect if redirect is not None and redirect.shard is None else None
