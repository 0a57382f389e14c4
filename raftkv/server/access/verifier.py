"""Checks passwords without holding the event loop.

A slow hash is derived on a thread, one at a time. Each host has one place in the line for it, so that whoever guesses delays
the first login of others by one hash. What was right once is recognised at once from then on.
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
"""Matches nothing: a name that nobody has takes as long as a wrong password."""


class Verifier:
    """Of one node."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, bytes] = {}
        """A kept hash to a quick, keyed one of its password."""
        self._places = WeakValueDictionary[str, asyncio.Lock]()
        self._thread = ThreadPoolExecutor(1, "passwords")

    def recognises(self, password: bytes, kept: Sequence[bytes]) -> bool:
        """Whether it is right as far as can be told at once; after :meth:`study`, whether it is right."""
        mark = self._mark(password)
        if any(hmac.compare_digest(self._known.get(one, b""), mark) for one in kept):
            return True
        return bool(matching(password, (one for one in kept if not is_slow(one))))

    async def study(self, password: bytes, kept: Sequence[bytes], host: str) -> None:
        """Compare it with the slow hashes."""
        place = self._places.setdefault(host, asyncio.Lock())
        async with place:
            if self.recognises(password, kept):  # a pool opens its connections all at once
                return
            slow = [one for one in kept if is_slow(one)] or [_DECOY]
            for one in await asyncio.get_running_loop().run_in_executor(self._thread, matching, password, slow):
                if len(self._known) >= KNOWN_MAX:
                    del self._known[next(iter(self._known))]
                self._known[one] = self._mark(password)

    def _mark(self, password: bytes) -> bytes:
        return hmac.digest(self._key, password, "sha256")
