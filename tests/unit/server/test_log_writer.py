"""Writing log lines to a pipe whose reader stalls."""

from __future__ import annotations

import errno
import logging
import os
import re
import threading
from collections.abc import Iterator

import pytest

from raftkv.server.telemetry import log_writer as log_writer_module
from raftkv.server.telemetry.log_writer import LineWriter, QueueingHandler
from raftkv.server.telemetry.logs import TextFormatter, _mask_for

LINE = "x" * 1000


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


def logger_to(writer: LineWriter) -> logging.Logger:
    handler = QueueingHandler(writer)
    handler.setFormatter(TextFormatter(_mask_for(())))
    logger = logging.getLogger("raftkv.test")
    logger.handlers, logger.propagate = [handler], False
    return logger


def read_all(end: int, found: list[bytes], enough: threading.Event, last: bytes) -> None:
    tail = b""
    while last not in tail:
        data = os.read(end, 1 << 16)
        found.append(data)
        tail = tail[-100:] + data
    enough.set()


def test_a_stalled_reader_does_not_block_logging_and_drops_are_reported(pipe, monkeypatch):
    monkeypatch.setattr(log_writer_module, "QUEUED_BYTES_MAX", 200_000)
    reading, writing = pipe
    writer = LineWriter(writing)
    logger = logger_to(writer)
    for number in range(1000):  # far more than pipe and queue hold: a blocking write would hang here
        logger.warning("%s", f"{number} {LINE}")
    assert writer.dropped > 500
    assert not writer.flush(0.01)
    found, enough = [], threading.Event()
    reader = threading.Thread(target=read_all, args=(reading, found, enough, b"the end"), daemon=True)
    reader.start()
    assert writer.flush(30)
    logger.warning("the end")
    assert enough.wait(30)
    lines = b"".join(found).decode().splitlines()
    due = 0
    for line in lines[:-1]:  # each number is either written or covered by a drop notice in its position
        missing = re.search(r"log lines were dropped.* lines=(\d+)$", line)
        if missing is None:
            assert line.endswith(f"raftkv.test {due} {LINE}")
        due += int(missing[1]) if missing else 1
    assert due == 1000
    assert lines[-1].endswith("raftkv.test the end")


def test_partial_writes_are_completed():
    got: list[bytes] = []

    def bit_by_bit(_descriptor: int, data: memoryview) -> int:
        got.append(bytes(data[:3]))
        return min(3, len(data))

    writer = LineWriter(2, bit_by_bit)
    assert writer.put(b"some words\n")
    assert writer.flush(30)
    assert b"".join(got) == b"some words\n"


def test_a_closed_pipe_only_drops_lines():
    def broken(_descriptor: int, _data: memoryview) -> int:
        raise OSError(errno.EPIPE, "broken pipe")

    writer = LineWriter(2, broken)
    assert writer.put(b"a\n")
    assert writer.put(b"b\n")
    assert writer.flush(30)
    assert writer.dropped == 2
