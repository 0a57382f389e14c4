"""The libraries that simulate power cuts and watch the tier must really be loaded, or the server would get the blame."""

from __future__ import annotations

import shutil
import sys

import pytest

from chaos.power import Power, build
from raftkv.errors import ConfigError

pytestmark = pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and cc")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["my runs", "12:30"])
def test_synced_data_survives_in_a_directory_that_ld_preload_cannot_name(tmp_path, name):
    data = tmp_path / name / "data"
    data.mkdir(parents=True)
    (data / "file").write_text("synced")
    Power(build(data.parent), data).cut()
    assert (data / "file").read_text() == "synced"


def test_a_library_that_does_not_load_is_refused(tmp_path, monkeypatch):
    directory = tmp_path / "my runs"
    directory.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(directory))
    with pytest.raises(ConfigError, match="cannot be loaded"):
        build(directory)


def test_a_missing_compiler_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="C compiler"):
        build(tmp_path)
