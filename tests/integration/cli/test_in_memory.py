"""``--in-memory`` for ``raftkv server`` and ``raftkv dev``."""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from chaos.cluster import wait_until
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.errors import RaftKVError
from raftkv.util.temporary import require_memory_directory, temporary_directory
from tests.forks import FORKS
from tests.ports import free_fixed_layout


def ask(port, *words):
    def attempt():
        with suppress(OSError, RaftKVError), Connection(LOOPBACK, port) as connection:
            return [connection.request(*words)]

    return wait_until(attempt, f"a reply to {words}", 60)[0]


@contextmanager
def running(tmp_path, port, *words):
    process = FORKS.start(*words, "--in-memory", output=tmp_path / "output")
    try:
        assert ask(port, "GET", "key") is None
        ask(port, "SET", "key", "value")
        directory = Path(ask(port, "CONFIG", "GET", "data-dir")[1].decode())
        assert directory.is_relative_to(require_memory_directory())
        yield process, directory
    finally:
        if process.poll() is None:
            process.terminate()
            process.wait(30)


def test_a_server_starts_empty_and_leaves_nothing_behind(tmp_path):
    port = free_fixed_layout(1, tmp_path)
    words = "server", "--listen", f"{LOOPBACK}:{port}"
    with running(tmp_path, port, *words) as (process, killed):
        process.kill()
        process.wait(30)
    with running(tmp_path, port, *words) as (_, stopped):
        wait_until(lambda: not killed.exists(), "the killed node's files are gone")
        with Connection(LOOPBACK, port) as connection:
            for add in (("RAFT.ADD",), ("RAFT.SHARDS", "ADD", "other")):
                with pytest.raises(RaftKVError, match="forgets its log"):
                    connection.request(*add, "n2", f"{LOOPBACK}:{port}")
    assert not stopped.exists()


def test_a_restarted_dev_node_keeps_its_data_until_the_cluster_stops(tmp_path):
    port = free_fixed_layout(1, tmp_path)
    with running(tmp_path, port, "dev", "--nodes", "1", "--port", str(port), "--restart") as (_, directory):
        wait_until(lambda: "ready:" in (tmp_path / "output").read_text(), "the supervisor is ready")
        os.kill(int((directory.parent / "pid").read_text()), signal.SIGKILL)
        wait_until(lambda: "restarted" in (tmp_path / "output").read_text(), "the restart")
        assert ask(port, "GET", "key") == b"value"
    assert not directory.parents[1].exists()


def test_nodes_that_outlive_their_supervisor_keep_their_files(tmp_path):
    def is_swept():
        temporary_directory(require_memory_directory()).remove()
        return not directory.exists()

    port = free_fixed_layout(1, tmp_path)
    with running(tmp_path, port, "dev", "--nodes", "1", "--port", str(port)) as (process, directory):
        node = int((directory.parent / "pid").read_text())
        try:
            process.kill()
            process.wait(30)
            assert not is_swept()
        finally:
            os.kill(node, signal.SIGKILL)
    wait_until(is_swept, "the files are gone")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("server --data other", "both given"),
        ("dev --data other", "both given"),
        ("server --join --cluster-id c", "neither peers nor join"),
    ],
)
def test_contradictions_are_refused(words, error):
    result = FORKS.run(*words.split(), "--in-memory")
    assert result.returncode == 2
    assert error in result.stderr
