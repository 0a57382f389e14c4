"""The sessions under which the proxy sends writes to other shards (:mod:`raftkv.machine.sessions`).

A session is leased for one exchange, as a connection is. So it stores the replies of one exchange at most, and a blocked
pop delays the acknowledgement of no other request. The proxy closes the sessions that it no longer needs, because a
draining shard waits for them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftkv.errors import NoLeaderError
from raftkv.machine.batch import SESSION_ID_BYTES
from raftkv.server.client_state import LINEARIZABLE
from raftkv.server.connections import ConnectionHost
from raftkv.server.proxy.context import NO_SESSIONS, Context, Sender, Upkeep

TTL_S: Final = 30
"""How long the sessions of a proxy that has died stay in a shard, unless ``session_ttl_s`` is shorter. Those of patient
exchanges stay for all of ``session_ttl_s``, so that the proxy can find a popped element after a long outage.
"""
SHORT_IDLE_S: Final = 0.5
"""An idle session is closed after this long if it holds large replies, or if its shard is draining."""
LARGE_REPLY_BYTES: Final = 1 << 20
UNSUPPORTED_S: Final = 2.0
"""For how long a shard below cluster version 10 is not asked again."""

Call: TypeAlias = Callable[[int, Sender], Coroutine[Any, Any, bytes]]
"""Has a shard do the upkeep in the sender's context, and returns the encoded reply."""


@dataclass(slots=True, eq=False)
class Session:
    """The proxy's end of a session in one shard."""

    shard: int
    identity: bytes
    ttl_s: int
    sender: Sender
    """Its last user, whose connections also carry its upkeep."""
    used_at: float
    """When its TTL last started, as far as the proxy knows."""
    sequence: int = 0
    """That of its current request, which acknowledges all earlier ones."""
    reply_bytes: int = 0


class Sessions:
    """Opens, lends, renews and closes a node's sessions in other shards."""

    def __init__(self, node: ConnectionHost, call: Call, spawn: Callable[[Coroutine[Any, Any, Any]], object]) -> None:
        self._node = node
        self._call = call
        self._spawn = spawn
        self._idle: defaultdict[tuple[int, int], list[Session]] = defaultdict(list)
        """By shard and TTL."""
        self._leased: dict[Session, None] = {}
        self._unsupported_until: dict[int, float] = {}

    def _ttl_s(self, *, is_patient: bool) -> int:
        longest_s = self._node.settings.session_ttl_s
        return longest_s if is_patient else min(TTL_S, longest_s)

    def are_supported(self, shard: int) -> bool:
        """Return False if the shard has recently said that it is too old for these sessions."""
        return self._unsupported_until.get(shard, 0.0) <= self._node.now

    def take(self, shard: int, sender: Sender, *, is_patient: bool) -> Session | None:
        """Lease an idle session for a new request, if there is one."""
        idle = self._idle[shard, self._ttl_s(is_patient=is_patient)]
        return self._lend(idle.pop(), sender) if idle else None

    async def lease(self, shard: int, sender: Sender, *, is_patient: bool) -> Session | None:
        """Lease a session, opening one if necessary. Return None if the shard is too old. Raises NoLeaderError."""
        if session := self.take(shard, sender, is_patient=is_patient):
            return session
        ttl_s = self._ttl_s(is_patient=is_patient)
        reply = await self._call(shard, _with_upkeep(sender, Upkeep(open_ttl_ms=1000 * ttl_s)))
        if reply == NO_SESSIONS:
            self._unsupported_until[shard] = self._node.now + UNSUPPORTED_S
            return None
        if reply.startswith(b"-"):
            code, _, cause = reply[1:-2].decode(errors="replace").partition(" ")
            if code != NoLeaderError.code:
                cause = f"shard {shard} did not open a session for the proxy ({code}); the command did not run"
            raise NoLeaderError(cause)
        identity = bytes.fromhex(reply[-2 - 2 * SESSION_ID_BYTES : -2].decode())
        return self._lend(Session(shard, identity, ttl_s, sender, self._node.now), sender)

    def _lend(self, session: Session, sender: Sender) -> Session:
        session.sender = sender
        session.sequence += 1
        self._leased[session] = None
        return session

    def release(self, session: Session, reply_bytes: int) -> None:
        """End the lease of a session whose request was answered."""
        del self._leased[session]
        session.used_at, session.reply_bytes = self._node.now, reply_bytes
        self._idle[session.shard, session.ttl_s].append(session)

    def discard(self, session: Session) -> None:
        """End the lease of a session that may have expired, or whose request is still in doubt."""
        del self._leased[session]
        self._send_upkeep([session], close=True)

    def step(self) -> None:
        """Renew the sessions of long exchanges, and close those that are idle."""
        now = self._node.now
        due = [session for session in self._leased if now - session.used_at > session.ttl_s / 4]
        for session in due:
            session.used_at = now
        self._send_upkeep(due, close=False)
        if not any(self._idle.values()):
            return
        active = {shard.number for shard in self._node.shards.shards() if shard.state != "draining"}

        def is_needed(session: Session) -> bool:
            is_cheap = session.shard in active and session.reply_bytes < LARGE_REPLY_BYTES
            return now - session.used_at < (min(TTL_S, session.ttl_s) / 2 if is_cheap else SHORT_IDLE_S)

        for idle in self._idle.values():
            self._send_upkeep([session for session in idle if not is_needed(session)], close=True)
            idle[:] = filter(is_needed, idle)

    def close_idle(self) -> None:
        for idle in self._idle.values():
            self._send_upkeep(idle, close=True)
            idle.clear()

    def _send_upkeep(self, sessions: list[Session], *, close: bool) -> None:
        """Renew or close sessions in the background. If that fails, their TTL decides."""
        groups: defaultdict[tuple[int, str], list[Session]] = defaultdict(list)
        for session in sessions:
            groups[session.shard, session.sender.user].append(session)
        for (shard, _), group in groups.items():
            identities = tuple(session.identity for session in group)
            upkeep = Upkeep(close=identities) if close else Upkeep(renew=identities)
            self._spawn(self._call(shard, _with_upkeep(group[0].sender, upkeep)))


def _with_upkeep(sender: Sender, upkeep: Upkeep) -> Sender:
    old = sender.context
    return Sender(sender.user, Context(0, 2, LINEARIZABLE, old.name, old.address, unrestricted=True, upkeep=upkeep))
