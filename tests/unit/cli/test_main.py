from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from persistence.wal import Log, LogOptions
from raftkv.admin.topology import (
    FREE_PORTS,
    LOOPBACK,
    fixed_layout,
    free_layout,
    free_ports,
    log_tail,
    ports_in_use,
    server_command,
    shuffled_ports,
)
from raftkv.cli.app import BACKUP_PANEL, RESCUE_PANEL, RUN_PANEL, TESTING_PANEL, USE_PANEL
from raftkv.cli.bench import WORKLOADS
from raftkv.cli.dev import describe_exit
from raftkv.config import SETTINGS
from raftkv.errors import ConfigError

ROOT = Path(__file__).resolve().parents[3]


def raftkv(*words: str, **env: str) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    return subprocess.run(
        [sys.executable, "-m", "raftkv", *words],
        cwd=ROOT,
        env={**clean, "COLUMNS": "400", **env},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


@pytest.mark.extended
def test_every_setting_is_a_flag_of_server():
    shown = raftkv("server", "--help").stdout
    missing = [
        setting.flag
        for setting in SETTINGS.values()
        if setting.flag + " " not in shown and setting.flag + "/" not in shown
    ]
    assert not missing
    assert "--config" in shown


@pytest.mark.parametrize("encoding", ["ascii", "iso-8859-1"])
def test_unencodable_characters_do_not_crash_the_output(encoding, tmp_path):
    """The locale is not UTF-8."""
    name = os.fsdecode(b"d\xff\xc3\xa9\xe2\x86\x92")
    code = (
        "import sys; from raftkv.cli import main; main._run = lambda words: print(words[0]); "
        f"sys.argv = ['raftkv', {name!a}]; main.main()"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        env={**os.environ, "PYTHONIOENCODING": encoding, "PYTHONUTF8": "1"},
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (ended.stderr, ended.returncode) == (b"", 0)
    assert ended.stdout == {"ascii": b"d\xff??\n", "iso-8859-1": b"d\xff\xe9?\n"}[encoding]


def test_every_workload_is_in_the_help_of_bench():
    shown = raftkv("bench", "--help").stdout
    assert f"separated by commas: {', '.join(WORKLOADS)}." in shown


def test_every_command_is_in_a_help_panel():
    shown = raftkv("--help").stdout
    assert "─ Commands ─" not in shown  # the default panel, for commands without one
    for title in (RUN_PANEL, USE_PANEL, BACKUP_PANEL, RESCUE_PANEL, TESTING_PANEL):
        assert f"─ {title} ─" in shown


@pytest.mark.parametrize(
    ("words", "env", "told"),
    [
        (["--fsync", "never"], {}, ["fsync", "flag --fsync", "always"]),
        ([], {"RAFTKV_FSYNC": "never"}, ["fsync", "RAFTKV_FSYNC", "always"]),
        ([], {"RAFTKV_FSNC": "always"}, ["RAFTKV_FSNC", "did you mean"]),
        (["--config", "no/such/file"], {}, ["no/such/file"]),
        (["--listen", "10.1.2.3:7379"], {}, ["listen", "requirepass", "insecure"]),
    ],
)
def test_a_wrong_setting_stops_the_start_and_is_named(words: list[str], env: dict[str, str], told: list[str]):
    done = raftkv("server", *words, **env)
    assert done.returncode == 2
    assert "Traceback" not in done.stderr
    for part in told:
        assert part in done.stderr


@pytest.mark.extended
def test_a_file_of_settings_is_checked_before_dev_starts_anything(tmp_path: Path):
    file = tmp_path / "raftkv.toml"
    file.write_text('fsinc = "no"\n')
    done = raftkv("dev", "--config", str(file), "--data", str(tmp_path / "data"))
    assert done.returncode == 2
    assert f"{file}:1" in done.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.extended
def test_dev_refuses_ports_in_use_before_it_starts_anything(tmp_path: Path):
    with socket.socket() as taken:
        taken.bind((LOOPBACK, 0))
        taken.listen()
        peer_port = taken.getsockname()[1]
        done = raftkv("dev", "--nodes", "1", "--port", str(peer_port - 10_000), "--data", str(tmp_path / "data"))
    assert done.returncode == 2
    assert f"in use: {LOOPBACK}:{peer_port}" in done.stderr
    assert not (tmp_path / "data").exists()


def test_the_layout_is_what_scripts_rely_on(tmp_path: Path):
    members = fixed_layout(3, 7379, tmp_path)
    assert [member.ports for member in members] == [(7379, 17379, 8379), (7380, 17380, 8380), (7381, 17381, 8381)]
    assert [member.pid_file for member in members] == [tmp_path / f"node{number}" / "pid" for number in (1, 2, 3)]
    words = server_command(members[1], members)
    assert words[words.index("--id") + 1] == "n2"
    assert words[words.index("--peers") + 1] == "n1=127.0.0.1:17379,n2=127.0.0.1:17380,n3=127.0.0.1:17381"


@pytest.mark.parametrize(("count", "port"), [(0, 7379), (10, 7379), (3, 0), (3, 55_534)])
def test_a_layout_that_does_not_fit_is_refused(count: int, port: int, tmp_path: Path):
    with pytest.raises(ConfigError, match=r"--nodes|--port"):
        fixed_layout(count, port, tmp_path)


def test_free_ports_are_distinct_and_below_the_ephemeral_range(tmp_path: Path):
    ports = free_ports(50)
    assert len(set(ports)) == 50
    assert all(port in FREE_PORTS for port in ports)
    assert ports_in_use(free_layout(3, tmp_path)) == []


def test_describe_exit():
    assert describe_exit(-9) == "killed by SIGKILL"
    assert describe_exit(2) == "exit code 2"


def test_the_tail_of_a_log_begins_where_the_process_did(tmp_path: Path):
    member = fixed_layout(1, 7379, tmp_path)[0]
    assert log_tail(member) == ""
    member.directory.mkdir()
    member.log.write_text("old\n" + "".join(f"new {number}\n" for number in range(20)))
    assert log_tail(member, since=4, lines=2) == "new 18\nnew 19"
    assert log_tail(member, since=4, lines=50).startswith("new 0\n")


@pytest.mark.extended
def test_a_non_utf_8_path_is_printed_unchanged(tmp_path: Path):
    path = tmp_path / os.fsdecode(b"dir\xff")
    (path / "00000001").mkdir(parents=True)
    (path / "00000001" / f"{1:020d}-{2:020d}.entries").write_bytes(b"")
    words = [sys.executable, "-m", "raftkv", "archive", "verify", str(path)]
    done = subprocess.run(
        words,
        cwd=ROOT,
        env={**os.environ, "PYTHONIOENCODING": "utf-8:strict"},
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 1, done.stderr
    assert os.fsencode(path) in done.stdout


@pytest.mark.extended
def test_cli_fails_when_the_connection_is_refused():
    done = raftkv("cli", "-p", "1", "ping")
    assert done.returncode == 1
    assert "Connection refused" in done.stderr


@pytest.mark.extended
def test_an_unwritable_output_is_reported(tmp_path: Path):
    Log.open(str(tmp_path / "log"), LogOptions(preallocate=False)).close()
    with Path("/dev/full").open("w", encoding="utf-8") as full:
        words = [sys.executable, "-m", "raftkv", "wal", "dump", str(tmp_path)]
        buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
        done = subprocess.run(
            words, cwd=ROOT, env=buffered, stdout=full, stderr=subprocess.PIPE, text=True, timeout=30, check=False
        )
    assert done.stderr == "raftkv: the output cannot be written and is incomplete: No space left on device\n"
    assert done.returncode == 74


def test_parallel_runs_can_take_their_free_ports_from_separate_shares(monkeypatch):
    shares = []
    for share in range(3):
        monkeypatch.setenv("FREE_PORT_SHARE", f"{share}/3")
        shares.append(shuffled_ports())
        assert set(free_ports(20)) <= set(shares[-1])
    assert sorted(port for share in shares for port in share) == list(FREE_PORTS)


def test_a_free_port_is_not_returned_again_before_its_server_has_started(monkeypatch):
    monkeypatch.setenv("FREE_PORT_SHARE", "0/100")
    ports = [port for _ in range(100) for port in free_ports(1)]
    assert len(set(ports)) == 100
