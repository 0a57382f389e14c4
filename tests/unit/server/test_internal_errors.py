"""The counter and the log line for unexpected exceptions."""

from __future__ import annotations

import io
import json
from types import SimpleNamespace

import pytest

from raftkv.errors import InternalError
from raftkv.server.telemetry import internal_errors, logs


@pytest.fixture
def log(monkeypatch):
    """The JSON log, and the clock of the rate limit."""
    stream, clock = io.StringIO(), SimpleNamespace(now=0.0)
    monkeypatch.setattr(internal_errors, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(internal_errors, "_sites", {})
    monkeypatch.setattr(internal_errors, "counts", dict.fromkeys(internal_errors.counts, 0))
    logs.configure("info", "json", stream=stream)
    return SimpleNamespace(clock=clock, lines=lambda: [json.loads(line) for line in stream.getvalue().splitlines()])


def parse(text):
    try:
        return int(text)
    except ValueError as error:
        raise KeyError(text) from error


def fail(where, function, *arguments, **fields):
    with pytest.raises((KeyError, ZeroDivisionError)) as caught:
        function(*arguments)
    internal_errors.report(where, caught.value, **fields)


def test_the_log_line_has_the_traceback_and_no_client_data(log):
    value = "hunter2"
    fail("apply", parse, value, index=7)
    (line,) = log.lines()
    assert (line["level"], line["message"]) == ("error", "internal error")
    assert (line["where"], line["exception"], line["index"]) == ("apply", "KeyError", 7)
    assert "return int(text)" in line["traceback"]
    assert line["traceback"].index("\nValueError") < line["traceback"].index("\nKeyError")
    assert value not in json.dumps(line)


def test_a_repeated_failure_is_always_counted_and_logged_once_per_interval(log):
    for _ in range(5):
        fail("read", parse, "x")
    assert len(log.lines()) == 1
    log.clock.now += internal_errors.LOG_INTERVAL_S
    fail("read", parse, "x")
    assert [line.get("suppressed") for line in log.lines()] == [None, 4]
    assert {where: count for where, count in internal_errors.counts.items() if count} == {"read": 6}


def test_a_repeated_failure_does_not_hide_another_one(log):
    fail("read", parse, "x")
    fail("read", divmod, 1, 0)
    fail("http", parse, "x")
    assert [(line["where"], line["exception"]) for line in log.lines()] == [
        ("read", "KeyError"),
        ("read", "ZeroDivisionError"),
        ("http", "KeyError"),
    ]


def test_the_reply_says_that_nothing_happened():
    error = InternalError()
    assert error.definite
    assert str(error).startswith("ERR internal error: the command was not executed")
