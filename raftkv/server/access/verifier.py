"""Verifies passwords without blocking the event loop.

Slow hashes are derived on a thread, one at a time. Each client host gets one slot in the queue, so a host that guesses
passwords delays other hosts' first logins by only one hash. Verified passwords are cached, so later logins are
immediate.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import WeakValueDictionary

from raftkv.access.passwords import COST, is_slow, matching

KNOWN_MAX: Final = 16_384
_DECOY: Final = b"scrypt:%d:%b:" % (COST, b"0" * 32)
"""A hash that matches nothing, so that an unknown user name takes as long to reject as a wrong password."""


class Verifier:
    """Checks passwords against stored hashes, and caches successful checks."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, bytes] = {}
        """Maps a stored hash to a fast keyed hash of its verified password."""
        self._places = WeakValueDictionary[str, asyncio.Lock]()
        self._thread = ThreadPoolExecutor(1, "passwords")

    def recognises(self, password: bytes, kept: Sequence[bytes]) -> bool:
        """Return whether the password matches a fast hash or a cached slow one. Definitive only after
        :meth:`verify_slow`.
        """
        mark = self._mark(password)
        if any(hmac.compare_digest(self._known.get(one, b""), mark) for one in kept):
            return True
        return bool(matching(password, (one for one in kept if not is_slow(one))))

    async def study(self, password: bytes, kept: Sequence[bytes], host: str) -> None:
        """Check the password against the slow hashes on the worker thread, and cache any match."""
        place = self._places.setdefault(host, asyncio.Lock())
        async with place:
            if self.recognises(password, kept):  # a pool opens many connections at once; an earlier one may have cached it
                return
            slow = [one for one in kept if is_slow(one)] or [_DECOY]
            for one in await asyncio.get_running_loop().run_in_executor(self._thread, matching, password, slow):
                if len(self._known) >= KNOWN_MAX:
                    del self._known[next(iter(self._known))]
                self._known[one] = self._mark(password)

    def _mark(self, password: bytes) -> bytes:
        return hmac.digest(self._key, password, "sha256")
