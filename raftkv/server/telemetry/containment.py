"""Keeps an unexpected exception from spreading beyond the request, connection or step that raised it.

Some code serves many clients at once, or is called by the Raft replica or the state machine. Such code wraps each unit
of work in an error boundary (:class:`contain`). The boundary catches the exception and reports it
(:mod:`raftkv.server.telemetry.internal_errors`). The code that set up the boundary must make sure that no client is
left waiting.

If the exception passed through consensus code, Raft's state may be half updated. The node then halts, whichever
boundary caught the exception.

Boundaries take effect once a node has called :func:`enable`. Unit tests and the simulator run components without a
node, and see every exception.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from functools import wraps
from typing import Final, ParamSpec

from raftkv.server.telemetry.internal_errors import Where, report

P = ParamSpec("P")

_CONSENSUS: Final = "raftkv.consensus."

_halt: Callable[[str], None] | None = None


def enable(halt: Callable[[str], None]) -> None:
    """From now on, catch and report unexpected exceptions instead of propagating them.

    ``halt`` is called with a reason to stop the replica if such an exception came through the consensus layer.
    """
    global _halt  # noqa: PLW0603 -- a process runs one node
    _halt = halt


def handle(where: Where, error: BaseException) -> None:
    """Report an unexpected exception, and halt the node if the exception passed through consensus code.

    If :func:`enable` has not been called, re-raise the exception instead.

    Hot paths call this function from their own ``except`` clause. Unlike the :class:`contain` context manager, such a
    clause costs nothing when there is no exception.
    """
    if _halt is None:
        raise error
    report(where, error)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    if any(name.startswith(_CONSENSUS) for name in modules):
        _halt(f"the consensus layer raised {error!r}")


class contain:  # noqa: N801 -- used like contextlib.suppress
    """A context manager or decorator that catches an unexpected exception and passes it to :func:`handle`.

    ``recover`` then runs, and an exception that it raises is handled in the same way.
    """

    __slots__ = ("_recover", "_where")

    def __init__(self, where: Where, recover: Callable[[], object] | None = None) -> None:
        self._where: Where = where
        self._recover = recover

    def __enter__(self) -> None:
        return None

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self._caught(error)
        return True

    def __call__(self, function: Callable[P, object]) -> Callable[P, None]:
        @wraps(function)
        def contained(*args: P.args, **kwargs: P.kwargs) -> None:
            try:
                function(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 -- this is the boundary
                self._caught(error)

        return contained

    def _caught(self, error: Exception) -> None:
        handle(self._where, error)
        if self._recover is not None:
            with contain(self._where):
                self._recover()
