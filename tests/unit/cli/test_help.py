"""The help of every subcommand, and the name by which hints call the program."""

from __future__ import annotations

import shlex
import sys

import pytest
import typer
from typer.testing import CliRunner

from raftkv.cli.app import app
from raftkv.cli.help import command_tree
from raftkv.cli.program import program

ROOT = typer.main.get_command(app)


@pytest.mark.parametrize("words", [words for words, _ in command_tree(ROOT)], ids=" ".join)
def test_h_shows_help_in_which_switches_have_no_type(words, capsys):
    assert ROOT.main([*words, "-h"], "raftkv", standalone_mode=False) == 0
    shown = capsys.readouterr().out
    assert " ".join(["Usage: raftkv", *words]) in shown
    assert "bool" not in shown.lower()


def test_h_shows_help_after_other_options():
    done = CliRunner().invoke(app, ["dev", "--nodes", "1", "-h"])
    assert (done.exit_code, "Usage: raftkv dev" in done.output) == (0, True)


@pytest.mark.parametrize("words", [["ping"], ["set", "key", "-h"]])
def test_h_with_a_value_is_still_the_host(words):
    done = CliRunner().invoke(app, ["cli", "-h", "127.0.0.1:no-port", *words])
    assert (done.exit_code, "Invalid value for --host" in done.output) == (2, True)


@pytest.mark.parametrize("line", ["-h 127.0.0.1 cluster status", "cluster -h 127.0.0.1 status"])
def test_a_host_before_the_subcommand_is_an_error(line):
    done = CliRunner().invoke(app, line.split())
    assert (done.exit_code, "put -h HOST after the subcommand" in done.output) == (2, True)


@pytest.fixture
def script(tmp_path, monkeypatch):
    """The running ``raftkv``, installed in a virtual environment and started by a relative path."""
    path = tmp_path / "my venv" / "bin" / "raftkv"
    path.parent.mkdir(parents=True)
    path.touch(0o755)
    (tmp_path / "my venv" / "pyvenv.cfg").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["my venv/bin/raftkv"])
    monkeypatch.setenv("PATH", str(tmp_path))
    return path


def test_a_program_that_is_not_on_the_path_is_named_in_full(script):
    assert shlex.split(program()) == [str(script)]


def test_another_raftkv_on_the_path_is_not_suggested(script, tmp_path):
    (tmp_path / "raftkv").touch(0o755)
    assert shlex.split(program()) == [str(script)]


def test_an_activated_environment_does_not_count_as_the_path(script, monkeypatch):
    monkeypatch.setenv("PATH", str(script.parent))
    assert shlex.split(program()) == [str(script)]


def test_a_link_on_the_path_is_enough(script, tmp_path):
    (tmp_path / "raftkv").symlink_to(script)
    assert program() == "raftkv"


def test_a_module_is_run_by_its_interpreter(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["raftkv/__main__.py"])
    assert shlex.split(program()) == [sys.executable, "-m", "raftkv"]
