"""Awaits the output or the end of a forked child, which sees the state at the time of the fork.

The child writes only as fast as the parent reads, so neither holds more than a chunk.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Iterable
from typing import Final, NoReturn, Self

from raftkv.util import forked

_POLL_S: Final = 0.001
_WAIT_S: Final = 0.02
_REAP_S: Final = 0.1


class ChildOutput:
    """The bytes that a forked child generates. Leaving the ``with`` block kills a child that is still running."""

    def __init__(self, *, borrows: bool = True, niceness: int = 0) -> None:
        """Fork, and return in both processes. The child must end with :meth:`send`. Raises OSError."""
        self._status: int | None = None
        self._socket, child_end = socket.socketpair()
        self._socket.setblocking(False)
        self._into = child_end.detach()
        try:
            self._child = forked.fork({self._into}, borrows=borrows, niceness=niceness)
        except OSError:
            self._socket.close()
            os.close(self._into)
            raise
        if self._child:
            os.close(self._into)

    @classmethod
    def of(cls, what: str, chunks: Callable[[], Iterable[bytes]], *, borrows: bool = True) -> Self:
        """Generate ``chunks`` in the background, as :func:`raftkv.util.forked.start` does. Raises OSError."""
        if (child := cls(borrows=borrows, niceness=forked.CHILD_NICENESS)).is_this_process:
            child.send(what, chunks)
        return child

    @property
    def is_this_process(self) -> bool:
        return not self._child

    def send(self, what: str, chunks: Callable[[], Iterable[bytes]]) -> NoReturn:
        """Write the child's output, and exit."""

        def write() -> None:
            with os.fdopen(self._into, "wb") as file:
                file.writelines(chunks())

        forked.exit_after(what, write)

    async def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or none after the last. Raises ChildProcessError if the child has failed."""
        await asyncio.sleep(0)  # reading and sending can both finish without suspending, so yield to other clients
        # Read the socket directly, without an asyncio transport. If a transport's set-up is cancelled, uvloop closes
        # the descriptor, and the socket object then closes it again.
        if chunk := await asyncio.get_running_loop().sock_recv(self._socket, size):
            return chunk
        while not self._has_exited():  # noqa: ASYNC110 -- the child closed its socket and is exiting, and no event signals that
            await asyncio.sleep(_POLL_S)
        if self._status:
            raise ChildProcessError(forked.failure(self._status) or f"the child exited with status {self._status}")
        return b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._socket.close()

    def _has_exited(self) -> bool:
        if self._status is None:  # once the child has been reaped, its pid must not be used again
            self._status = forked.exit_status(self._child)
        return self._status is not None

    def kill(self) -> None:
        """End the child if it still runs, and reap it later."""
        if not self._has_exited():
            os.kill(self._child, signal.SIGKILL)
            asyncio.get_running_loop().call_later(_REAP_S, self.kill)


async def run_forked(what: str, work: Callable[[], object]) -> int:
    """Run ``work`` in a forked child and return its exit status. Cancellation kills the child."""
    child = forked.start(what, work)
    try:
        while (status := forked.exit_status(child)) is None:  # noqa: ASYNC110 -- a child's exit raises no event
            await asyncio.sleep(_WAIT_S)
    except asyncio.CancelledError:
        os.kill(child, signal.SIGKILL)
        asyncio.get_running_loop().run_in_executor(None, os.waitpid, child, 0)
        raise
    return status
