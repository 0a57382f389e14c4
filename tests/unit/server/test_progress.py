"""Startup progress: phases, rates, and the output for the operator."""

from __future__ import annotations

import asyncio
import io
import logging

import pytest

from raftkv.server.telemetry import progress
from raftkv.server.telemetry.logs import get_logger
from raftkv.server.telemetry.progress import AbandonedError, Progress


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock():
    return Clock()


def test_a_phase_reports_progress_rate_and_eta(clock):
    progress = Progress(clock)
    progress.begin("snapshot")
    progress.update(0, 40 << 20)
    assert progress.status().eta_s is None
    clock.now += 2
    progress.update(10 << 20, 40 << 20)
    assert progress.status().as_dict() == {
        "phase": "snapshot",
        "done": 10 << 20,
        "total": 40 << 20,
        "unit": "bytes",
        "rate": 5 << 20,
        "eta_s": 6.0,
    }
    assert str(progress.status()) == "snapshot: 10.0 of 40.0 MiB (25%), 5.0 MiB/s, 6 s left"


def test_waiting_before_a_phase_starts_is_excluded_from_its_rate(clock):
    progress = Progress(clock)
    progress.begin("replay")
    clock.now += 60
    progress.update(0, 1000)
    clock.now += 1
    progress.update(100, 1000)
    assert progress.status().eta_s == 9


def test_a_new_phase_starts_at_zero_and_the_old_duration_is_kept(clock):
    progress = Progress(clock)
    progress.begin("log")
    clock.now += 3
    progress.update(5, 5)
    progress.begin("replay")
    assert (progress.status().phase, progress.status().done, progress.status().total) == ("replay", 0, 0)
    assert str(progress.status()) == "replay: no progress reported yet"
    clock.now += 1
    progress.update(2_000, 10_000)
    assert str(progress.status()) == "replay: 2,000 of 10,000 entries (20%), 2,000/s, 4 s left"
    assert not progress.finished
    progress.end()
    assert (progress.finished, progress.seconds) == (True, {"log": 3.0, "replay": 1.0})


def test_progress_update_raises_after_abandon(clock):
    progress = Progress(clock)
    progress.update(1, 2)
    progress.abandon()
    with pytest.raises(AbandonedError):
        progress.update(2, 2)


def run_reporter(clock, monkeypatch, terminal, rounds: int) -> None:
    """Run the progress reporter for ``rounds`` iterations of one second each."""
    one = Progress(clock)
    one.begin("log")

    async def pass_time(_seconds: float) -> None:
        nonlocal rounds
        rounds -= 1
        clock.now += 1.0
        one.update(int(clock.now - 100) << 20, 100 << 20)
        if not rounds:
            one.end()

    monkeypatch.setattr(progress.asyncio, "sleep", pass_time)
    asyncio.run(progress.report_progress(one, get_logger("test"), terminal))


def test_a_terminal_gets_one_line_that_is_rewritten_and_cleared_at_the_end(clock, monkeypatch):
    terminal = io.StringIO()
    run_reporter(clock, monkeypatch, terminal, 4)
    lines = terminal.getvalue().split("\r\x1b[K")
    assert lines[1:] == [
        "raftkv: log: 1.0 of 100.0 MiB (1%), 1.0 MiB/s, 99 s left\r",
        "raftkv: log: 2.0 of 100.0 MiB (2%), 1.0 MiB/s, 98 s left\r",
        "raftkv: log: 3.0 of 100.0 MiB (3%), 1.0 MiB/s, 97 s left\r",
        "",
    ]
    assert "\n" not in terminal.getvalue()


def test_without_a_terminal_progress_is_logged_periodically(clock, monkeypatch, caplog):
    logger = logging.getLogger("raftkv.test")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])  # the one above may have been configured by others
    monkeypatch.setattr(logger, "propagate", False)
    with caplog.at_level("INFO", "raftkv.test"):
        run_reporter(clock, monkeypatch, None, 14)
    found = [record.fields["done"] >> 20 for record in caplog.records if record.message == "recovering"]
    assert found == [1, 6, 11]
