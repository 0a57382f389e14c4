"""``raftkv.embedded()`` runs a real node, leaves nothing behind and does not disturb its owner."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, suppress
from multiprocessing.connection import wait
from pathlib import Path
from urllib.request import urlopen

import pytest
import redis

import raftkv
from raftkv.client import RaftKV
from raftkv.errors import ConfigError, RaftKVError
from raftkv.tls.authority import issue_local_certificates
from tests.ports import free_ports

ROOT = Path(__file__).resolve().parents[3]
TAG = "EMBEDDED_TEST"
OWNER = """
import os, sys, raftkv
with raftkv.embedded() as db:
    if os.fork() == 0:
        sys.exit()  # a child that leaves the block must not stop the node
    os.wait()
    if os.fork() == 0:  # and one that lives on must not keep it alive
        sys.stdin.read()
        os._exit(0)
    print(db.incr("visits"), flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def leftovers(tmp_path, monkeypatch):
    """Return a function that lists the temporary files, supervisors and nodes of this test."""
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setenv(TAG, str(folder))
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))

    def find():
        found = list(folder.iterdir())
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                ours = b"raftkv.local.supervisor" in (process / "cmdline").read_bytes()
                if ours and f"{TAG}={folder}\0".encode() in (process / "environ").read_bytes():
                    found.append(int(process.name))
        return found

    return find


def process_state():
    return (
        [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)],
        (gc.get_threshold(), sys.getswitchinterval()),
        (list(logging.root.handlers), logging.root.level),
        dict(os.environ),
    )


def test_import_raftkv_imports_nothing_else():
    code = "import sys; before = set(sys.modules); import raftkv; print(*set(sys.modules) - before)"
    done = subprocess.run([sys.executable, "-S", "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["raftkv"]
    assert not hasattr(raftkv, "embed")


def test_a_node_serves_every_client_and_leaves_nothing_after_an_exception(leftovers, monkeypatch):
    monkeypatch.setenv("RAFTKV_MAXCLIENTS", "1")
    before = process_state()
    # These three may shrink, as what earlier tests left behind goes away.
    frozen, threads = gc.get_freeze_count(), set(threading.enumerate())
    descriptors = set(Path("/proc/self/fd").iterdir())
    arguments = {"requirepass": "p@ss/word", "api_listen": True, "maxmemory": "10mb", "client_options": {"db": 2}}
    with pytest.raises(ZeroDivisionError), raftkv.embedded(decode_responses=True, **arguments) as db:
        assert db.info()["redis_version"] == "8.4.0"
        assert db.config_get("maxmemory") == {"maxmemory": str(10 << 20)}
        db.set("greeting", "hello")
        with closing(redis.Redis.from_url(db.url)) as other:
            assert other.get("greeting") == b"hello"
        with urlopen(f"http://{db.config_get('api-listen')['api-listen']}/health") as response:
            assert response.status == 200
        db.branch_create("draft")
        with db.branch("draft") as draft:
            assert draft.get("greeting") == "hello"
        assert process_state() == before
        assert gc.get_freeze_count() <= frozen
        assert set(threading.enumerate()) <= threads
        assert len(leftovers()) == 3
        raise ZeroDivisionError
    assert leftovers() == []
    assert set(Path("/proc/self/fd").iterdir()) <= descriptors
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((db.host, db.port))


def test_in_memory_with_tls_keeps_even_snapshots_in_shared_memory(leftovers, tmp_path, monkeypatch, wait_until):
    monkeypatch.chdir(tmp_path / "temporary")
    tls = issue_local_certificates(tmp_path / "tls", "nodes.raftkv.internal")
    with raftkv.embedded(in_memory=True, decode_responses=True, admin_password="secret", **tls) as db:
        assert db.url.startswith("rediss://admin:secret@127.0.0.1:")
        directory = Path(db.config_get("data-dir")["data-dir"])
        assert directory.parent == Path("/dev/shm")
        for _ in range(40):
            db.set("noise", os.urandom(1 << 19))
        wait_until(lambda: any((directory / "snapshots").iterdir()), "a snapshot")
        assert not [item for item in leftovers() if isinstance(item, Path)]
    assert not directory.exists()


def test_asyncio_runs_several_nodes_and_can_cancel_a_start(leftovers):
    async def count(times, both):
        async with raftkv.embedded() as db:
            await both.wait()
            return [await db.incr("visits") for _ in range(times)]

    async def scenario():
        both = asyncio.Barrier(2)
        cancelled = asyncio.create_task(count(1, both))
        await asyncio.sleep(0)  # it has started its supervisor and waits
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert cancelled.cancelled()
        assert leftovers() == []
        return await asyncio.gather(count(1, both), count(2, both))

    assert asyncio.run(scenario()) == [[1], [1, 2]]
    assert leftovers() == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_outlives_a_signalled_owner(leftovers, wait_until, number):
    pipe = subprocess.PIPE
    code = f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler){OWNER}"
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe) as owner:
        assert owner.stdout.readline() == b"1\n"
        assert len(leftovers()) == 3
        owner.send_signal(number)
        assert owner.wait(30) == -number
        wait_until(lambda: not leftovers(), "the clean-up")


@pytest.mark.parametrize(("victim", "message"), [("node", "ended by signal 9"), ("supervisor", "lost its supervisor")])
def test_a_killed_process_is_reported(leftovers, victim, message):
    with pytest.raises(RaftKVError, match=message), raftkv.embedded() as db:
        node = int(db.info()["process_id"])
        (supervisor,) = {item for item in leftovers() if isinstance(item, int)} - {node}
        # In /proc, a process looks dead before its parent can see the exit.
        with os.fdopen(os.pidfd_open(node), "rb") as exited:
            os.kill(node if victim == "node" else supervisor, signal.SIGKILL)
            assert wait([exited], 30)
    assert leftovers() == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"max_memry": 1}, "unknown setting max_memry in the keyword arguments; did you mean maxmemory"),
        ({"maxmemory": "lots"}, r"maxmemory = 'lots' \(keyword argument\) is invalid"),
        ({"data_dir": "unused", "in_memory": True}, "keep one of them"),
        ({"join": True}, "an embedded node is alone"),
        ({"start_timeout_s": None}, "start_timeout_s must be a number"),
        ({"heartbeat_ms": 100}, "heartbeat_ms: keyword argument, election_timeout_ms: default of embedded"),
    ],
)
def test_invalid_arguments(leftovers, arguments, message):
    with pytest.raises(ConfigError, match=message), raftkv.embedded(**arguments):
        pass
    assert leftovers() == []


@pytest.fixture
def deleted_cwd(tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()


@pytest.mark.usefixtures("deleted_cwd")
@pytest.mark.parametrize("setting", ["data_dir", "tier_dir"])
def test_absolute_paths_need_no_working_directory(leftovers, tmp_path, monkeypatch, setting):
    monkeypatch.setattr(sys, "path", ["", *sys.path])  # as in an interactive interpreter
    with raftkv.embedded(**{setting: tmp_path / "files"}, logfile="") as db:
        assert db.incr("visits") == 1
    assert leftovers() == []


@pytest.mark.usefixtures("deleted_cwd")
@pytest.mark.parametrize("setting", ["data_dir", "tier_dir", "requirepass_file"])
def test_a_relative_path_needs_a_working_directory(leftovers, setting):
    message = rf"{setting} \(files\) is a relative path, but the working directory has been deleted; give an absolute"
    with pytest.raises(ConfigError, match=message), raftkv.embedded(**{setting: Path("files")}):
        pass
    assert leftovers() == []


@pytest.mark.usefixtures("deleted_cwd")
def test_a_relative_tmpdir_needs_a_working_directory(monkeypatch):
    monkeypatch.setenv("TMPDIR", "files")
    monkeypatch.setattr(tempfile, "tempdir", None)
    with pytest.raises(ConfigError, match="set TMPDIR to the absolute path"), raftkv.embedded():
        pass


def test_the_node_does_not_inherit_how_its_owner_treats_signals(leftovers):
    handler = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        with raftkv.embedded() as db:
            status = Path(f"/proc/{db.info()['process_id']}/status").read_text()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGCHLD, handler)
    assert f"SigBlk:\t{0:016}" in status  # with SIGTERM blocked, it could not shut down cleanly
    assert leftovers() == []


def test_one_object_runs_one_node_at_a_time(leftovers):
    async def enter():
        async with node:
            pass

    node = raftkv.embedded()
    with node as db:
        with pytest.raises(RuntimeError, match="already in use"), node:
            pass
        with pytest.raises(RuntimeError, match="already in use"):
            asyncio.run(enter())
        assert db.ping()
    asyncio.run(enter())
    assert leftovers() == []


def test_http_listen_on_another_loopback_address():
    address = f"127.0.0.2:{free_ports(1)[0]}"
    with raftkv.embedded(http_listen=address, start_timeout_s=20), urlopen(f"http://{address}/ready") as response:
        assert response.status == 200


def test_the_url_never_leads_to_another_database():
    with raftkv.embedded(databases="carts=2", client_options={"db": "carts"}) as db:
        db.set("k", "parent")
        with redis.Redis.from_url(db.url) as other:
            assert other.get("k") == b"parent"
        db.branch_create("trial")
        with db.branch("trial") as branch, RaftKV.from_url(branch.url) as same:
            branch.set("k", "branch")
            assert same.get("k") == b"branch"
            with pytest.raises(ValueError, match="db"):
                redis.Redis.from_url(branch.url)


def test_a_failed_start_gives_the_reason(leftovers):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(RaftKVError, match=f"cannot listen on listen {address}"), raftkv.embedded(listen=address):
            pass
    assert leftovers() == []


def test_the_example(leftovers, capsys):
    runpy.run_path(str(ROOT / "examples" / "embedded" / "script.py"), run_name="__main__")
    assert capsys.readouterr().out.splitlines() == [
        "through redis-py: b'hello'",
        "run 1 on this data directory",
        "run 2 on this data directory, with asyncio",
    ]
    assert leftovers() == []


def test_the_node_ignores_modules_of_the_application(tmp_path, monkeypatch):
    for name in ("persistence", "secrets"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    start = raftkv.embedded
    monkeypatch.syspath_prepend(tmp_path)
    with start() as db:
        assert db.ping()
