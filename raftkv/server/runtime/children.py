"""Waits for a forked child (:mod:`raftkv.util.forked`) on the event loop."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Final

from raftkv.util import forked

POLL_S: Final = 0.02


async def run_forked(what: str, work: Callable[[], object]) -> int:
    """Run ``work`` in a forked child and return its exit status. Cancellation kills the child."""
    child = forked.start(what, work)
    try:
        while (status := forked.exit_status(child)) is None:  # noqa: ASYNC110 -- a child's exit raises no event
            await asyncio.sleep(POLL_S)
    except asyncio.CancelledError:
        os.kill(child, signal.SIGKILL)
        asyncio.get_running_loop().run_in_executor(None, os.waitpid, child, 0)
        raise
    return status
