"""The distribution ``raftkv-client``, in a virtual environment that has nothing else but hiredis."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import venv
import zipfile
from importlib.metadata import distribution
from pathlib import Path

import pytest

from raftkv import __version__
from release.distributions import build_client

ROOT = Path(__file__).parents[3]
WITHOUT_POSIX = """
import os, select, sys
del os.register_at_fork, os.fork, os.memfd_create, select.poll, select.POLLIN, select.epoll
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))
"""
"""Removes what Windows lacks."""
COUNT_PER_LINE = """
import sys
from raftkv.client import RaftKV

with RaftKV(sys.argv[1:]) as db:
    for _ in sys.stdin:
        print([db.incr("n") for _ in range(100)][-1], flush=True)
"""


def pip(python, *arguments):
    command = [sys.executable, "-I", "-m", "pip", "--disable-pip-version-check", "--python", python, *arguments]
    return subprocess.check_output(command, text=True)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    build_client(ROOT, folder)
    return folder / f"raftkv_client-{__version__}-py3-none-any.whl"


@pytest.fixture(scope="module")
def python(wheel, tmp_path_factory):
    home = tmp_path_factory.mktemp("venv")
    venv.create(home, symlinks=True)
    [site], hiredis = home.glob("lib/*/site-packages"), distribution("hiredis")
    for name in {file.parts[0] for file in hiredis.files}:
        (site / name).symlink_to(hiredis.locate_file(name))
    pip(home / "bin" / "python", "install", "--quiet", "--no-index", wheel)
    return home / "bin" / "python"


@pytest.mark.quick
def test_the_wheel_has_every_module_that_it_imports_and_no_server(wheel, python):
    assert pip(python, "check") == "No broken requirements found.\n"
    with zipfile.ZipFile(wheel) as files:
        sources = {name: files.read(name) for name in files.namelist() if name.endswith((".py", ".pyi"))}
    modules = {re.sub(r"(/__init__)?\.pyi?", "", name).replace("/", ".") for name in sources}
    assert {".".join(name.split(".")[:2]) for name in modules} == {
        "raftkv",
        *(f"raftkv.{name}" for name in ("client", "errors", "protocol", "routing", "tls", "util")),
    }
    nodes = [node for source in sources.values() for node in ast.walk(ast.parse(source))]
    imported = {node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module.startswith("raftkv")}
    assert imported - modules == {"raftkv.local.api"}, "only raftkv.embedded needs the server"
    embed = [python, "-I", "-c", "import raftkv; raftkv.embedded"]
    assert "install raftkv instead" in subprocess.run(embed, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize("prelude", ["", WITHOUT_POSIX], ids=["posix", "without posix"])
def test_the_examples_of_the_guide_run(python, make_cluster, prelude):
    nodes = make_cluster(eventual="1", databases="carts=1").addresses
    guide = (ROOT / "docs" / "guides" / "python-client.md").read_text(encoding="utf-8")
    program = "\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL))
    program = re.sub(r"127\.0\.0\.1:(\d+)", lambda found: nodes[int(found[1]) - 7379], program)
    run = [python, "-I", "-c", prelude + program]
    done = subprocess.run(run, capture_output=True, text=True, check=False, timeout=60)
    assert done.stderr == ""
    assert re.fullmatch(r"b'hello'\n\d+\nhello\ngreen\n", done.stdout)


def test_writes_follow_a_redirect_and_a_failover(python, make_cluster):
    cluster = make_cluster(redirect="moved")
    leader = cluster.leader()
    run = [python, "-I", "-c", COUNT_PER_LINE, cluster.addresses[leader - 1]]
    with subprocess.Popen(run, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        print(file=client.stdin, flush=True)
        assert client.stdout.readline() == "100\n"
        print(file=client.stdin, flush=True)
        cluster.kill(leader)
        assert client.communicate("\n", timeout=60) == ("200\n300\n", None)
