"""Runs one request at a time in a child process, which a thread waits for."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from raftkv.backups.channel import Connect, ForkError, Request, Result, Succeeded, Worker
from raftkv.errors import RaftKVError


class JobSlot:
    """The callbacks run on the event loop, and ``done`` comes last, unless the job is cancelled."""

    def __init__(self) -> None:
        self.is_free = True
        self.is_cancelled = False
        self._worker: Worker | None = None

    def start(
        self,
        request: Request,
        done: Callable[[Result], None],
        connect: Callable[[int, socket.socket], None] = lambda _shard, stream: stream.close(),
        succeeded: Callable[[int], None] = lambda _finished_ms: None,
    ) -> None:
        """``connect`` gets a shard's number, and a socket to connect to it."""
        self.is_free = self.is_cancelled = False
        self._loop = asyncio.get_running_loop()
        self._connect, self._succeeded, self._done = connect, succeeded, done
        threading.Thread(target=self._run, args=(request,), name="backup", daemon=True).start()

    def cancel(self) -> None:
        self.is_cancelled = True
        if self._worker is not None:
            self._worker.kill()

    def _run(self, request: Request) -> None:
        try:
            with closing(Worker()) as self._worker:
                result = Result() if self.is_cancelled else self._worker.call(request, self._answer)
        except ForkError as error:
            result = Result(error.message, fork=error.fork)
        except Exception as error:  # noqa: BLE001 -- no failure of a backup may stop the node, or the schedule
            result = Result(error.message if isinstance(error, RaftKVError) else repr(error))
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._finish, result)

    def _finish(self, result: Result) -> None:
        self.is_free, self._worker = True, None
        if not self.is_cancelled:
            self._done(result)

    def _answer(self, question: Connect | Succeeded) -> None:
        assert self._worker is not None
        if isinstance(question, Succeeded):
            self._loop.call_soon_threadsafe(self._succeeded, question.finished_ms)
            return
        ours, theirs = socket.socketpair()
        with theirs:
            self._loop.call_soon_threadsafe(self._connect, question.shard, ours)
            self._worker.channel.send_socket(theirs)
