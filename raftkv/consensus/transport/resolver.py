"""Resolves the host names of peers, so that a slow lookup delays nothing else.

The event loop's own resolver shares a few threads among all names, which the names of two absent nodes can occupy.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future


class Resolver:
    """Runs at most one lookup per name, each on its own thread. Results are not cached."""

    def __init__(self) -> None:
        self._lookups: dict[str, Future[list[str]]] = {}

    async def resolve(self, name: str, timeout_s: float) -> list[str]:
        """Return the IP addresses of ``name``. Raises OSError, or ValueError if it cannot be a name."""
        lookup = self._lookups.get(name)
        if lookup is None or lookup.done():
            lookup = Future()
            lookup.set_running_or_notify_cancel()  # a caller that gives up must not cancel it for the others
            try:
                threading.Thread(target=_look_up, args=(name, lookup), name="resolver", daemon=True).start()
            except RuntimeError as error:
                raise OSError(f"cannot look up {name}: {error}") from None
            self._lookups[name] = lookup
        async with asyncio.timeout(timeout_s):
            return await asyncio.wrap_future(lookup)


def _look_up(name: str, result: Future[list[str]]) -> None:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        result.set_exception(error)
    else:
        result.set_result(list(dict.fromkeys(str(address[0]) for *_, address in found)))
