"""From work that calls back to work that is awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from raftkv.errors import RaftKVError

T = TypeVar("T")

Start = Callable[[Callable[[T, RaftKVError | None], None]], None]
"""A method of the replicator with everything but its callback filled in."""


async def completed(start: Start[T]) -> T:
    """Call ``start`` with a callback and wait for it; raises the error that the callback gets."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def done(value: T, error: RaftKVError | None) -> None:
        # The connection that waited may be gone: its task was cancelled, and nobody reads the outcome.
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(value)

    start(done)
    return await future
