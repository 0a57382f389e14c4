"""Lets a caller push bytes to a library function that insists on pulling them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Protocol


class Sink(Protocol):
    """The destination of a file that is written from start to end."""

    def write(self, data: bytes) -> None: ...

    def finish(self) -> None:
        """Complete the file."""
        ...

    def abort(self) -> None:
        """Give up the file, unless it is complete."""
        ...


class CallbackSink:
    """A :class:`Sink` for a stream, which is neither completed nor withdrawn."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write

    def write(self, data: bytes) -> None:
        self._write(data)

    def finish(self) -> None:
        """Do nothing."""

    def abort(self) -> None:
        """Do nothing."""


class _AbortedError(Exception):
    """Ends the consumer's iteration in a way that it cannot mistake for the end of the data."""


class Pipe:
    """A :class:`Sink` that runs ``consume`` on a thread, over the pieces that are written. One piece waits at most.

    :meth:`write` and :meth:`finish` raise the consumer's exception.
    """

    def __init__(self, consume: Callable[[Iterator[bytes]], object]) -> None:
        self._changed = threading.Condition()
        self._piece: bytes | None = None
        self._is_finished = self._is_aborted = self._has_returned = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(consume,), name="pipe", daemon=True)
        self._thread.start()

    def write(self, data: bytes) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._piece is None or self._has_returned)
            if self._error is not None:
                raise self._error
            self._piece = data
            self._changed.notify_all()

    def finish(self) -> None:
        with self._changed:
            self._is_finished = True
            self._changed.notify_all()
        self._thread.join()
        if self._error is not None:
            raise self._error

    def abort(self) -> None:
        with self._changed:
            self._is_aborted = True
            self._changed.notify_all()
        self._thread.join()

    def _pieces(self) -> Iterator[bytes]:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._piece is not None or self._is_finished or self._is_aborted)
                if self._is_aborted:
                    raise _AbortedError
                piece, self._piece = self._piece, None
                self._changed.notify_all()
            if piece is None:
                return
            yield piece

    def _run(self, consume: Callable[[Iterator[bytes]], object]) -> None:
        try:
            consume(self._pieces())
        except BaseException as error:  # noqa: BLE001 -- raised again on the writer's thread
            self._error = error
        with self._changed:
            self._has_returned = True
            self._changed.notify_all()
