"""Starts nodes by forking a preloaded fork server, because imports take most of a node's startup CPU time.

Each node is still its own process, and runs ``raftkv.cli.main`` with its own arguments and environment. The first three
nodes of a cluster come from different fork servers, so that replicas must agree despite different hash seeds. The
function :func:`main` is the fork server: it reads one request per line from stdin and replies on stdout.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from functools import cache
from importlib import import_module
from operator import attrgetter
from pathlib import Path

from chaos.cluster import spawn_patched
from chaos.patches import NO_PATCH, Patch, inject
from raftkv.admin import topology
from tests.injected.founding import campaign_once_connected
from tests.injected.machine import activate_power_shim

ROOT = Path(__file__).resolve().parents[1]
POLL_S = 0.005
FORK_SERVERS = 3
PR_SET_PDEATHSIG = 1


def _in_new_interpreter():
    """Mark a patch, and do nothing."""


NEW_INTERPRETER = Patch.of(_in_new_interpreter)
"""Add this to a patch whose node must not be forked, because the test hides a package or measures the process."""


class Forked:
    """The subset of :class:`subprocess.Popen` that clusters use, for a child of a :class:`ForkServer`."""

    def __init__(self, server, pid):
        self._server = server
        self.pid = pid
        self.returncode = None

    def poll(self):
        if self.returncode is None:
            self.returncode = self._server.request({"ended": self.pid})
        return self.returncode

    def wait(self, timeout=None):
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.poll() is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(POLL_S)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:  # the pid cannot be reused until the child is reaped
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """A handle to one fork server process, which has the extra variables ``env``.

    Its nodes run the source tree ``release``, if there is one.
    """

    def __init__(self, release="", env=None):
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-c", "from tests import forks; forks.main()", str(release)],
            cwd=ROOT,
            env=os.environ | (env or {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,  # a Ctrl-C reaches pytest alone, which closes clusters in order
        )

    def request(self, request):
        with self._lock:
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
            self._process.stdin.flush()
            return json.loads(self._process.stdout.readline())

    def fork(self, words, out, err, env=None, patch=NO_PATCH):
        """Start ``raftkv`` with the arguments ``words``. ``patch`` is applied first, after the imports."""
        request = {"words": words, "env": os.environ | (env or {}), "cwd": str(Path.cwd()), "patch": patch.encode()}
        return Forked(self, self.request(request | {"out": str(out), "err": str(err)}))

    def spawn(self, member, members, extra, env, patch=NO_PATCH):
        """Start a node."""
        member.directory.mkdir(parents=True, exist_ok=True)
        member.log.touch()  # the node itself opens it, a little later
        words = topology.server_command(member, members, extra)
        return self.fork(words[words.index("server") :], member.log, member.log, env, patch)

    def run(self, *args, timeout=90.0):
        """Run ``raftkv`` with these arguments, and return the completed process with its output as text."""
        with tempfile.TemporaryDirectory() as folder:
            out, err = Path(folder, "out"), Path(folder, "err")
            process = self.fork(args, out, err)
            try:
                code = process.wait(timeout)
            finally:
                process.kill()
            return subprocess.CompletedProcess(args, code, out.read_text(), err.read_text())

    def close(self):
        self._process.communicate()


def can_fork(env):
    """Return whether ``env`` holds only settings, and at most the library of :mod:`chaos.power` with its variables."""
    if "RAFTKV_FAST_PATH" in env:  # it is read at import
        return False
    has_only_power = "POWER_ROOT" in env and " " not in env["LD_PRELOAD"]
    return all(name.startswith(("RAFTKV_", "POWER_", "LD_PRELOAD") if has_only_power else "RAFTKV_") for name in env)


class ForkServerPool:
    """The fork servers of a test run, started on first use."""

    def __init__(self):
        self._servers = []
        self._powered = None

    def spawn(self, member, members, extra=(), env=None):
        """Like :func:`raftkv.admin.topology.spawn`, and falls back to it unless :func:`can_fork`."""
        if not can_fork(env or {}):
            return topology.spawn(member, members, extra, env)
        process = self._fork_node(member, members, extra, env)
        member.pid_file.write_text(f"{process.pid}\n")
        return process

    def spawn_patched(self, member, members, extra, env, patch):
        """Like :func:`chaos.cluster.spawn_patched`, but forks unless the patch includes :data:`NEW_INTERPRETER`."""
        forked = Patch(tuple(call for call in patch.calls if call not in NEW_INTERPRETER.calls))
        start = self._fork_node if forked == patch and can_fork(env) else spawn_patched
        return start(member, members, extra, env, forked)

    def _fork_node(self, member, members, extra, env, patch=NO_PATCH):
        # Ports are shuffled, so any founder can become the first leader.
        if not member.log.exists() and member == min(members, key=attrgetter("peer_port"), default=None):
            patch += Patch.of(campaign_once_connected)
        if "POWER_ROOT" in (env or {}):
            return self._powered_server(env).spawn(member, members, extra, env, Patch.of(activate_power_shim) + patch)
        return self._server(member.number).spawn(member, members, extra, env, patch)

    def run(self, *args, timeout=90.0):
        return self._server(0).run(*args, timeout=timeout)

    def start(self, *words, output, patch=NO_PATCH):
        """Start ``raftkv`` in the background, with its output going to the file ``output``."""
        output.touch()
        return self._server(0).fork(words, output, output, patch=patch)

    def _server(self, number):
        if not self._servers:
            self._servers = [ForkServer() for _ in range(FORK_SERVERS)]
        return self._servers[number % FORK_SERVERS]

    def _powered_server(self, env):
        """All builds of the library are alike, so the first one serves every test."""
        self._powered = self._powered or ForkServer(env={"LD_PRELOAD": env["LD_PRELOAD"]})
        return self._powered

    def close(self):
        if self._powered:
            self._powered.close()
            self._powered = None
        while self._servers:
            self._servers.pop().close()


FORKS = ForkServerPool()
"""The fork servers of this run. ``tests/integration/conftest.py`` shuts them down."""


# ------------------------------------------------------------------------ inside the fork server
def preload():
    """Do once what every child would otherwise repeat."""
    for name in (
        "encodings.idna",
        "raftkv.server.start",
        "raftkv.server.eventual",
        "raftkv.server.http_api",
        "raftkv.cli.app",
        "raftkv.cli.cluster.members",
        "raftkv.cli.cluster.survey",
        "raftkv.cli.dev",
        "raftkv.migration.live.exporter",
        "raftkv.migration.live.follow",
        "raftkv.migration.live.importer",
    ):
        import_module(name)
    # Typer builds the parsers of all commands at every call, and loads pydantic when it converts its first value.
    typer, app = import_module("typer.main"), import_module("raftkv.cli.app").app
    typer.get_command = cache(typer.get_command)
    typer.get_command(app).make_context("raftkv", ["cluster"])
    gc.collect()
    gc.freeze()  # a collection in a child would visit, and so copy, every inherited object


def preload_release(tree):
    """Import the server from the source tree of another release, in place of this one."""
    for name in [name for name in sys.modules if name.partition(".")[0] in ("raftkv", "persistence", "chaos")]:
        del sys.modules[name]
    sys.path.insert(0, tree)
    for name in ("raftkv.cli.main", "raftkv.server.start"):
        assert import_module(name).__file__.startswith(tree)
    gc.freeze()


def write_log_lines_at_once():
    """Bypass the log's thread, so that a line logged before a reply is in the file when a test has that reply.

    Nodes that are not forked keep the thread, and so test that it survives a stalled reader and is flushed at exit.
    """

    def put(self, line):
        try:
            self._write(self._descriptor, memoryview(line))
        except OSError:
            self.failed += 1
        return True

    (module,) = (module for name, module in sys.modules.items() if name.endswith(".log_writer"))  # it has moved
    inject(module.LineWriter, "put", put)


def main():
    if release := sys.argv[1]:
        preload_release(release)
    else:
        preload()
    # Other workers keep the cores busy, so a snapshot that yields to them would outlast the clients' timeouts.
    forked = import_module("raftkv.util.forked")
    if not release or hasattr(forked, "CHILD_NICENESS"):  # the first two releases do not yield
        inject(forked, "CHILD_NICENESS", 0)
    write_log_lines_at_once()
    for line in sys.stdin.buffer:
        request = json.loads(line)
        if "ended" in request:
            pid, status = os.waitpid(request["ended"], os.WNOHANG)
            reply = os.waitstatus_to_exitcode(status) if pid else None
        else:
            reply = os.fork()
            if reply == 0:
                run_child(request)
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()


def run_child(request):
    """Run the requested command in the forked child. Never returns."""
    from raftkv.cli.main import main as run

    os.setpgid(0, 0)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # no node outlives a run that was killed
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits it as ignored
    os.chdir(request["cwd"])
    appended = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    for standard, (path, flags) in enumerate(
        ((os.devnull, os.O_RDONLY), (request["out"], appended), (request["err"], appended))
    ):
        file = os.open(path, flags, 0o666)
        os.dup2(file, standard)
        os.close(file)
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = ["raftkv", *request["words"]]
    Patch.decode(request["patch"]).apply()
    try:
        run()
    except SystemExit as ended:
        if not isinstance(ended.code, int | None):
            raise
        exit_quickly(ended.code or 0)
    sys.exit()


def exit_quickly(code):
    """Exit as the interpreter does, but without freeing every object, which would copy all the inherited memory."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
