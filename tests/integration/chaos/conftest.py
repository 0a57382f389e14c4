"""Fixtures for the tests of ``raftkv chaos``."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from functools import partial

import pytest

from chaos.run.runner import Plan
from raftkv.cli.main import main


@pytest.fixture
def light_chaos(monkeypatch, capsys):
    """Runs ``raftkv chaos`` in this process, with slower clients and shorter faults."""
    monkeypatch.setattr("chaos.run.start.Plan", partial(Plan, pause_s=0.15))
    monkeypatch.setattr("chaos.run.runner.QUIET_S", (0.2, 0.4))
    monkeypatch.setattr("chaos.run.runner.FAULT_S", (1.0, 1.5))

    def run(*args, cwd):
        monkeypatch.setattr(sys, "argv", ["raftkv", "chaos", *args])
        with contextlib.chdir(cwd), pytest.raises(SystemExit) as ended:
            main()
        return subprocess.CompletedProcess(args, ended.value.code, *capsys.readouterr())

    return run
