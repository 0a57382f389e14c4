"""Gets the replies to some commands from one shard, through a failover if need be.

If a member closes the connection, stops answering or loses its leader, the exchange is sent to another member. Writes
are one request of a session, so they run exactly once: a retry gets the stored replies. The rules of
:mod:`raftkv.routing.delivery` apply.

A write has no session, and is never sent twice, if it is

* a client's write for this node's own shard, where it is as safe as that of any client of this node, unless
  it is a blocking pop, is part of a pipeline, or shares a batch whose replies may be large: only a session's pipeline
  stops at a refusal, or before its replies are too large to deliver,
* for an eventual database, where such a batch has only the placeholder of a session,
* for a shard below cluster version 10,
* not a data command, or
* *declined*: the shard would reject one of the commands before it logs them. Without a session, each gets its own reply.
  A declined batch is sent again for each client separately, and a declined pipeline in smaller parts, unless the
  shard is overloaded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from raftkv.errors import NO_DATABASE, BusyError, NodeStoppedError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.fast import split_replies
from raftkv.machine.results import NOT_RUN
from raftkv.machine.sessions import SessionError
from raftkv.routing.delivery import Delivery, Failure, Next
from raftkv.server.proxy.context import FAILED, NILS, Sender, decode_failure, session_head
from raftkv.server.proxy.pool import Pool
from raftkv.server.proxy.sessions import Session, Sessions
from raftkv.server.proxy.upstream import Destination, Upstream
from raftkv.server.writes import OVERLOADED

RETRY_S: Final = 0.05
READ_ATTEMPTS: Final = 4
"""A read may be the reason why its connection is lost, or why its member is silent."""
BLOCKED_S: Final = 1.0
"""A patient exchange that lasted this long had reached the shard, so its next failure is a new one."""

Outcome: TypeAlias = tuple[bytes, RaftKVError | None]
"""The replies that have arrived, and the error that stands for the others, if any are missing."""
_MEMBER_FAILURES: Final = frozenset({NoLeaderError.code, NodeStoppedError.code, UnknownOutcomeError.code})
"""The codes of the errors that another member may not have."""


class Exchange(Delivery):
    """Some commands for one shard, from their first attempt until their outcome."""

    __slots__ = (
        "_began",
        "_count",
        "_data",
        "_failures",
        "_head",
        "_needs_session",
        "_pool",
        "_session",
        "_sessions",
        "_shard",
        "_unreceipted",
        "_writes",
        "is_final",
        "is_patient",
        "on_sent",
        "outcome",
        "sender",
        "upstream",
    )

    def __init__(
        self,
        pool: Pool,
        sessions: Sessions | None,
        shard: int,
        sender: Sender,
        data: bytes,
        count: int,
        *,
        writes: bool,
        head: bytes = b"",
    ) -> None:
        """``data`` holds ``count`` commands. Without ``sessions``, writes are sent only once, after ``head``."""
        self._pool, self._sessions, self._shard, self.sender = pool, sessions, shard, sender
        self._data, self._count, self._writes, self._head = data, count, writes, head
        self._needs_session = sessions is not None
        self._session: Session | None = None
        self._began = pool.node.now
        self._failures = 0
        self.in_doubt = False
        self.is_patient = False
        """Whether the commands may wait indefinitely, as a blocking command does."""
        self._unreceipted: Upstream | None = None
        self.is_final: Callable[[bytes], bool] | None = None
        """Returns whether the replies to a request in doubt also hold for its other attempts. If not, it is resent."""
        self.on_sent: Callable[[], None] | None = None
        self.upstream: Upstream | None = None
        """The connection of the attempt in progress."""
        self.outcome: Outcome | None = None

    @property
    def _destination(self) -> Destination:
        return Destination(self._shard, self.sender.user, self.sender.context.unrestricted)

    def try_start(self, answered: Callable[[Exchange], None]) -> bool:
        """Make the first attempt without a task, if a connection and a session are idle. If ``answered`` finds no
        :attr:`outcome`, or if the result is False, the caller must continue with :meth:`run`.
        """
        if self._sessions is not None:
            self._session = self._sessions.take(self._shard, self.sender, is_patient=self.is_patient)
            if self._session is None:
                return False
        if (upstream := self._pool.take(self._destination)) is None:
            return False
        self._send(upstream, partial(answered, self))
        return True

    async def run(self) -> Outcome:
        """Make attempts until there is an outcome."""
        while self.outcome is None:
            await self.attempt()
        return self.outcome

    async def attempt(self) -> None:
        """Send the commands to one member, and wait until it has answered or failed."""
        try:
            if self._failures > 1:
                await asyncio.sleep(RETRY_S)
            if self._needs_session and self._sessions is not None and self._session is None:
                self._session = await self._sessions.lease(self._shard, self.sender, is_patient=self.is_patient)
                self._needs_session = self._session is not None
            ended = asyncio.get_running_loop().create_future()
            self._send(await self._pool.lease(self._destination), partial(_wake, ended))
            await ended
        except RaftKVError as error:
            if self.in_doubt:
                self._retry_or_end(error)
            else:
                self._end(b"", error)
        except BaseException:
            self._end(b"", self._lost("the exchange was cancelled"))
            if self.upstream is not None:
                self.upstream.abort()
            raise

    def _send(self, upstream: Upstream, ended: Callable[[], None]) -> None:
        session = self._session
        head = self._head if session is None else session_head(session.identity, session.sequence, len(self._data))
        self.upstream, upstream.is_patient = upstream, self.is_patient
        upstream.is_repeatable = self._failures < READ_ATTEMPTS - 1 if not self._writes else session is not None
        upstream.send(self.sender.context, self._data, self._count, partial(self._answered, upstream, ended), head)
        if self.on_sent is not None:
            self.on_sent()

    def _answered(self, upstream: Upstream, ended: Callable[[], None], replies: bytes, cause: str) -> None:
        self.upstream = None
        if self.outcome is not None:
            return
        if not cause and not replies.startswith(FAILED):
            if self.sender.context.receipts and not replies.startswith(b"-") and replies not in NILS:
                self._unreceipted = upstream
            else:
                self._pool.release(upstream)
            if self.in_doubt and self._session is not None and self._is_refused_for_now(replies):
                if self.is_patient:
                    self._retry_or_end(BusyError("its keys stayed locked"))
                else:
                    self._end(b"", self._lost("its keys stayed locked"))
            elif not self.in_doubt or self.is_final is None or self.is_final(replies):
                self._end(replies, None)
        else:
            self._failed(upstream, replies, cause)
        ended()

    @property
    def unreceipted_request(self) -> tuple[bytes, int] | None:
        """The session and the sequence number of a pop whose receipt is due. The session stays leased until then."""
        session = self._session
        return None if session is None or self._unreceipted is None else (session.identity, session.sequence)

    def give_receipt(self) -> None:
        """Take over the elements in the reply, if it has any. Until then, the shard puts them back if this process exits."""
        upstream, self._unreceipted = self._unreceipted, None
        if upstream is not None:
            upstream.give_receipt()
            self._pool.release(upstream)
            self._release_session(len(self.outcome[0]) if self.outcome else 0)

    def _is_refused_for_now(self, replies: bytes) -> bool:
        """Return whether a command got a refusal that its session may not have stored, so that an earlier attempt
        could still run.
        """
        found = split_replies(replies, [1] * self._count) or ()
        return any(reply.startswith(b"-TRYAGAIN ") and reply != NOT_RUN for reply in found)

    def _failed(self, upstream: Upstream, replies: bytes, cause: str) -> None:
        now = self._pool.node.now
        if self.is_patient and now - upstream.since > BLOCKED_S and cause:
            self._began, self._failures = now, 0
        error = self._lost(cause) if cause else decode_failure(replies)
        if not cause and error.code in _MEMBER_FAILURES:
            self._pool.avoid(upstream.node_id)
        is_repeatable = upstream.is_repeatable
        self._pool.release(upstream)
        if self._head and error.definite:
            self._end(NOT_RUN * self._count, None)
            return
        if not is_repeatable:
            self._end(replies if cause else b"", error)
            return
        failure, context = self._classify(error), self.sender.context
        match self.after(failure):
            case Next.RESEND:
                self._retry_or_end(error)
            case Next.START_ANEW if error.message == OVERLOADED:  # its parts would only add to the load
                self._end(b"", error)
            case Next.START_ANEW if failure is Failure.DECLINED and (context.shared or context.in_order):
                self._end(NOT_RUN * self._count, None)
            case Next.START_ANEW if failure is Failure.DECLINED:
                self._release_session(0)
                self._needs_session = False
            case Next.START_ANEW:
                self._discard_session()
                self._retry_or_end(
                    BusyError(f"the proxy's session on shard {self._shard} expired; the command did not run")
                )
            case Next.GIVE_UP:
                self._end(b"", self._lost("its session has expired"))

    def _classify(self, error: RaftKVError) -> Failure:
        if error.code == SessionError.code:
            return Failure.SESSION_EXPIRED
        if not error.definite:
            return Failure.UNANSWERED
        return Failure.UNAVAILABLE if self._session is None or error.code in _MEMBER_FAILURES else Failure.DECLINED

    def _retry_or_end(self, error: RaftKVError) -> None:
        node = self._pool.node
        patience_s = node.settings.request_timeout_ms / 1000
        if self.is_patient and self.in_doubt and self._session is not None:
            patience_s = max(patience_s, self._session.ttl_s)  # giving up could lose an element
        self._failures += 1
        has_lost_branch = error.message.endswith(NO_DATABASE)  # no later attempt can succeed
        if has_lost_branch or (self._failures > 1 and node.now >= self._began + patience_s):
            hides_doubt = self.in_doubt and error.definite
            self._end(b"", self._lost(f"its last error was {error.code}") if hides_doubt else error)

    def _lost(self, cause: str) -> RaftKVError:
        return lost(self._shard, cause, writes=self._writes)

    def _end(self, replies: bytes, error: RaftKVError | None) -> None:
        self.outcome = replies, error
        self.on_sent = self.is_final = None  # a reference cycle would keep the replies
        if error is not None and not error.definite:
            self._discard_session()
        elif self._unreceipted is None:
            self._release_session(len(replies))

    def _release_session(self, reply_bytes: int) -> None:
        session, self._session = self._session, None
        if session is not None and self._sessions is not None:
            self._sessions.release(session, reply_bytes)

    def _discard_session(self) -> None:
        session, self._session = self._session, None
        if session is not None and self._sessions is not None:
            self._sessions.discard(session)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.cancelled():
        waiter.set_result(None)


def lost(shard: int, cause: str, *, writes: bool) -> RaftKVError:
    """Return the error for a command that was sent but not answered."""
    if writes:
        return UnknownOutcomeError(f"the proxy got no reply from shard {shard}: {cause}; the command may have run")
    return BusyError(f"the proxy got no reply from shard {shard}: {cause}")
