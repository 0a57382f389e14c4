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

from raftkv.access.passwords import COST, is_slow, matching_hashes

CACHE_ENTRIES_MAX: Final = 16_384
_DECOY: Final = b"scrypt:%d:%b:" % (COST, b"0" * 32)
"""A hash that matches nothing, so that an unknown user name takes as long to reject as a wrong password."""


class PasswordVerifier:
    """Checks passwords against stored hashes, and caches successful checks."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._cache: dict[bytes, bytes] = {}
        """Maps a stored hash to a fast keyed hash of its verified password."""
        self._host_locks = WeakValueDictionary[str, asyncio.Lock]()
        self._thread = ThreadPoolExecutor(1, "passwords")

    def matches_fast(self, password: bytes, stored: Sequence[bytes]) -> bool:
        """Return whether the password matches one of the ``stored`` hashes, using only cheap checks.

        A deliberately slow hash is never computed here: it matches only if an earlier successful check is cached. So
        after a False result, the caller must still try :meth:`verify_slow`.
        """
        mark = self._fast_hash(password)
        if any(hmac.compare_digest(self._cache.get(item, b""), mark) for item in stored):
            return True
        return bool(matching_hashes(password, (item for item in stored if not is_slow(item))))

    async def verify_slow(self, password: bytes, stored: Sequence[bytes], host: str) -> None:
        """Check the password against the slow hashes on the worker thread, and cache any match."""
        lock = self._host_locks.setdefault(host, asyncio.Lock())
        async with lock:
            # Check the cache again: a pool opens many connections at once, and an earlier one may have filled it.
            if self.matches_fast(password, stored):
                return
            slow = [item for item in stored if is_slow(item)] or [_DECOY]
            for item in await asyncio.get_running_loop().run_in_executor(self._thread, matching_hashes, password, slow):
                if len(self._cache) >= CACHE_ENTRIES_MAX:
                    del self._cache[next(iter(self._cache))]
                self._cache[item] = self._fast_hash(password)

    def _fast_hash(self, password: bytes) -> bytes:
        return hmac.digest(self._key, password, "sha256")
