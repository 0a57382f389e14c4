"""An asyncio event loop in virtual time, on which a simulated node runs production code that uses tasks and timers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any

from raftkv.errors import RaftKVError


class VirtualLoop(asyncio.BaseEventLoop):
    """Runs its callbacks through ``later``, so they pause and end with the node's process. It has no sockets."""

    def __init__(self, later: Callable[..., None], monotonic: Callable[[], float]) -> None:
        super().__init__()
        self._later, self._monotonic = later, monotonic
        self._due: deque[asyncio.Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __del__(self) -> None:
        """The loop has nothing to close."""

    def time(self) -> float:
        return self._monotonic()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]  # the arguments are not checked
        self._add(handle := asyncio.Handle(callback, args, self, context))
        return handle

    def call_at(  # type: ignore[override]  # likewise
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._later(when - self.time(), self._add, handle)
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and not isinstance(task.exception(), RaftKVError):
            task.result()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the simulation with the exception of a callback or a task, which asyncio would only log."""
        if "handle" in context:
            raise context["exception"]

    def cancel_tasks(self) -> None:
        """End all tasks after a simulation. The garbage collector would run their clean-up without a loop."""
        self._run_due()
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run_due()

    def _add(self, handle: asyncio.Handle) -> None:
        if not self._due:
            self._later(0.0, self._run_due)
        self._due.append(handle)

    def run_inside(self, callback: Callable[[], object]) -> None:
        """Call a function as the running loop, so that the tasks which it starts are this loop's."""
        asyncio._set_running_loop(self)
        try:
            callback()
        finally:
            asyncio._set_running_loop(None)

    def _run_due(self) -> None:
        while self._due:
            if not (handle := self._due.popleft()).cancelled():
                self.run_inside(handle._run)
