"""Runs coroutines on plain callbacks and a timer, without an event loop.

The protocols between shards are sequences of steps that each wait for a commit or a response. They are written with
``await``, and this module drives them, so that the same code runs under asyncio and in the deterministic simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.util.callbacks import ignore

T = TypeVar("T")
Done: TypeAlias = Callable[[Any, RaftKVError | None], None]
"""Called once, with (result, None) or (None, error)."""
CallLater: TypeAlias = Callable[[float, Callable[[], None]], object]
"""Runs a function after a delay in seconds, and never before returning."""
Steps: TypeAlias = Coroutine[Any, Any, T]


class Operation(Generic[T]):
    """Makes a callback-style operation awaitable in a :class:`Task`. Its error is raised."""

    def __init__(self, start: Callable[[Done], object]) -> None:
        self.start = start

    def __await__(self) -> Generator[Operation[T], list[T], T]:
        return (yield self).pop()


class Task:
    """A running coroutine. It is resumed from the timer, so it never runs inside the callback of another component."""

    def __init__(self, call_later: CallLater, steps: Steps[Any], done: Done = lambda _result, _error: None) -> None:
        self._call_later = call_later
        self._steps = steps
        self._done = done
        self.running = True
        self._advance(None, None)

    def cancel(self) -> None:
        """Abandon the coroutine at its current ``await``. Its callback is not called."""
        self.running = False
        self._steps.close()

    def _resume(self, result: object, error: RaftKVError | None) -> None:
        self._call_later(0, partial(self._advance, [result], error))

    def _advance(self, result: list[object] | None, error: RaftKVError | None) -> None:
        """The operation takes its result out of the list, so that the coroutine can free it before its next await."""
        if not self.running:
            return
        try:
            operation = self._steps.send(result) if error is None else self._steps.throw(error)
            operation.start(self._resume)
        except StopIteration as stop:
            self._finish(stop.value, None)
        except RaftKVError as failure:
            self._finish(None, failure.with_traceback(None))  # or a cycle would keep the arguments of its frames
        except Exception:
            self._finish(None, UnknownOutcomeError("internal error. This is a bug in raftkv; see the server log"))
            raise

    def _finish(self, result: object, error: RaftKVError | None) -> None:
        self.cancel()
        done, self._done = self._done, ignore  # a timer may keep this task, and the callback may keep a large result
        done(result, error)


class Signal:
    """Wakes the tasks that wait for a change."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._waiting: list[Done] = []
        self.count = 0
        """The number of notifications so far, from which a task can tell that it missed one while it was busy."""

    def notify(self) -> None:
        self.count += 1
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None, None)

    async def wait(self, timeout_s: float, since: int | None = None) -> None:
        """Wait for the next notification or the timeout. Return at once if :attr:`count` has passed ``since``."""
        if since is None or since == self.count:
            await Operation(partial(self._add, timeout_s))

    def _add(self, timeout_s: float, done: Done) -> None:
        def expire() -> None:
            with suppress(ValueError):
                self._waiting.remove(done_once)
                done(None, None)

        done_once = partial(done)  # a distinct object, so that this timer cannot end a later wait of the same task
        self._waiting.append(done_once)
        self._call_later(timeout_s, expire)


def sleep(call_later: CallLater, delay_s: float) -> Operation[None]:
    """Wait for ``delay_s``. With 0, let other work run."""
    return Operation(lambda done: call_later(delay_s, lambda: done(None, None)))


async def gather(call_later: CallLater, all_steps: Iterable[Steps[T]]) -> list[T | RaftKVError]:
    """Run coroutines concurrently, and return the result or error of each."""
    started = list(all_steps)
    outcomes: dict[int, T | RaftKVError] = {}

    def start(done: Done) -> None:
        def finished(at: int, result: T, error: RaftKVError | None) -> None:
            outcomes[at] = result if error is None else error
            if len(outcomes) == len(started):
                done(None, None)

        for at, steps in enumerate(started):
            Task(call_later, steps, partial(finished, at))

    if started:
        await Operation(start)
    return [outcomes[at] for at in range(len(started))]
