"""Calls from this node to a shard, and the handlers of the calls that it receives.

A call goes to the shard's leader if one is known, and otherwise to each member in turn. Every response names the leader.
A request names the shard that it is meant for, so a node that has taken over another's address cannot answer it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, TypeAlias

import msgspec

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import BusyError, ForwardedError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.routing.delivery import Delivery, Failure, Next
from raftkv.routing.members import Suspects
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.identity import ABANDONED, IdentityCheck, ShardIdentity
from raftkv.server.shards.messages import Method, Q, R
from raftkv.server.shards.replica import Replica, Send
from raftkv.server.shards.slow_calls import SlowCalls
from raftkv.server.shards.tasks import Done, Operation, Steps, Task
from raftkv.server.shards.view import ClusterView

TIMEOUT_S: Final = 2.0
SERVING_MAX: Final = 4096
"""The maximum number of requests that a node works on at once. Further requests are refused."""
_UNSUPPORTED: Final = "does not support"
_FENCED: Final = "FENCED"
_WHO_LEADS: Final = Method[None, None]("who leads", None, None)
"""A release without this method also names the leader, beside its error."""

Handler: TypeAlias = Callable[[Q, Done], object]


class _Request(msgspec.Struct, array_like=True):
    method: str
    recipient: tuple[str, int] | None
    """The id of the directory and the number of the shard, or None for a group that need not be a shard yet."""
    body: msgspec.Raw
    identity: ShardIdentity | None = None
    """The recipient in full. Releases before cluster version 10 neither send nor read it."""
    sender: tuple[int, str] | None = None
    """The caller's shard and cluster id. Releases before cluster version 11 neither send nor read it."""


class _Response(msgspec.Struct, array_like=True):
    term: int
    leader: str
    leader_address: str
    body: msgspec.Raw
    error: tuple[str, str, bool] | None = None
    """(code, message, definite)."""
    refusal: str = ""
    """Why this member did nothing, if another may be able to answer."""


def is_unsupported(error: RaftKVError) -> bool:
    """Return whether a call has failed because its recipient runs a release without the method."""
    return error.code == RaftKVError.code and f" {_UNSUPPORTED} '" in error.message


_decoder_for: Final[Callable[[Any], msgspec.msgpack.Decoder[Any]]] = cache(msgspec.msgpack.Decoder)


def _decode(data: bytes | msgspec.Raw, kind: Any) -> Any:
    try:
        return _decoder_for(kind).decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RaftKVError(f"a message between shards cannot be read ({error}); run the same release on all") from None


class Rpc:
    """Sends and serves the calls between shards. The transport is :attr:`Replica.send`."""

    def __init__(self, replica: Replica, view: ClusterView) -> None:
        self._replica = replica
        self._view = view
        self._handlers: dict[str, tuple[Method[Any, Any], Handler[Any]]] = {}
        self._serving = 0
        self.identity = IdentityCheck(replica)
        self.unreachable = Suspects(replica.clock.monotonic)
        """The nodes that did not answer their last request. They are tried last."""
        self.sent = self.failed = 0
        """The number of requests sent to other nodes, and of those that got no response."""
        self._slow_calls = SlowCalls(replica, self._is_followed)
        self.register(_WHO_LEADS, lambda _request, done: done(None, None))

    # ------------------------------------------------------------ calling
    async def request(
        self, shard: int, method: Method[Q, R], request: Q, timeout_s: float = TIMEOUT_S, until: float = 0.0
    ) -> R:
        """Call a shard, which may be this node's own. Raises the handler's error, or one that says why no member
        answered. A leader that is only slow is awaited ``until`` that time (:mod:`.slow_calls`).
        """
        recipient, targets, send = self._view.identity(shard), self._view.targets(shard), self._replica.send
        if len(targets) > 1 and until > self._replica.clock.monotonic() + timeout_s:
            send = partial(self._slow_calls.send, shard, until)
        return await self._call(f"shard {shard}", targets, recipient, method, request, timeout_s, send)

    async def request_group(
        self, targets: list[TunnelTarget], method: Method[Q, R], request: Q, timeout_s: float = TIMEOUT_S
    ) -> R:
        """Call a Raft group that need not be a shard yet, through any of the given members."""
        name = f"cluster '{targets[0].cluster_id}'" if targets else "the cluster"
        return await self._call(name, targets, None, method, request, timeout_s, self._replica.send)

    @property
    def sender(self) -> tuple[int, str]:
        """How this node's group names itself to other shards."""
        return self._replica.state.number or 0, self._replica.status().cluster_id

    def _encode(self, method: Method[Q, R], recipient: ShardIdentity | None, request: Q) -> bytes:
        body, short = msgspec.Raw(encode_msgpack(request)), None if recipient is None else recipient[:2]
        return encode_msgpack(_Request(method.name, short, body, recipient, self.sender))

    async def _call(
        self,
        name: str,
        targets: list[TunnelTarget],
        recipient: ShardIdentity | None,
        method: Method[Q, R],
        request: Q,
        timeout_s: float,
        send: Send,
    ) -> R:
        clock, data = self._replica.clock, self._encode(method, recipient, request)
        deadline = clock.monotonic() + timeout_s
        untried = self.unreachable.put_last(targets, lambda target: target.node_id)
        problems: dict[str, str] = {}
        delivery = Delivery()
        while untried and (left_s := deadline - clock.monotonic()) > 0:
            target = untried.pop(0)
            if target.node_id in problems:
                continue
            try:
                response = await self._exchange(target, data, left_s, send)
            except RaftKVError as error:
                problems[target.node_id] = error.message
                if recipient is not None:
                    self.unreachable.add(target.node_id)
                failure = Failure.UNAVAILABLE if error.definite else Failure.UNANSWERED
                if delivery.after(failure, is_repeatable=method.repeatable) is Next.GIVE_UP:
                    break
                continue
            if recipient is not None and recipient.number != self._replica.state.directory_number and response.leader:
                self._view.learn_leader(recipient.number, response.term, response.leader)
            if response.error is not None:
                raise ForwardedError(*response.error)
            if not response.refusal:
                result: R = _decode(response.body, method.response)
                return result
            problems[target.node_id] = f"{target.node_id} {response.refusal}"
            if response.leader_address:
                untried.insert(0, TunnelTarget(target.cluster_id, response.leader, response.leader_address))
        message = f"{name} has no reachable leader ({'; '.join(problems.values()) or 'no member is known'})"
        raise UnknownOutcomeError(message) if delivery.in_doubt else NoLeaderError(message)

    async def _is_followed(self, shard: int, leader: TunnelTarget) -> bool:
        """Return whether another member of a shard names this leader."""
        data = self._encode(_WHO_LEADS, self._view.identity(shard), None)
        for other in self.unreachable.put_last(self._view.targets(shard), lambda target: target.node_id):
            if other.node_id != leader.node_id:
                with suppress(RaftKVError):
                    return (await self._exchange(other, data, TIMEOUT_S, self._replica.send)).leader == leader.node_id
        return False

    async def _exchange(self, target: TunnelTarget, data: bytes, timeout_s: float, send: Send) -> _Response:
        status = self._replica.status()
        reply: bytes
        if (target.cluster_id, target.node_id) == (status.cluster_id, status.node_id):
            reply = await Operation(lambda done: self.serve(data, lambda response: done(response, None)))
        else:
            self.sent += 1
            try:
                reply = await Operation(partial(send, target, data, timeout_s))
            except RaftKVError:
                self.failed += 1
                raise
            self.unreachable.discard(target.node_id)
        response: _Response = _decode(reply, _Response)
        if response.error is not None and response.error[0] == _FENCED:
            self.identity.abandon()
            raise NoLeaderError(ABANDONED)
        return response

    # ------------------------------------------------------------ serving
    def register(self, method: Method[Q, Any], handler: Handler[Q]) -> None:
        """Serve a method with a function that takes the request and a callback."""
        if method.name in self._handlers:
            raise ValueError(f"the method {method.name!r} is already registered")
        self._handlers[method.name] = (method, handler)

    def register_steps(self, method: Method[Q, R], handler: Callable[[Q], Steps[R]]) -> None:
        """Serve a method with a coroutine (:mod:`raftkv.server.shards.tasks`)."""
        self.register(method, lambda request, done: Task(self._replica.call_later, handler(request), done))

    def serve(self, data: bytes, reply: Callable[[bytes], None]) -> None:
        """Handle a request from another node, and pass the response to ``reply``."""
        try:
            request: _Request = _decode(data, _Request)
            if self._is_fenced(request):
                raise RaftKVError(ABANDONED, code=_FENCED)
            if request.method not in self._handlers:
                raise RaftKVError(f"{self._replica.status().node_id} {_UNSUPPORTED} '{request.method}'; upgrade it")
            method, handler = self._handlers[request.method]
            body = _decode(request.body, method.request)
            if self._serving >= SERVING_MAX:
                raise BusyError(f"{SERVING_MAX} requests from other shards are in progress; try again")
        except RaftKVError as error:
            reply(self._response(None, error))
            return
        expected = None if request.recipient is None else request.identity or ShardIdentity(*request.recipient)
        if expected is not None and (refusal := self.identity.refusal(expected, needs_data=method.needs_data)):
            reply(encode_msgpack(_Response(0, "", "", msgspec.Raw(encode_msgpack(None)), refusal=refusal)))
        elif not (status := self._replica.status()).leader_id and method.needs_quorum:
            reply(self._response(None, None, "knows no leader, so a majority of the members may be down"))
        elif method.leader_only and not status.is_leader:
            reply(self._response(None, None, f"follows {status.leader_id}"))
        else:
            self._serving += 1
            handler(body, partial(self._served, reply))

    def _is_fenced(self, request: _Request) -> bool:
        if request.sender is None or request.recipient is None or request.recipient[0] != self._view.directory.id:
            return False
        return self._view.is_abandoned(*request.sender) or (
            self.identity.is_abandoned and request.sender == self.sender
        )

    def _served(self, reply: Callable[[bytes], None], result: object, error: RaftKVError | None) -> None:
        self._serving -= 1
        reply(self._response(result, error))

    def _response(self, result: object, error: RaftKVError | None, refusal: str = "") -> bytes:
        status = self._replica.status()
        address = ""
        if refusal:  # only a caller that is refused needs it
            address = next((item.peer_address for item in status.members if item.node_id == status.leader_id), "")
        failure = None if error is None else (error.code, error.message, error.definite)
        # These are the fields of a _Response. Encoding the result by itself would copy a large one twice.
        return encode_msgpack((status.term, status.leader_id, address, result, failure, refusal))
