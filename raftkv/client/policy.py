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

Caveats: a pipeline keeps its order on one connection, but a command rejected during a leader change is retried after
later commands that succeeded. Use a transaction for commands that must stay together. If the session has expired on the
server, the outcome of an in-doubt write cannot be recovered (SessionExpiredError).
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import Any, Final, TypeAlias

import hiredis

from raftkv.client.block_timeouts import TIMEOUT_S_MIN, streams_read_from_end, with_timeout
from raftkv.client.conversion import to_bytes
from raftkv.client.errors import ConnectionLostError, NoAnswerError, SessionExpiredError, TlsError, WatchError
from raftkv.client.liveness import Liveness
from raftkv.client.nodes import STATUS, Nodes, can_serve
from raftkv.client.tls import Contexts, TlsOptions
from raftkv.errors import (
    AuthError,
    BusyError,
    NodeStoppedError,
    NoLeaderError,
    PartialError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.protocol.decoder import ResponseError
from raftkv.protocol.encoder import encode_commands

EXCHANGE_COMMANDS_MAX: Final = 512
"""A longer pipeline is split into several exchanges, because the server drops clients that send without reading."""
EXCHANGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The same limit in bytes. A single larger request is sent on its own."""
OUTSTANDING_MAX: Final = 1024
"""Maximum distance from a session's oldest unanswered sequence number to its newest. Beyond it, a new session opens."""
DEADLINE_S: Final = 10.0
BACKOFF_S_MIN: Final = 0.01
BACKOFF_S_MAX: Final = 0.5

_REFUSED: Final = frozenset({"MOVED", "CLUSTERDOWN", "TRYAGAIN", "LOADING", "MASTERDOWN", "READONLY"})
"""Error codes meaning that the command definitely did not happen, but may succeed later or on another node."""
_IN_DOUBT: Final = frozenset({"UNKNOWN", "MISCONF"})
"""Error codes meaning that the command may have happened: the node lost leadership or stopped while handling it."""
_FULL: Final = "NOSPACE"
"""Error code for a full disk. The attempt did not happen, but an earlier attempt may have.

The server returns this error before it checks the session for a duplicate.
"""
_NO_ACCESS: Final = frozenset({"NOAUTH", "WRONGPASS", "NOPERM"})
_pack: Final[Callable[[Any], bytes]] = hiredis.pack_command  # its type stub accepts only tuples of one item
_MULTI: Final = _pack((b"MULTI",))
_STATUS: Final = _pack(tuple(STATUS))
_READS: Final = re.compile(r"linearizable|bounded \d{1,9}|token|local")


class RequestKind(Enum):
    """The class of a request, which determines whether it may be retried. See the module docstring."""

    READ = "read"
    WRITE = "write"
    OTHER = "other"


_WRITE: Final = RequestKind.WRITE  # looking up an enum's member is slow in Python 3.11


@dataclass(slots=True)  # not frozen, like all that is created per command: that would make it several times slower
class Exchange:
    """Send ``payload`` to a node and read ``replies`` replies."""

    address: str
    payload: bytes
    replies: int
    timeout_s: float
    """Timeout for the node, counted from when a connection is obtained or starts being opened."""
    wait_s: float
    """Overall timeout, including the wait for a pooled connection."""
    connection: Any = None
    """A held connection to use instead of one from the pool."""
    hold: bool = False
    """Whether to keep the connection after a success and return it in the outcome, instead of releasing it."""
    block_s: float = 0.0
    """Extra time allowed for the replies of blocking commands, added to both timeouts."""
    needs_leader: bool = True
    """Whether a new connection is dropped if its handshake shows that another node is the leader."""
    reuse: bool = True
    """Whether the connection may return to the pool afterwards."""


@dataclass(frozen=True, slots=True)
class Wait:
    """An effect that sleeps for ``seconds``."""

    seconds: float


@dataclass(frozen=True, slots=True)
class WaitFor:
    """An effect that waits until another operation sets ``event``, which it does by its own deadline."""

    event: Any


Effect: TypeAlias = "Exchange | Wait | WaitFor"


@dataclass(slots=True)
class Outcome:
    """The result of performing an effect."""

    replies: Sequence[Any] = ()
    """The replies in order. There may be fewer than requested if ``error`` is set."""
    error: RaftKVError | None = None
    sent: bool = True
    """False if no part of the payload can have reached the node."""
    connection: Any = None


Flow: TypeAlias = Generator[Effect, Outcome, None]


@dataclass(slots=True, eq=False)
class Session:
    """The client's side of a session: assigns sequence numbers to writes and tracks the unanswered ones."""

    identity: bytes
    acknowledged: int = 0
    """The highest sequence number up to which nothing will be retried, so that the server may drop those replies."""
    _next: int = 1
    _outstanding: dict[int, None] = field(default_factory=dict)  # ascending: sequences are handed out in order
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def take(self) -> int | None:
        """Return the next sequence number, or None if another could exceed the number of replies the server caches."""
        with self._lock:
            sequence = self._next
            if sequence - self.acknowledged > OUTSTANDING_MAX:
                return None
            self._next = sequence + 1
            self._outstanding[sequence] = None
            return sequence

    def release(self, sequence: int) -> None:
        """Record that ``sequence`` will not be retried."""
        with self._lock:
            self._outstanding.pop(sequence, None)
            self.acknowledged = next(iter(self._outstanding), self._next) - 1


@dataclass(slots=True, eq=False)
class Request:
    """One command or one transaction, with its retry state and eventually its reply."""

    commands: Sequence[Sequence[bytes]]
    kind: RequestKind
    atomic: bool = False
    """Whether the commands are wrapped in MULTI and EXEC."""
    block_s: float = 0.0
    """How long the command may block on the server. That time does not count against any deadline."""
    reply: Any = None
    """The server's reply; an exception instance if it failed."""
    done: bool = False
    in_doubt: bool = False
    """Whether an attempt may have taken effect without returning a reply."""
    session: Session | None = None
    sequence: int = 0
    block_until: float | None = None
    """When the command's timeout ends, once it has been sent."""

    @property
    def replies(self) -> int:
        """How many replies the server sends."""
        return len(self.commands) + 2 if self.atomic else 1

    def finish(self, reply: Any) -> None:
        """Complete the request with ``reply``."""
        self.release_sequence()
        self.reply = reply
        self.done = True

    def release_sequence(self) -> None:
        """Release the sequence number, if there is one, so that the server may drop the cached reply."""
        if self.session is not None:
            self.session.release(self.sequence)

    def update_timeout(self, now: float, limit_s: float) -> None:
        """Start a blocking command's timeout at its first attempt. Later ones send what is left, up to ``limit_s``."""
        if self.block_until is None:
            self.block_until = now + self.block_s
        else:
            self.block_s = max(TIMEOUT_S_MIN, self.block_until - now)
            self.commands = [with_timeout(self.commands[0], min(self.block_s, limit_s))]

    def may_block_at(self, now: float) -> bool:
        """Return whether a blocking command that has been sent has any of its timeout left."""
        return self.block_until is not None and now < self.block_until

    def encode(self) -> bytes:
        """Return the bytes to send for one attempt."""
        argv, session = (b"EXEC",) if self.atomic else self.commands[0], self.session
        if session is None:
            last = _pack(tuple(argv))
        else:
            last = _pack((b"RAFT.SESSION", b"RUN", session.identity, self.sequence, session.acknowledged, *argv))
        return b"".join([_MULTI, *map(_pack, map(tuple, self.commands)), last]) if self.atomic else last


@dataclass(frozen=True, slots=True)
class Options(TlsOptions):
    """The options that a client is constructed with. Times are in seconds."""

    nodes: tuple[str, ...]
    """The host:port addresses of any members. The client discovers the rest."""
    deadline_s: float = DEADLINE_S
    """Deadline for one operation, including all retries."""
    attempt_timeout_s: float = 3.0
    """Timeout for one exchange with one node, including connecting."""
    socket_connect_timeout: float | None = None
    """A shorter timeout for connecting to one node, including the TLS handshake."""
    username: str | None = None
    """The ACL user. Without one, the password is that of the default user."""
    password: str | None = field(default=None, repr=False)
    """The user's password."""
    db: int | str = 0
    """The database's number, or a name from the servers' ``databases`` setting."""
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


class RetryBudget:
    """The retry budget of one operation: its deadline and its failure counts."""

    __slots__ = ("_hops_left", "_policy", "_without_tls", "failures", "last_error", "until")

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self.until = policy.monotonic() + policy.options.deadline_s
        self.renew()
        self.last_error: RaftKVError | None = None

    def renew(self) -> None:
        """Reset the failure counts after a success."""
        self.failures = 0
        self._without_tls: set[str] = set()
        self._hops_left = len(self._policy.nodes.known) + 1

    def hop(self) -> bool:
        """Return whether to retry without backoff, which is allowed once per node and once more for the leader."""
        self._hops_left -= 1
        return self._hops_left >= 0

    def is_hopeless(self, address: str, error: RaftKVError) -> bool:
        """Record a TLS failure, and return whether TLS has now failed with every node, so that retrying is
        pointless.
        """
        if isinstance(error, TlsError):
            self._without_tls.add(address)
        return isinstance(error, TlsError) and len(self._without_tls) >= len(self._policy.nodes.known)

    def left_s(self) -> float:
        return self.until - self._policy.monotonic()

    def backoff_s(self) -> float:
        """Return the next delay: exponential backoff with jitter, capped by the deadline."""
        delay_s = min(BACKOFF_S_MAX, BACKOFF_S_MIN * (1 << min(self.failures, 16)))
        self.failures += 1
        return max(0.0, min(delay_s * self._policy.rng.uniform(0.5, 1.0), self.left_s()))


class Policy:
    """The state shared by all operations of one client: the known nodes, the leader and the session.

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
        self.nodes = Nodes(options.nodes, monotonic)
        self.liveness = Liveness(options.attempt_timeout_s, monotonic)
        self._spreads_reads = options.reads != "linearizable"
        self._session: Session | None = None
        self._new_event = new_event
        self._opening: Any = None
        """While a session is being opened, the event that is set afterwards."""
        self._token = 0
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
        commands = [hello, [b"SELECT", str(options.db).encode()]] if options.db else [hello]
        if options.reads not in {"linearizable", "token"}:
            commands.append([b"READ", *options.reads.encode().split()])
        commands.append(STATUS)
        return encode_commands(commands), len(commands)

    def check_handshake(self, address: str, replies: Sequence[Any]) -> bool:
        """Check the handshake replies. Return False if the connection should be dropped because another node is leader.

        A client with non-linearizable reads uses all nodes. Raises AuthError if authentication fails, NoLeaderError if
        the node cannot serve yet, NodeStoppedError if it has stopped permanently (after removal, for example), and
        ResponseError for any other error reply.
        """
        for reply in replies[:-1]:
            if isinstance(reply, ResponseError):
                if reply.code in _NO_ACCESS:
                    raise AuthError(reply.message, code=reply.code)
                if reply.code in _REFUSED:
                    raise NoLeaderError(str(reply))
                if reply is replies[1] and reply.code == "ERR" and isinstance(db := self.options.db, str) and db:
                    raise ResponseError(f"{reply}: the servers' databases setting has no database {db!r}")
                raise reply
        halted = self.nodes.learn(address, replies[-1])
        if halted:
            raise NodeStoppedError(f"{address} has stopped: {halted}")
        return self.nodes.leader in {None, address} or self._spreads_reads

    def read_after(self, token: int) -> None:
        """Make later reads see the writes that ``token`` covers. An older token has no effect."""
        with self._lock:
            self._token = max(self._token, token)

    def _note_failure(self, address: str, outcome: Outcome) -> None:
        """Deprioritize a node that is unreachable or silent. A broken connection alone is not held against the node."""
        error = outcome.error
        if isinstance(error, NoAnswerError) or (isinstance(error, ConnectionLostError) and not outcome.sent):
            self.nodes.failed(address)

    # ---------------------------------------------------------------- operations
    def run(self, requests: Sequence[Request]) -> Flow:
        """Run ``requests`` in order until each is ``done``. Errors are stored as replies, not raised."""
        budget = RetryBudget(self)
        waiting = requests
        try:
            if len(requests) == 1 and requests[0].block_s:
                yield from self._pin_stream_ids(requests[0], budget)
            while waiting:
                chunk, later = _split(waiting)
                for request in chunk:
                    if request.kind is _WRITE and request.session is None and not self._take(request):
                        yield from self._await_sequence(request, chunk, budget)
                        if request.done:  # no session could be opened, which has failed the whole chunk
                            waiting = later
                            break
                else:
                    waiting = (yield from self._attempt(chunk, budget)) + later
                    if later and waiting[0] is later[0]:
                        budget.renew()
        except BaseException:
            for request in requests:
                request.release_sequence()
            raise

    def _attempt(self, chunk: Sequence[Request], budget: RetryBudget) -> Generator[Effect, Outcome, list[Request]]:
        """Send ``chunk`` once and process the replies. Return the requests to send again, after any backoff."""
        began = self.monotonic()
        left_s = budget.until - began
        if left_s <= 0:
            self._give_up(chunk, budget)
            return []
        spread = self._spreads_reads and all(request.kind is RequestKind.READ for request in chunk)
        address = self.nodes.pick(spread=spread)
        parts = (
            [_pack((b"READ", b"AT", b"LEAST", b"%d" % self._token))] if spread and self.options.reads == "token" else []
        )
        first = count = len(parts)
        blocking, block_s, is_retried_pop = None, 0.0, False
        for request in chunk:
            if request.block_s:
                if blocking is None:  # only its timeout starts now: each later one starts after the previous reply
                    blocking, is_retried_pop = request, len(chunk) == 1 and request.in_doubt
                    request.update_timeout(began, self.options.attempt_timeout_s if is_retried_pop else math.inf)
                block_s += request.block_s
            parts.append(request.encode())
            count += request.replies
        if check := began > self.nodes.check_at:
            parts.append(_STATUS)
            count += 1
        exchange = Exchange(address, b"".join(parts), count, self.options.attempt_timeout_s, left_s)
        if blocking is not None:
            # Close the connection after a retried pop, which makes the cluster forget that pop. Otherwise, below cluster
            # version 5, a delayed copy of the request could undo it.
            exchange.block_s, exchange.reuse = block_s, not blocking.in_doubt
        outcome = yield exchange
        if blocking is not None and outcome.sent and blocking.may_block_at(began):
            self._credit_blocked_time(budget, outcome, address, began, block_s)
        pending = self._handle_outcome(chunk, outcome, first, address, budget)
        if check and len(outcome.replies) == count:
            self.nodes.learn(address, outcome.replies[-1])
        if pending:
            try_other_node = outcome.error is not None or self.nodes.leader not in {None, address}
            if not (try_other_node and budget.hop()):
                yield Wait(budget.backoff_s())
        elif is_retried_pop and chunk[0].reply is None and chunk[0].may_block_at(self.monotonic()):
            budget.renew()
            return [_start_over(chunk[0])]
        return pending

    def _handle_outcome(
        self, chunk: Sequence[Request], outcome: Outcome, at: int, address: str, budget: RetryBudget
    ) -> list[Request]:
        """Give the requests their replies, which start at index ``at``. Return the requests that are not done."""
        replies, pending = outcome.replies, []
        for request in chunk:
            end = at + request.replies
            if end <= len(replies):
                reply = _decisive(replies[at:end]) if request.atomic else replies[at]
                if isinstance(reply, ResponseError):
                    self._handle_error_reply(request, reply, address, budget)
                else:
                    request.finish(reply)
            elif outcome.sent:
                self._handle_lost_reply(request, outcome.error)
            if not request.done:
                pending.append(request)
            at = end
        if outcome.error is None:
            return pending
        budget.last_error = outcome.error
        if isinstance(outcome.error, AuthError | ResponseError) or budget.is_hopeless(address, outcome.error):
            for request in pending:
                _fail_rejected(request, outcome.error)
            return []
        self._note_failure(address, outcome)
        return pending

    def _handle_error_reply(self, request: Request, reply: ResponseError, address: str, budget: RetryBudget) -> None:
        """Complete ``request`` with an error, or leave it pending for a retry."""
        code = reply.code
        if code in _REFUSED:
            budget.last_error = reply
            self._redirected(reply, address)
        elif request.in_doubt and _FULL in str(reply):
            budget.last_error = reply
        elif code in _IN_DOUBT:
            budget.last_error = reply
            self.nodes.failed(address)  # it stopped, or has just lost its leadership
            self._handle_lost_reply(request, reply)
        elif code == "SESSIONEXPIRED" and request.session is not None:
            self._expired(request, reply)
        elif code == PartialError.code:
            request.finish(PartialError(reply.message))
        elif code in _NO_ACCESS:
            _fail_rejected(request, AuthError(reply.message, code=code))
        else:
            request.finish(reply)

    def _redirected(self, reply: ResponseError, address: str) -> None:
        words = reply.message.split()
        if reply.code == "MOVED" and len(words) == 2 and words[1].rpartition(":")[2].isdigit():
            host, _, port = words[1].rpartition(":")
            host = host or address.rpartition(":")[0]  # an empty host means the host that replied
            self.nodes.set_leader(
                f"[{host}]:{port}" if ":" in host.strip("[]") and host[0] != "[" else f"{host}:{port}"
            )
        elif reply.code != "TRYAGAIN":
            self.nodes.forget_leader(address)

    def _handle_lost_reply(self, request: Request, error: RaftKVError | None) -> None:
        """Handle a missing reply, or a reply that says the outcome is unknown."""
        if request.kind is not RequestKind.READ:
            request.in_doubt = True
        if request.kind is RequestKind.OTHER or (request.kind is RequestKind.WRITE and request.session is None):
            request.finish(UnknownOutcomeError(f"the command may have taken effect: {error}"))

    def _give_up(self, chunk: Sequence[Request], budget: RetryBudget) -> None:
        deadline_s, last = self.options.deadline_s, budget.last_error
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
    def _pin_stream_ids(self, request: Request, budget: RetryBudget) -> Flow:
        """Replace each ``$`` of a blocking XREAD with the stream's last id, so that a retry skips no entries."""
        argv = list(request.commands[0])
        keys = streams_read_from_end(argv) if self.options.reads == "linearizable" else {}
        lookups = [
            Request([[b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"]], RequestKind.READ) for key in keys.values()
        ]
        while pending := [lookup for lookup in lookups if not lookup.done]:
            if not (yield from self._attempt(_split(pending)[0], budget)):
                budget.renew()
        for at, lookup in zip(keys, lookups, strict=True):
            if isinstance(lookup.reply, list):  # XREAD itself reports any error that also affects it
                argv[at] = lookup.reply[0][0] if lookup.reply else b"0-0"
        request.commands = [argv]

    def _credit_blocked_time(
        self, budget: RetryBudget, outcome: Outcome, address: str, began: float, block_s: float
    ) -> None:
        """Move the deadline past the time for which an attempt was blocked on a working node."""
        if self.liveness.passed_since(address, began):
            budget.until = self.monotonic() + self.options.deadline_s
            budget.renew()
        elif not isinstance(outcome.error, NoAnswerError) and not any(
            isinstance(reply, ResponseError) for reply in outcome.replies
        ):
            budget.until += min(block_s, self.monotonic() - began)

    def liveness_probe(self, address: str) -> Exchange | None:
        """Return the exchange that checks a node on which a command is blocked, or None if no probe is due."""
        if not self.liveness.start_probe(address):
            return None
        timeout_s = self.options.attempt_timeout_s
        return Exchange(address, _STATUS, 1, timeout_s, timeout_s, needs_leader=False)

    def record_probe(self, address: str, outcome: Outcome) -> None:
        """Record the outcome of :meth:`liveness_probe`."""
        if outcome.error is None:
            self.liveness.record_reply(address, has_leader=can_serve(outcome.replies[0]))
        elif not isinstance(outcome.error, BusyError | AuthError | ResponseError):  # these say nothing about the node
            self.liveness.record_failure(address)

    # ---------------------------------------------------------------- the session
    def _await_sequence(self, request: Request, chunk: Sequence[Request], budget: RetryBudget) -> Flow:
        """Open a session, or wait while another operation does, until ``request`` has a sequence number or is done."""
        while not request.done and not self._take(request):
            with self._lock:
                others = self._opening
                if others is None:
                    self._opening = own = self._new_event()
            if others is not None:
                yield WaitFor(others)
                continue
            try:
                yield from self._open(chunk, budget)
            finally:
                self._opening = None
                own.set()

    def _open(self, chunk: Sequence[Request], budget: RetryBudget) -> Flow:
        """Open a session. On failure, complete all of ``chunk`` with the error."""
        opening = Request([[b"RAFT.SESSION", b"OPEN"]], RequestKind.READ)  # safe to retry: an unused session expires
        while not opening.done:
            yield from self._attempt([opening], budget)
        budget.renew()
        if isinstance(opening.reply, Exception):
            for request in chunk:
                request.finish(opening.reply)
            return
        with self._lock:
            self._session = Session(opening.reply)

    def _take(self, request: Request) -> bool:
        """Give ``request`` a sequence number. Return False if that needs a new session."""
        session = self._session
        if session is None or (sequence := session.take()) is None:
            return False
        request.session, request.sequence = session, sequence
        return True

    def _expired(self, request: Request, reply: ResponseError) -> None:
        with self._lock:
            if self._session is request.session:
                self._session = None
        request.release_sequence()
        request.session = None
        if request.in_doubt:
            request.finish(SessionExpiredError(reply.message))

    # ---------------------------------------------------------------- watched transactions
    def watch(self, request: Request) -> Generator[Effect, Outcome, tuple[str, Any]]:
        """Send a WATCH and hold its connection. Return (address, connection), or raise the error that prevented it."""
        budget = RetryBudget(self)
        while True:
            left_s = budget.left_s()
            if left_s <= 0:
                self._give_up([request], budget)
                raise request.reply
            address = self.nodes.pick()
            outcome = yield Exchange(address, request.encode(), 1, self.options.attempt_timeout_s, left_s, hold=True)
            self._handle_outcome([request], outcome, 0, address, budget)
            if outcome.connection is not None:
                return address, outcome.connection
            if request.done:
                raise request.reply
            yield Wait(budget.backoff_s())

    def run_pinned(self, request: Request, address: str, connection: Any) -> Generator[Effect, Outcome, bool]:
        """Run ``request`` once on a held connection. It cannot be retried, because the watches belong to that
        connection.

        Failures are definite, except that a writing EXEC may have taken effect. Return whether EXEC completed, which
        leaves the connection without watches.
        """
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
            reply = _decisive(outcome.replies)
            if request.atomic and reply is None:
                reply = WatchError()
            elif isinstance(reply, ResponseError) and reply.code in _REFUSED:
                self._redirected(reply, address)
                reply = NoLeaderError(f"the transaction did not happen: {reply}")
            elif isinstance(reply, ResponseError) and reply.code in _IN_DOUBT:
                self.nodes.failed(address)
                if request.kind is RequestKind.WRITE:
                    reply = UnknownOutcomeError(f"the transaction may have taken effect: {reply}")
                else:
                    reply = NoLeaderError(f"the transaction did not happen: {reply}")
            request.finish(reply)
            return request.atomic and not isinstance(outcome.replies[-1], ResponseError)
        self._note_failure(address, outcome)
        if outcome.sent and request.kind is RequestKind.WRITE:
            request.finish(UnknownOutcomeError(f"the transaction may have taken effect: {outcome.error}"))
        else:
            request.finish(ConnectionLostError(f"the transaction did not happen: {outcome.error}"))
        return False


def _split(waiting: Sequence[Request]) -> tuple[Sequence[Request], list[Request]]:
    """Return the longest prefix of ``waiting`` that fits in one exchange, and the rest. One request always fits."""
    if len(waiting) > 1:
        commands = size = 0
        for at, request in enumerate(waiting):
            commands += request.replies
            for argv in request.commands:
                size += sum(map(len, argv))
            if at and (commands > EXCHANGE_COMMANDS_MAX or size > EXCHANGE_BYTES_MAX):
                return waiting[:at], list(waiting[at:])
    return waiting, []


def _start_over(request: Request) -> Request:
    """Turn a retried pop that found nothing into a new request, for the rest of its timeout.

    A node that recovers may resubmit the abandoned attempt. Below cluster version 5, that copy displaces the retry,
    which would then never be served. So a retry blocks only briefly, and the wait continues under a sequence number
    that has no copies.
    """
    request.session, request.done, request.in_doubt = None, False, False
    return request


def _fail_rejected(request: Request, error: RaftKVError) -> None:
    """Fail a request whose connection was rejected. If an earlier attempt is in doubt, the outcome stays unknown."""
    doubt = UnknownOutcomeError(f"the command may have taken effect, and its reply cannot be retrieved: {error}")
    request.finish(doubt if request.in_doubt else error)


def _decisive(replies: Sequence[Any]) -> Any:
    """Return the first error among a transaction's replies, which is why EXEC failed, or else EXEC's reply."""
    for reply in replies:
        if isinstance(reply, ResponseError):
            return reply
    return replies[-1]
