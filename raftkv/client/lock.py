"""A distributed lock with a fencing token, with the interface of redis-py's ``Lock``.

A lock that expires cannot guarantee mutual exclusion by itself: a holder that pauses may resume after the lock has passed
to another client. Each acquisition therefore gets a fencing token that is greater than all earlier ones for that lock.
The holder sends it with every write, and the protected resource rejects a token below the highest it has seen.

The lock is the key ``name``, which holds a random owner id. The tokens come from the counter ``name:fence``. A missing
counter starts at the cluster's clock in microseconds, so tokens keep increasing even if the counter is evicted or deleted.

The locks ``name`` and ``name:fence`` therefore need the same key. Neither key can be renamed, because clients of all
releases must agree on both. Instead, whichever of the two locks finds the other's value there raises LockError.

A sharded cluster needs the counter in the lock's slot. Unless the name has a hash tag, the counter gets another key
there, which starts at the clock and so continues above the tokens of the old one. A client that does not know yet that
the cluster is sharded must not reach the old counter across slots, because its tokens would be lower.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import threading
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import lru_cache
from itertools import count
from types import SimpleNamespace
from typing import Any, Final, Self

from raftkv.client.conversion import Word, text, to_bytes
from raftkv.client.errors import CrossSlotError, LockError, LockNotOwnedError
from raftkv.errors import RaftKVError
from raftkv.protocol.slots import key_slot

# The server knows this script by its digest (raftkv.commands.scripts.locks).
_ACQUIRE: Final = """
if redis.call('EXISTS', KEYS[1]) == 1 then
  if KEYS[1]:sub(-6) == ':fence' and redis.pcall('PTTL', KEYS[1]) == -1 then
    local value = redis.pcall('GET', KEYS[1]) -- a counter has the 16 digits of a time in microseconds
    if type(value) == 'string' and #value == 16 and not value:find('%D') then
      return 'its key is the fencing counter of the lock whose name lacks the suffix ":fence"'
    end
  end
  return false
end
local counter = redis.call('GET', KEYS[2])
if counter and not counter:find('^%-?%d+$') then
  return 'the key of its fencing counter, which has the suffix ":fence", holds another lock or value'
elseif not counter then
  if type(redis.pcall('CGET', KEYS[2])) ~= 'table' then -- CGET succeeds only in an eventual database
    return redis.error_reply('ERR a lock needs a linearizable database, and this one is eventual')
  end
  local now = redis.call('TIME')
  redis.call('SET', KEYS[2], now[1] .. string.format('%06d', now[2]))
end
local token = redis.call('INCR', KEYS[2])
redis.call('SET', KEYS[1], ARGV[1])
if ARGV[2] ~= '0' then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end
return token
"""
_RELEASE: Final = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
"""
_EXTEND: Final = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
local left = ARGV[3] == 'add' and math.max(0, redis.call('PTTL', KEYS[1])) or 0
return redis.call('PEXPIRE', KEYS[1], left + ARGV[2])
"""

_CLEANUPS: Final[set[asyncio.Task[None]]] = set()
"""The tasks that release abandoned locks. The event loop keeps only weak references to tasks."""


def _milliseconds(seconds: float) -> int:
    if not 0 < seconds < 2**32:
        raise LockError(f"a lock's time must be a positive number of seconds, not {seconds!r}")
    return math.ceil(seconds * 1000)


@lru_cache(maxsize=256)
def _counter_in_slot(name: bytes) -> bytes:
    """Return the key of a lock's counter on a sharded cluster. It starts with the name, to match the same ACL rules."""
    slot, usual = key_slot(name), name + b":fence"
    for key in (usual, b"%b{%b}" % (usual, name)):
        if key_slot(key) == slot:
            return key
    # Stray braces in the name defeat a hash tag, so try suffixes: one in 16,384 fits.
    return next(key for number in count() if key_slot(key := b"%b:%d" % (usual, number)) == slot)


class _BaseLock:
    """The base of :class:`Lock` and :class:`AsyncLock`. With asyncio, the ``_send`` methods return awaitables."""

    def __init__(
        self,
        client: Any,
        name: Word,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> None:
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.raise_on_release_error = raise_on_release_error
        self._client = client
        self._local: Any = threading.local() if thread_local else SimpleNamespace()
        self._acquire, self._release, self._extend = map(client.register_script, (_ACQUIRE, _RELEASE, _EXTEND))

    @property
    def fencing_token(self) -> int:
        """The token of the current acquisition. Raises LockError if the lock was not acquired or has been released."""
        return self._held()[1]

    def _held(self) -> tuple[bytes, int]:
        """Return the owner id and the fencing token."""
        grant: tuple[bytes, int] | None = getattr(self._local, "grant", None)
        if grant is None:
            raise LockError(f"the lock {self.name!r} has not been acquired")
        return grant

    def _give_up_at(self, blocking: bool | None, blocking_timeout: float | None) -> float:
        if not (self.blocking if blocking is None else blocking):
            return -math.inf
        wait_s = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        return math.inf if wait_s is None else time.monotonic() + wait_s

    def _send_acquire(self, owner: bytes, *, sharded: bool) -> Any:
        ttl_ms, name = _milliseconds(self.timeout) if self.timeout else 0, to_bytes(self.name)
        keys = [self.name, _counter_in_slot(name) if sharded else name + b":fence"]
        return self._acquire(keys, [owner, ttl_ms], self._client._one_slot())

    def _is_granted(self, owner: bytes, reply: int | bytes | str | None) -> bool:
        """Process the reply to an attempt: a fencing token, None if the lock is held, or why its name is unusable."""
        if isinstance(reply, bytes | str):
            raise LockError(f"the lock {self.name!r} needs another name: {text(reply)}")
        if reply is not None:
            self._local.grant = owner, reply
        return reply is not None

    def _send_release(self) -> Any:
        return self._release([self.name], [self._held()[0]])

    def _send_extend(self, seconds: float, replace_ttl: bool) -> Any:
        owner = self._held()[0]
        if not self.timeout:
            raise LockError(f"the lock {self.name!r} has no timeout to extend")
        return self._extend([self.name], [owner, _milliseconds(seconds), "replace" if replace_ttl else "add"])

    def _forget(self, grant: tuple[bytes, int]) -> None:
        """Clear the owner id and token after a release, unless this object has acquired the lock again meanwhile."""
        if self._local.grant is grant:
            self._local.grant = None

    def _require_owned(self, reply: int) -> bool:
        if not reply:
            raise LockNotOwnedError(f"the lock {self.name!r} has expired or belongs to another owner")
        return True

    def _is_own(self, value: Word | None) -> bool:
        grant = getattr(self._local, "grant", None)
        return grant is not None and value is not None and to_bytes(value) == grant[0]

    def _ignored_on_exit(self) -> AbstractContextManager[None]:
        return nullcontext() if self.raise_on_release_error else suppress(LockError)


def _owner_id(token: Word | None) -> bytes:
    return to_bytes(secrets.token_hex(16) if token is None else token)


class Lock(_BaseLock):
    """A lock of the blocking client: ``with client.lock("job", timeout=30) as lock: write(lock.fencing_token)``."""

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: Word | None = None,
    ) -> bool:
        """Try to take the lock every ``sleep`` seconds, and return whether it was taken. ``token`` is the owner id."""
        owner, give_up_at = _owner_id(token), self._give_up_at(blocking, blocking_timeout)
        pause_s = self.sleep if sleep is None else sleep
        while not self._is_granted(owner, self._attempt(owner)):
            if time.monotonic() + pause_s > give_up_at:
                return False
            time.sleep(pause_s)
        return True

    def _attempt(self, owner: bytes) -> Any:
        try:
            return self._send_acquire(owner, sharded=self._client.sharded)
        except CrossSlotError:  # the client did not know yet
            return self._send_acquire(owner, sharded=True)

    def release(self) -> None:
        """Release the lock. Raises LockNotOwnedError if it has expired."""
        grant = self._held()
        released = self._send_release()
        self._forget(grant)
        self._require_owned(released)

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add seconds to the lock's remaining time, or replace it. Raises LockNotOwnedError if it has expired."""
        return self._require_owned(self._send_extend(additional_time, replace_ttl))

    def reacquire(self) -> bool:
        """Reset the lock's remaining time to its ``timeout``. The fencing token does not change."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def locked(self) -> bool:
        """Return whether any client holds the lock."""
        return bool(self._client.exists(self.name))

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        return self._is_own(self._client.get(self.name))

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockError(f"the lock {self.name!r} was not acquired in time")
        return self

    def __exit__(self, *_: object) -> None:
        with self._ignored_on_exit():
            self.release()


class AsyncLock(_BaseLock):
    """:class:`Lock` for asyncio, used with ``async with``. Give each task its own object."""

    async def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: Word | None = None,
        sleep: float | None = None,
    ) -> bool:
        """Like :meth:`Lock.acquire`, with the argument order of ``redis.asyncio``."""
        owner, give_up_at = _owner_id(token), self._give_up_at(blocking, blocking_timeout)
        pause_s = self.sleep if sleep is None else sleep
        while not self._is_granted(owner, await self._try_acquire(owner)):
            if time.monotonic() + pause_s > give_up_at:
                return False
            await asyncio.sleep(pause_s)
        return True

    async def _try_acquire(self, owner: bytes) -> Any:
        """Make one attempt. If the caller is cancelled, finish it in the background and release what it acquired."""
        attempt: asyncio.Future[Any] = asyncio.ensure_future(self._attempt(owner))
        try:
            return await asyncio.shield(attempt)
        except asyncio.CancelledError:
            cleanup = asyncio.create_task(self._release_abandoned(attempt, owner))
            _CLEANUPS.add(cleanup)
            cleanup.add_done_callback(_CLEANUPS.discard)
            raise

    async def _attempt(self, owner: bytes) -> Any:
        try:
            return await self._send_acquire(owner, sharded=self._client.sharded)
        except CrossSlotError:  # the client did not know yet
            return await self._send_acquire(owner, sharded=True)

    async def _release_abandoned(self, attempt: asyncio.Future[Any], owner: bytes) -> None:
        with suppress(RaftKVError):  # no caller is left to report it to; the lock's timeout still applies
            if isinstance(await attempt, int):
                await self._release([self.name], [owner])

    async def release(self) -> None:
        """See :meth:`Lock.release`."""
        grant = self._held()
        released = await self._send_release()
        self._forget(grant)
        self._require_owned(released)

    async def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """See :meth:`Lock.extend`."""
        return self._require_owned(await self._send_extend(additional_time, replace_ttl))

    async def reacquire(self) -> bool:
        """See :meth:`Lock.reacquire`."""
        return await self.extend(self.timeout or 0, replace_ttl=True)

    async def locked(self) -> bool:
        """See :meth:`Lock.locked`."""
        return bool(await self._client.exists(self.name))

    async def owned(self) -> bool:
        """See :meth:`Lock.owned`."""
        return self._is_own(await self._client.get(self.name))

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockError(f"the lock {self.name!r} was not acquired in time")
        return self

    async def __aexit__(self, *_: object) -> None:
        with self._ignored_on_exit():
            await self.release()
