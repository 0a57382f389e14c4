"""``raftkv import`` without a reachable cluster."""

from __future__ import annotations

import os
import time

from typer.testing import CliRunner

from raftkv.cli.app import app
from raftkv.migration.live import importer


def test_an_unreachable_node_is_reported_quickly(tmp_path, monkeypatch, closed_port):
    monkeypatch.setattr(importer, "FIRST_REPLY_S", 0.3)
    file = tmp_path / "commands.aof"
    file.write_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n")
    began = time.monotonic()
    done = CliRunner().invoke(app, ["import", str(file), "--to", f"127.0.0.1:{closed_port}", "--timeout", "0.3"])
    assert done.exit_code == 1
    assert f"cannot connect to 127.0.0.1:{closed_port}" in done.stderr
    assert time.monotonic() - began < importer.DEADLINE_S / 4


def test_a_pipe_is_refused_because_it_cannot_be_read_twice(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    done = CliRunner().invoke(app, ["import", str(pipe)])
    assert done.exit_code == 1
    assert f"{pipe} is a pipe, but a named file is read twice; pass it on standard input with -" in done.stderr
