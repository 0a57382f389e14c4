"""One run of the backup schedule, in a child process that a thread waits for."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from raftkv.backups.channel import BackUp, Connect, Register, Result, Succeeded, Worker
from raftkv.errors import RaftKVError


class Job:
    """Starts at once. The callbacks run on the event loop, and ``done`` comes last, also after :meth:`cancel`."""

    def __init__(
        self,
        request: BackUp | Register,
        connect: Callable[[int, socket.socket], None],
        succeeded: Callable[[int], None],
        done: Callable[[Result], None],
    ) -> None:
        """``connect`` gets a shard's number, and a socket to connect to it."""
        self.request = request
        self.is_cancelled = False
        self._loop = asyncio.get_running_loop()
        self._connect, self._succeeded, self._done = connect, succeeded, done
        self._worker: Worker | None = None
        threading.Thread(target=self._run, name="backup", daemon=True).start()

    def cancel(self) -> None:
        self.is_cancelled = True
        if self._worker is not None:
            self._worker.kill()

    def _run(self) -> None:
        try:
            with closing(Worker()) as self._worker:
                result = Result() if self.is_cancelled else self._worker.call(self.request, self._answer)
        except Exception as error:  # noqa: BLE001 -- no failure of a backup may stop the node, or the schedule
            result = Result(error.message if isinstance(error, RaftKVError) else repr(error))
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._done, result)

    def _answer(self, question: Connect | Succeeded) -> None:
        assert self._worker is not None
        if isinstance(question, Succeeded):
            self._loop.call_soon_threadsafe(self._succeeded, question.finished_ms)
            return
        ours, theirs = socket.socketpair()
        with theirs:
            self._loop.call_soon_threadsafe(self._connect, question.shard, ours)
            self._worker.channel.send_socket(theirs)
