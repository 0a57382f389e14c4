"""Adapts callback-style operations to ``await``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from raftkv.errors import RaftKVError

T = TypeVar("T")

Start = Callable[[Callable[[T, RaftKVError | None], None]], None]
"""A replicator method with every argument bound except its callback."""


async def completed(start: Start[T]) -> T:
    """Call ``start`` with a callback and wait for the result. Raise the error if the callback receives one."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def done(value: T, error: RaftKVError | None) -> None:
        # The future is already cancelled if the waiting connection has closed.
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(value)

    start(done)
    return await future


async def succeeded(start: Callable[[Callable[[RaftKVError | None], None]], None]) -> None:
    """Like :func:`completed`, for an operation whose callback receives only the error, or None."""

    def begin(done: Callable[[None, RaftKVError | None], None]) -> None:
        start(lambda error: done(None, error))

    await completed(begin)
