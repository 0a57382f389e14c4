"""Injected allocation failures stay away from pytest's own threads, and their tests can still fail."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.allocations import run_in_child

PID = os.getpid()


def test_allocations_fail_only_in_a_child_with_one_thread(allocation_hooks):
    assert os.getpid() != PID
    assert len(sys._current_frames()) == 1
    with pytest.raises(MemoryError):
        allocation_hooks.set_nomemory(0, 1)
        try:
            bytes(PID + 1000)
        finally:
            allocation_hooks.remove_mem_hooks()


def test_a_failure_or_a_crash_of_the_child_is_reported():
    assert run_in_child(lambda: None) == ""
    assert "wrong size" in run_in_child(lambda: pytest.fail("wrong size"))
    assert "code -9" in run_in_child(lambda: os.kill(os.getpid(), signal.SIGKILL))


def test_only_the_fixture_imports_the_hooks():
    tests, module = Path(__file__).parents[1], b"_test" + b"capi"
    assert [path.name for path in tests.rglob("*.py") if module in path.read_bytes()] == ["allocations.py"]
