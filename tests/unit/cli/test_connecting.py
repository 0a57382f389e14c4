"""Every subcommand that connects has the same options and errors. The subcommands are found by walking the parser."""

from __future__ import annotations

import re
import socket
import socketserver
import threading
from itertools import count
from types import SimpleNamespace

import pytest
import typer.main
from typer.testing import CliRunner

from persistence.files import OsFiles
from raftkv.admin import endpoint, shards
from raftkv.cli.app import app
from raftkv.machine.batch import encode_group, header
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.orders import Enlist, order_group
from raftkv.versions import LATEST
from tests.unit.offline.test_recover import build, member_entries

TLS = {"--tls", "--cacert", "--cert", "--key", "--insecure"}
SHARED = {"--address", "--host", "-h", "--port", "-p", "--user", "--pass", "-a", "--timeout", *TLS}
OTHERS = {"server", "dev", "toxiproxy", "chaos run"}
"""Subcommands that listen, or that take a list of nodes, and so lack the shared options."""
ARGUMENTS = {
    "cluster autopilot members": "n1=db1:17379",
    "cli": "get k",
    "ctl": "get k",
    "backup": "-o out",
    "import": "in.rdb",
    "recover": "--data survivor --force-new-cluster",
    "rollback": "--to-index 1 --prefix k",
    "shards add": "{address}",
    "shards autopilot": "on",
    "shards eventual": "1",
    "shards move": "0 1",
    "shards place": "--prefix app: 0",
    "shards remove": "1",
    "shards unplace": "--prefix app:",
}


def walk(command, path=()):
    yield " ".join(path), command
    for name, child in getattr(command, "commands", {}).items():
        yield from walk(child, (*path, name))


def flags(command):
    return {flag for param in command.params for flag in param.opts}


ROOT = typer.main.get_command(app)
COMMANDS = {
    name: command
    for name, command in walk(ROOT)
    if name not in OTHERS and flags(command) & {"--address", "--host", "--port", "--pass", "--user"}
}


class Locked(socketserver.BaseRequestHandler):
    def handle(self):
        data = self.request.recv(65536)
        while data:
            self.request.sendall(b"-WRONGPASS invalid\r\n" if b"AUTH" in data else b"-NOAUTH required\r\n")
            data = b"" if data[0] != ord("*") else self.request.recv(65536)


@pytest.fixture(scope="module")
def ports():
    with (
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), Locked) as locked,
        socket.create_server(("127.0.0.1", 0)) as frozen,
        socket.socket() as closed,
    ):
        closed.bind(("127.0.0.1", 0))
        threading.Thread(target=locked.serve_forever, args=(0.01,)).start()
        yield {"locked": locked.server_address[1], "frozen": frozen.getsockname()[1], "closed": closed.getsockname()[1]}
        locked.shutdown()


def test_all_have_the_same_options():
    assert {"cli", "bench", "import", "export", "backup", "cluster status", "user ls"} <= COMMANDS.keys()
    assert {name: SHARED - flags(command) for name, command in COMMANDS.items() if SHARED - flags(command)} == {}


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize(
    ("options", "explanation"),
    [
        ("--address 127.0.0.1:{closed}", "Connection refused"),
        ("-h 127.0.0.1:{frozen} --timeout 0.02", "no reply within 0.02 s"),
        ("-h a..b -p {closed}", "unknown host"),  # fails before any DNS query
        ("-p {locked}", "requires a password"),
        ("-p {locked} -a wrong", "rejects the password"),
        ("-p {locked} --insecure", "does not speak TLS"),
    ],
)
def test_a_failure_is_one_line(name, options, explanation, ports, tmp_path, monkeypatch, capsys):
    for module, step_s in ((endpoint, 10), (shards, 0.01 if "--timeout" in options else 2)):
        clock = SimpleNamespace(monotonic=count(step=step_s).__next__, sleep=lambda _s: None)
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "in.rdb").write_bytes(b"REDIS0004\xff")
    required = " ".join("x" for param in COMMANDS[name].params if param.required)
    code = 1
    if name == "recover":  # it connects only for a member of a shard, and all its refusals have code 2
        code, enlist = 2, header(1, LATEST) + encode_group(order_group(Enlist(1, Directory())))
        build(OsFiles(), str(tmp_path / "survivor"), entries=[*member_entries(last=2), (3, 3, enlist)])
    # `shards add` first connects to its argument, which therefore gets the same fault. Its parser refuses a..b,
    # but a label of 64 characters also fails before any DNS query.
    address = ("a" * 64 + ":" if "a..b" in options else "127.0.0.1:") + re.search(r"\{\w+\}", options)[0].format(
        **ports
    )
    words = [*options.format(**ports).split(), *ARGUMENTS.get(name, required).format(address=address).split()]
    with pytest.raises(SystemExit) as ended:
        ROOT.main([*name.split(), *words])
    out, err = capsys.readouterr()
    assert (ended.value.code, out, err.count("\n")) == (code, "", 1), err
    assert err.startswith(f"raftkv {name.split()[0]}: ")
    assert explanation in err


@pytest.mark.parametrize("name", [name for name in COMMANDS if name.split()[0] in {"cluster", "import"}])
def test_a_node_that_is_starting_is_awaited(name, ports, tmp_path, monkeypatch):
    failures = [ConnectionRefusedError(), socket.gaierror(), ConnectionResetError()]
    connection = endpoint.Connection

    def starting(*address, **options):
        if failures:
            raise failures.pop()
        return connection(*address, **options)

    monkeypatch.setattr(endpoint, "Connection", starting)
    monkeypatch.setattr(endpoint, "RETRY_S", 0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "in.rdb").write_bytes(b"REDIS0004\xff")
    required = " ".join("x" for param in COMMANDS[name].params if param.required)
    with pytest.raises(SystemExit):
        ROOT.main([*name.split(), "-p", str(ports["locked"]), *ARGUMENTS.get(name, required).split()])
    assert not failures


@pytest.mark.parametrize(
    ("words", "env"),
    [
        ("", {"RAFTKV_HOST": "127.0.0.1:{closed}", "RAFTKV_PORT": "{locked}"}),
        ("-p {closed}", {"RAFTKV_HOST": "127.0.0.1:{locked}"}),
        ("-h 127.0.0.1:{closed}", {"RAFTKV_PORT": "{locked}"}),
        ("--address 127.0.0.1:{closed} -p {locked}", {}),
    ],
)
def test_precedence(words, env, ports):
    env = {name: value.format(**ports) for name, value in env.items()}
    done = CliRunner().invoke(app, ["cli", *words.format(**ports).split(), "ping"], env=env)
    assert f"127.0.0.1:{ports['closed']}: Connection refused" in done.stderr
