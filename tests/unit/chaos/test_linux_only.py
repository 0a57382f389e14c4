"""The tools that need Linux say so elsewhere, before they start anything."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from chaos.power import build
from chaos.wan.network import emulate
from raftkv.cli.app import app
from raftkv.errors import ConfigError


@pytest.fixture(autouse=True)
def macos(monkeypatch):
    monkeypatch.setattr("chaos.linux.sys", SimpleNamespace(platform="darwin"))


def test_preloaded_libraries_and_network_emulation_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="simulating power faults needs Linux"):
        build(tmp_path)
    with pytest.raises(ConfigError, match="needs Linux"), emulate(3, None):
        pass


@pytest.mark.parametrize("words", ["fuzz", "chaos run --nemesis disk-slow --runs ."])
def test_commands_are_refused(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, words.split())
    assert result.exit_code
    assert "needs Linux" in f"{result.output} {result.exception}"
