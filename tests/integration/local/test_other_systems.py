"""A cluster and the embedded node work without what only Linux has, and Windows is refused with advice."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.admin.topology import fixed_layout
from raftkv.client import RaftKV
from tests.injected.systems import SITE
from tests.ports import free_fixed_layout

ROOT = Path(__file__).resolve().parents[3]
LIKE_MACOS = {"PYTHONPATH": os.pathsep.join(map(str, (SITE, ROOT)))}
EMBEDDED = f"""
import os, pathlib, signal, raftkv
from raftkv.errors import RaftKVError
from raftkv.local import launcher

launcher._OWN_MODULES = (pathlib.Path({str(SITE)!r}), *launcher._OWN_MODULES)  # Debian's library has a sitecustomize
with raftkv.embedded() as db:
    print(db.incr("visits"), db.info()["multiplexing_api"])
try:
    with raftkv.embedded("data") as db:
        os.kill(int(db.info()["process_id"]), signal.SIGKILL)
        db.execute_command("PING")
except RaftKVError as error:
    print("ended by signal 9" in str([error, *getattr(error, "__notes__", ())]))
try:
    raftkv.embedded(in_memory=True).__enter__()
except RaftKVError as error:
    print(error.message)
"""


def run(code, *arguments, **options):
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def test_the_embedded_node_works_like_on_macos(tmp_path):
    done = run(EMBEDDED, cwd=tmp_path, env=os.environ | LIKE_MACOS)
    assert done.stdout.splitlines() == [
        "1 poll",
        "True",
        "in_memory needs /dev/shm, which this system lacks; omit it to use a temporary directory",
    ], done.stderr


def test_a_dev_cluster_works_like_on_macos(tmp_path, wait_until):
    port, output = free_fixed_layout(3, tmp_path), tmp_path / "output"
    members = fixed_layout(3, port, tmp_path / "data")
    command = [sys.executable, "-m", "raftkv", "dev", "--port", str(port), "--data", tmp_path / "data"]
    with output.open("w") as file:
        dev = subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | LIKE_MACOS)
    try:
        wait_until(lambda: dev.poll() is not None or "\nready" in output.read_text(), "ready", within_s=120)
        assert dev.poll() is None, output.read_text()
        with RaftKV([f"{host}:{number}" for host, number in (member.client for member in members)]) as db:
            assert db.info()["multiplexing_api"] == "poll"
            assert db.set("large", bytes(3 << 20))
            assert db.eval("return redis.call('INCR', KEYS[1])", 1, "count") == 1
            db.execute_command("BGSAVE")
            wait_until(lambda: any((tmp_path / "data").rglob("*.snap")), "a snapshot", within_s=60)
            os.kill(pid := int(db.info()["process_id"]), signal.SIGKILL)
            wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the node is gone")
            assert (db.incr("count"), db.strlen("large")) == (2, 3 << 20)
    finally:
        dev.terminate()
        dev.wait(60)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("code", "arguments", "status"),
    [
        ("import raftkv.__main__", ["server", "--id", "n1"], 2),
        ("import raftkv.__main__", ["dev"], 2),
        ("import raftkv; raftkv.embedded()", [], 1),
    ],
    ids=["server", "dev", "embedded"],
)
def test_windows_is_pointed_to_docker_and_wsl(tmp_path, code, arguments, status):
    prelude = "from tests.injected.systems import become_like_windows; become_like_windows()\n"
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = run(prelude + code, *arguments, cwd=tmp_path, env=environment)
    last = done.stderr.splitlines()[-1]
    assert (done.returncode, "Docker" in last, "WSL" in last) == (status, True, True), done.stderr


@pytest.mark.quick
def test_the_client_and_the_pytest_plugin_can_be_imported_on_windows():
    code = "import pytest, tests.injected.systems as s; s.become_like_windows(); import raftkv.client, raftkv.local.pytest_plugin"
    assert run(code, cwd=ROOT).stderr == ""
