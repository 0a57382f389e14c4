"""Notices changes to one key, at a cost that does not grow with the write load.

RAFT.WATCH reports a change at once, whatever the size of the value. But a watch slows down every write on the node,
and eventual databases have none. So the key is watched only while the log is quiet, and the watch ends with its first
change. The rest of the time, a hash of the value is compared once a round.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from typing import Final

from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import NodeConnection
from raftkv.server.http_api.key_search import KeyInfo, describe
from raftkv.server.http_api.problems import ProblemError

HASHED_BYTES_MAX: Final = 64 * 1024
UNSURE_S: Final = 5.0
"""A value that is neither watched nor hashed is reported as possibly changed at this interval."""
WATCH_TIMEOUT_S: Final = 2.0


class KeyFollower:
    """Follows one key for one stream. The stream alternates between :meth:`check` and :meth:`wait`."""

    def __init__(self, caller: Caller, db: str, key: bytes) -> None:
        self._caller = caller
        self._db = db
        self._key = key
        self._now = asyncio.get_running_loop().time
        self._watch: NodeConnection | None = None
        self._notified = True
        """Whether the next check must report a change."""
        self._had_gap = True
        """Whether the key was unwatched at some time since the last report."""
        self._state: object = None
        self._reported_at = self._now()
        self._is_oversized = False

    async def check(self, connection: NodeConnection, *, may_watch: bool) -> tuple[KeyInfo, bool]:
        """Return the key's description, and whether its value may have changed since the last check."""
        self._had_gap |= self._watch is None
        if not may_watch:
            self.unwatch()
        elif self._watch is None:
            await self._start_watch()  # before the read, so that no change falls between the two
        (info,) = await describe(self._caller, connection, [self._key])
        digest = await self._digest(connection, info)
        state = (info.type, info.memory, digest)
        is_unsure = digest is None and self._had_gap and self._now() - self._reported_at >= UNSURE_S
        changed = self._notified or is_unsure or state != self._state
        self._state, self._notified = state, False
        if changed:
            self._reported_at, self._had_gap = self._now(), self._watch is None
        return info, changed

    async def wait(self, seconds: float) -> None:
        """Return when the watch reports a change or ends, or after ``seconds``."""
        if self._watch is None:
            await asyncio.sleep(seconds)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                with suppress(ProblemError):
                    # An empty list of changes only reports progress.
                    while (push := await self._watch.next_push())[0] == b"changes" and not push[2]:
                        pass
            self._notified = True
            self.unwatch()

    def unwatch(self) -> None:
        """End the watch, if there is one."""
        if self._watch is not None:
            self._watch.close()
            self._watch, self._had_gap = None, True

    async def _start_watch(self) -> None:
        command = [b"RAFT.WATCH", b"KEY", self._key]
        if self._caller.allows(command):
            self._watch = await self._caller.connect(db=self._db, timeout_s=WATCH_TIMEOUT_S)
            try:
                await self._watch.execute(command)
            except ProblemError:
                self.unwatch()

    async def _digest(self, connection: NodeConnection, info: KeyInfo) -> bytes | None:
        """Return a hash of the value, or None if that would be expensive or is not allowed."""
        if info.type == "none":
            self._is_oversized = False
            return b""
        command = [b"DUMP", self._key]
        is_small = info.memory is not None and info.memory <= HASHED_BYTES_MAX and not self._is_oversized
        if not is_small or not self._caller.allows(command):
            return None
        payload = await connection.execute(command) or b""
        self._is_oversized = len(payload) > HASHED_BYTES_MAX  # the estimate came from a sample
        return hashlib.blake2b(payload, digest_size=16).digest()
