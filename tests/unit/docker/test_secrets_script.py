"""The script that stores and rotates the secrets of the Compose cluster."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from raftkv.util.secret_files import read_secret_files

SCRIPT = Path(__file__).parents[3] / "docker" / "image" / "secrets.sh"


@pytest.fixture
def run(tmp_path):
    def run(*words, **variables):
        env = {"PATH": os.environ["PATH"], "SECRETS_DIR": str(tmp_path)} | variables
        done = subprocess.run(["sh", SCRIPT, *words], env=env, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout) == (2 if done.stderr else 0, "")
        return done.stderr

    return run


@pytest.mark.parametrize(
    ("name", "variable"), [("password", "RAFTKV_REQUIREPASS"), ("peer-secret", "RAFTKV_PEER_SECRET")]
)
def test_the_old_value_stays_until_the_rotation_is_finished(run, tmp_path, name, variable):
    assert "start the cluster first" in run("rotate", name)
    assert not run()
    first = read_secret_files(tmp_path / name).primary
    given = {variable: ' it\'s "$HOME" \\n '}
    assert not run("rotate", name, **given)
    assert not run(**given)  # as `docker compose up` does
    assert read_secret_files(tmp_path / name) == (given[variable], (first,))
    assert "in progress" in run("rotate", name)
    assert not run("finish", name)
    assert read_secret_files(tmp_path / name) == (given[variable], ())

    assert "holds the current value" in run("rotate", name, **given)
    assert not run("rotate", name)
    generated, extra = read_secret_files(tmp_path / name)
    assert (len(generated), generated == first, extra) == (48, False, (given[variable],))


@pytest.mark.parametrize("words", [["rotate"], ["rotate", "other"], ["finish", "password", "x"], ["rotate password"]])
def test_other_arguments_are_refused(run, words):
    assert "expected rotate or finish" in run(*words)
