"""Runs slow disk operations on a background thread."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread

BackgroundRunner = Callable[[Callable[[], None]], Callable[[], bool]]
"""Starts slow work off the event loop. The returned function reports whether the work is done, or re-raises
its error.
"""


def run_inline(work: Callable[[], None]) -> Callable[[], bool]:
    """A :data:`BackgroundRunner` that runs ``work`` synchronously."""
    work()
    return lambda: True


def run_in_background(work: Callable[[], None], on_done: Callable[[], None]) -> Callable[[], bool]:
    """Start ``work`` on a new thread, which then calls ``on_done``, and return a function to poll for completion.

    The returned function gives True once ``work`` has finished, and re-raises any exception from ``work``.
    """
    finished: Future[None] = Future()

    def run() -> None:
        try:
            work()
            finished.set_result(None)
        except BaseException as error:  # noqa: BLE001 -- re-raised by is_done()
            finished.set_exception(error)
        on_done()

    def is_done() -> bool:
        if not finished.done():
            return False
        finished.result()
        return True

    Thread(target=run, name="aside", daemon=True).start()
    return is_done
