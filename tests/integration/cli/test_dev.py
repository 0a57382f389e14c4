"""``raftkv dev``, including the ports and files that scripts rely on."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile
from urllib.request import urlopen

import pytest

from chaos.patches import Patch
from raftkv.admin.connection import Connection
from raftkv.admin.topology import (
    API_OFFSET,
    LOOPBACK,
    PROXY_OFFSET,
    Member,
    fixed_layout,
    log_tail,
    ports_in_use,
    sharded_layout,
)
from tests.forks import FORKS
from tests.injected import forked_dev
from tests.ports import free_fixed_layout

Start = Callable[..., "Dev"]


class Dev:
    """A running ``raftkv dev``. It and its nodes are forked, unless ``fresh`` asks for an interpreter for each."""

    def __init__(
        self, wait_until: Callable[..., object], data: Path, port: int, *words: str, fresh: bool = False
    ) -> None:
        self.members: list[Member] = fixed_layout(3, port, data)
        self._wait_until = wait_until
        args = ["dev", "--port", str(port), "--data", str(data), *words]
        with NamedTemporaryFile(dir=data.parent, suffix=".out", delete=False) as output:
            self._output = Path(output.name)
            if fresh:
                command = [sys.executable, "-m", "raftkv", *args]
                self.process = subprocess.Popen(command, stdout=output, stderr=output, process_group=0)
            else:
                self.process = FORKS.start(*args, output=self._output, patch=Patch.of(forked_dev.install))

    @property
    def lines(self) -> list[str]:
        return self._output.read_text().splitlines()

    def reason(self, *parts: str) -> bool:
        return any(all(part in line for part in parts) for line in self.lines)

    def wait_printed(self, *parts: str) -> None:
        self._wait_until(lambda: self.reason(*parts), f"{parts} is printed")

    def wait_ready(self) -> None:
        def ready_or_ended() -> bool:
            return self.process.poll() is not None or any(line.startswith("ready") for line in self.lines)

        try:
            self._wait_until(ready_or_ended, "ready", within_s=60)
            assert self.process.poll() is None, "it ended"
        except AssertionError as error:
            logs = [log_tail(member, lines=40) for member in self.members]
            raise AssertionError("\n".join([str(error), *self.lines, *logs])) from None

    def pids(self) -> list[int]:
        return [int(member.pid_file.read_text()) for member in self.members]

    def stop(self, number: signal.Signals = signal.SIGINT) -> int:
        self.process.send_signal(number)
        return self.process.wait(30)


@pytest.fixture
def start(tmp_path: Path, wait_until: Callable[..., object]) -> Iterator[Start]:
    made: list[Dev] = []
    port = free_fixed_layout(3, tmp_path)

    def starts(*words: str, ready: bool = True, fresh: bool = False) -> Dev:
        dev = Dev(wait_until, tmp_path, port, *words, fresh=fresh)
        made.append(dev)
        if ready:
            dev.wait_ready()
        return dev

    try:
        yield starts
    finally:
        for dev in made:
            if dev.process.poll() is None:
                dev.stop(signal.SIGTERM)


def call(member: Member, *words: str) -> object:
    with Connection(*member.client, timeout_s=10) as connection:
        return connection.request(*words)


def gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


@pytest.mark.quick
def test_ready_means_that_every_address_serves_and_a_second_run_finds_the_data(start: Start):
    dev = start(fresh=True)
    first, second, third = dev.members
    assert call(first, "SET", "greeting", "hello") == "OK"
    assert call(second, "GET", "greeting") == b"hello"
    assert call(third, "GET", "greeting") == b"hello"
    for member in dev.members:
        assert dev.reason(member.node_id, *(f"127.0.0.1:{port}" for port in member.ports))
    call(first, "ACL", "SETUSER", "default", ">not known to dev")
    pids = dev.pids()
    assert len(set(pids)) == 3
    assert dev.stop() == 0
    assert all(map(gone, pids))
    assert not any(member.pid_file.exists() for member in dev.members)
    assert dev.reason("all stopped")

    again = start()
    with Connection(*third.client, timeout_s=10) as connection:
        connection.handshake(password="not known to dev")
        assert connection.request("GET", "greeting") == b"hello"
    assert again.stop(signal.SIGTERM) == 0


@pytest.mark.parametrize("shards", [1, 2])
def test_the_suggested_commands_work_as_printed(shards, tmp_path, wait_until):
    """Neither raftkv nor redis-cli is on the path, and the commands run in another directory."""
    ports = iter(lambda: free_fixed_layout(1, tmp_path), None)
    port = next(port for port in ports if not ports_in_use(sharded_layout(shards, 1, port, tmp_path)))
    tools, output = tmp_path / "tools", tmp_path / "output"
    tools.mkdir()
    (tools / "cat").symlink_to(shutil.which("cat"))
    env = os.environ | {"PATH": str(tools)}
    words = ["dev", "--nodes", "1", "--shards", str(shards), "--port", str(port), "--data", "my data"]
    with output.open("wb") as file:
        dev = subprocess.Popen([Path(sys.executable).with_name("raftkv"), *words], cwd=tmp_path, env=env, stdout=file)
    try:
        wait_until(lambda: "\nready" in output.read_text(), "ready", within_s=60)
        lines = output.read_text().partition("try:\n")[2].partition("Ctrl-C")[0].splitlines()
        printed = []
        for line in lines:
            if line.split()[0] != "curl":
                done = subprocess.run(
                    ["/bin/sh", "-c", line],
                    cwd=tools,
                    env=env,
                    input="",
                    capture_output=True,
                    text=True,
                    timeout=60,
                    check=False,
                )
                assert (done.returncode, done.stderr) == (0, ""), line
                printed.append(done.stdout)
        assert printed[:2] == ["OK\n", "hello\n"]
        wait_until(lambda: "killed by SIGKILL" in output.read_text(), "the leader's death is reported")
    finally:
        dev.terminate()
        dev.wait(30)


def test_a_second_cluster_on_the_same_ports_is_refused(start: Start):
    dev = start()
    second = start(ready=False)
    assert second.process.wait(30) == 2
    assert second.reason("in use", str(dev.members[0].client_port))
    assert second.reason("which is still running", str(dev.pids()[0]))
    assert call(dev.members[0], "PING") == "PONG"


def test_a_killed_node_is_reported_and_the_rest_keep_running(start: Start):
    dev = start()
    pid = dev.pids()[1]
    os.kill(pid, signal.SIGKILL)
    dev.wait_printed("n2", str(pid), "killed by SIGKILL")
    dev.wait_printed("node started", "id=n2")  # the end of its log
    assert dev.stop() == 0


def test_restart_brings_a_killed_node_back(start: Start, wait_until: Callable[..., object]):
    dev = start("--restart")
    assert call(dev.members[0], "SET", "kept", "1") == "OK"
    before = dev.pids()[2]
    os.kill(before, signal.SIGKILL)
    dev.wait_printed("n3 restarted")
    assert dev.pids()[2] != before

    def serves() -> bool:
        try:
            return call(dev.members[2], "GET", "kept") == b"1"
        except Exception:  # noqa: BLE001 -- any error is retried until the deadline
            return False

    wait_until(serves, "the restarted node serves")
    assert dev.stop() == 0


def test_nodes_that_cannot_start_are_reported_with_their_error(start: Start):
    dev = start()
    assert dev.stop() == 0
    first, second, _ = dev.members
    first.data.rename(first.directory / "aside")
    second.data.rename(first.data)  # another node's data
    failed = start(ready=False)
    assert failed.process.wait(30) == 1
    assert failed.reason("n1", "exited: exit code 2")
    assert failed.reason("n1 could not start")


def test_nodes_are_stopped_although_the_output_is_closed(tmp_path):
    port = free_fixed_layout(1, tmp_path)
    (member,) = fixed_layout(1, port, tmp_path)
    words = [sys.executable, "-m", "raftkv", "dev", "--nodes", "1", "--port", str(port), "--data", str(tmp_path)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as dev:
        assert any(line.startswith("ready") for line in dev.stdout)
        pid = int(member.pid_file.read_text())
        dev.stdout.close()
        dev.terminate()
    assert gone(pid)


def test_a_directory_with_data_grows_to_three_shards_and_restarts_with_them(tmp_path, wait_until):
    ports = iter(lambda: free_fixed_layout(1, tmp_path), None)
    port = next(port for port in ports if not ports_in_use(sharded_layout(3, 1, port, tmp_path)))
    members = sharded_layout(3, 1, port, tmp_path)
    keys = [f"key:{number}" for number in range(90)]
    for shards in (["--shards", "1"], ["--shards", "3"], []):
        dev = Dev(wait_until, tmp_path, port, "--nodes", "1", "--eventual", "1", *shards)
        try:
            dev.wait_ready()
            if shards == ["--shards", "1"]:
                call(members[0], "MSET", *(word for key in keys for word in (key, key)))
                continue
            assert dev.reason("adding shard 2") == bool(shards)
            assert all(15 < call(member, "DBSIZE") < 45 for member in members)
            with Connection(LOOPBACK, members[2].client_port + PROXY_OFFSET, timeout_s=10) as proxy:
                assert [proxy.request("GET", key).decode() for key in keys] == keys
            with urlopen(f"http://{LOOPBACK}:{members[1].client_port + API_OFFSET}/console", timeout=10) as page:
                assert b"<title>raftkv" in page.read()
        finally:
            code = dev.stop(signal.SIGTERM)
        assert code == 0
    refused = FORKS.run("dev", "--shards", "2", "--port", str(port), "--data", str(tmp_path))
    assert (refused.returncode, "holds 3 shards" in refused.stderr) == (2, True)
