"""The pauses and the deadline of the proxy's repeated attempts."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.server.proxy import router
from raftkv.server.proxy.router import Router


@pytest.mark.parametrize(
    ("has_turn", "expected"),
    [(False, [0, 100, 101, 108, 116]), (True, [0, *range(100, 110)])],
)
def test_the_deadline_starts_after_the_first_attempt_and_only_late_ones_pause(monkeypatch, has_turn, expected):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    node = SimpleNamespace(clock=clock, settings=SimpleNamespace(request_timeout_ms=10_000))

    async def sleep(seconds):
        clock.now += seconds

    async def starts():
        found = []
        attempts = Router.attempts(SimpleNamespace(node=node))
        attempts.has_turn = has_turn
        async for number in attempts:
            assert number == len(found)
            found.append(clock.now)
            clock.now += 1 if number else 100
        return found

    monkeypatch.setattr(router, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(router, "PAUSES_S", [min(round(400 * pause_s), 7) for pause_s in router.PAUSES_S])
    assert asyncio.run(starts()) == expected
