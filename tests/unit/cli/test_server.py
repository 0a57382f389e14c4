from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from raftkv.cli import app as declared
from raftkv.cli import server
from raftkv.config import SETTINGS
from raftkv.util.setting_types import YesNo


@pytest.fixture
def typed(monkeypatch):
    """A function that parses ``raftkv server`` arguments with typer; None if typer rejects them or shows help."""

    def read(words: list[str]) -> dict[str, Any] | None:
        found = []
        monkeypatch.setattr(declared, "serve", lambda given: found.append(given) or 0)
        CliRunner().invoke(declared.app, ["server", *words])
        return {name: value for name, value in found[0].items() if value is not None} if found else None

    return read


def test_every_setting_is_read_as_typer_reads_it(typed):
    words, joined = ["--config", "a.toml"], ["--config=a.toml"]
    for setting in SETTINGS.values():
        switch = isinstance(setting.kind, YesNo)
        words += [f"--no-{setting.flag[2:]}"] if switch else [setting.flag, "a = b"]
        joined += [setting.flag] if switch else [f"{setting.flag}=a = b"]
    for line in (words, joined, [*words, *joined], [*joined, *words], []):
        given, ours = typed(line), server.parse_flags(line)
        assert given is not None
        if line:
            assert given["config"] == Path("a.toml")
            given["config"] = "a.toml"
            assert len(given) == len(SETTINGS) + 1
        assert ours == given


@pytest.mark.parametrize(
    "words",
    [
        ["--help"],
        ["--id", "n1", "--help"],
        ["--ids", "n1"],
        ["--id"],
        ["n1"],
        ["--id", "n1", "n2"],
        ["--id", "--fsync"],
        ["--", "--id", "n1"],
        ["--insecure=yes"],
        ["-h"],
        [""],
    ],
    ids=" ".join,
)
def test_arguments_other_than_settings_are_left_to_typer(words: list[str]):
    assert server.parse_flags(words) is None


NODE_IMPORTS = """
import os, sys, raftkv.cli.main
from raftkv.cli.lean_imports import lean_imports

environment = dict(os.environ)
with lean_imports():
    import raftkv.server.start
unused = {"typer", "click", "rich", "pydantic", "prompt_toolkit", "chaos", "cryptography", "jsonpath", "re2", "redis"}
print(unused & set(sys.modules))
assert os.environ == environment
import cryptography.x509
"""


@pytest.mark.extended
def test_a_node_imports_no_libraries_that_it_does_not_use():
    """Typer and its dependencies would cost a serving process 13 MiB, and cryptography 6 MiB."""
    environment = os.environ | {"SSL_CERT_FILE": "own.pem"}
    done = subprocess.run(
        [sys.executable, "-c", NODE_IMPORTS], env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "set()\n"
