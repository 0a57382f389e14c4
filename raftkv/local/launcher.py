"""The owner's side of the connection to a supervisor. :mod:`raftkv.local.supervisor` describes the messages."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import sysconfig
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from raftkv.admin.children import PYTHON, search_path
from raftkv.errors import RaftKVError
from raftkv.local import messages
from raftkv.local.plan import Plan
from raftkv.platform.files import anonymous_file

LOG_TAIL_BYTES: Final = 4096
_OWN_MODULES: Final = (Path(sysconfig.get_path("stdlib")), Path(__file__).parents[2])
"""The node searches these first, because the application may have a ``persistence.py`` or ``secrets.py`` of its own."""


class Launcher:
    """Runs nodes, one at a time, under one supervisor. After an interrupted start or stop, it is closed."""

    def __init__(self) -> None:
        self.closed = False
        self._owner = os.getpid()
        self._temporary: str | None = None
        with ExitStack() as stack:
            self._log = anonymous_file("raftkv-log")
            stack.callback(os.close, self._log)
            self._socket, theirs = socket.socketpair()
            stack.enter_context(self._socket)
            with theirs:
                for end in (self._socket, theirs):
                    end.settimeout(None)  # overrides the program's socket.setdefaulttimeout()
                self._supervisor = subprocess.Popen(  # noqa: S603 -- our own module
                    [*PYTHON, "-m", "raftkv.local.supervisor"],
                    stdin=theirs.fileno(),
                    stdout=self._log,
                    stderr=self._log,
                    env=os.environ | search_path(*_OWN_MODULES),
                    start_new_session=True,  # Ctrl-C reaches only the owner, which may carry on
                )
            self._descriptors = stack.pop_all()

    @contextmanager
    def node(self, plan: Plan) -> Iterator[None]:
        """Run a node for the duration of the block. Raises RaftKVError if it fails to start or dies."""
        self._check(self._call(_request(plan)))
        try:
            yield
        except BaseException as error:
            self._stop(error)
            raise
        self._stop(None)

    @asynccontextmanager
    async def async_node(self, plan: Plan) -> AsyncIterator[None]:
        """Like :meth:`node`, but the event loop keeps running while the node starts and stops."""
        self._check(await self._async_call(_request(plan)))
        try:
            yield
        except BaseException as error:
            self._check(await self._async_call({}), error)
            raise
        self._check(await self._async_call({}))

    def close(self) -> None:
        """End the supervisor, and wait until it has stopped its node. In a forked copy of the owner, do nothing."""
        if self.closed or os.getpid() != self._owner:
            return
        self.closed = True
        with self._descriptors:
            with suppress(OSError):  # macOS refuses if the supervisor is gone
                self._socket.shutdown(socket.SHUT_RDWR)
            self._supervisor.terminate()  # it may still be importing, and not yet read the socket
            self._supervisor.wait()
            if self._temporary:  # still there only if the supervisor was killed
                shutil.rmtree(self._temporary, ignore_errors=True)

    def _stop(self, raised: BaseException | None) -> None:
        if os.getpid() == self._owner:
            self._check(self._call({}), raised)

    def _call(self, message: dict[str, Any]) -> str | None:
        with self._exchange(message):
            return self._receive()

    async def _async_call(self, message: dict[str, Any]) -> str | None:
        loop, answered = asyncio.get_running_loop(), asyncio.Event()
        with self._exchange(message):
            loop.add_reader(self._socket.fileno(), answered.set)
            try:
                await answered.wait()
            finally:
                loop.remove_reader(self._socket.fileno())
            return self._receive()

    @contextmanager
    def _exchange(self, message: dict[str, Any]) -> Iterator[None]:
        """Send a message, whose reply the block reads. A reply left unread would be mistaken for the next one."""
        try:
            with suppress(ConnectionError):  # reading the reply reports it
                messages.send(self._socket, message)
            yield
        except BaseException:
            self.close()
            raise

    def _receive(self) -> str | None:
        """Read a reply, and return its error with the end of the node's log."""
        reply = None
        with suppress(ConnectionError, EOFError):
            reply = messages.receive(self._socket)
        error = reply["error"] if reply else "lost its supervisor process"
        if error:
            tail = os.pread(self._log, LOG_TAIL_BYTES, max(0, os.fstat(self._log).st_size - LOG_TAIL_BYTES))
            error = f"the embedded node {error}\n{tail.decode(errors='replace')}".rstrip()
        if reply is None:
            self.close()
            return error
        self._temporary = reply.get("temporary")
        if "temporary" not in reply:  # the node is gone, and the next one starts with an empty log
            os.ftruncate(self._log, os.lseek(self._log, 0, os.SEEK_SET))
        return error

    @staticmethod
    def _check(error: str | None, raised: BaseException | None = None) -> None:
        """Raise ``error``, or add it to the exception that is already on its way, whose cause it probably is."""
        if error and raised:
            raised.add_note(error)
        elif error:
            raise RaftKVError(error)


def _request(plan: Plan) -> dict[str, Any]:
    return {
        "keywords": plan.keywords,
        "temporary_in": plan.temporary_in,
        "cwd": plan.cwd,
        "timeout_s": plan.start_timeout_s,
    }
