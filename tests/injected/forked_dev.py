"""Runs inside ``raftkv dev`` and makes it fork its nodes, which saves each of them the server's imports."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

from chaos.patches import inject
from raftkv.admin import topology
from raftkv.cli.main import main


def install():
    inject(topology, "subprocess", SimpleNamespace(Popen=ForkedNode, DEVNULL=subprocess.DEVNULL))


class ForkedNode:
    """The subset of :class:`subprocess.Popen` that ``raftkv dev`` uses."""

    def __init__(self, command, *, stdout, **_options):
        process = multiprocessing.get_context("fork").Process(target=_serve, args=(command, stdout))
        process.start()
        self._process = process
        self.pid, self.wait, self.terminate, self.kill = process.pid, process.join, process.terminate, process.kill

    def poll(self):
        return self._process.exitcode

    returncode = property(poll)


def _serve(command, log):
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    os.setpgid(0, 0)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log.fileno(), stream.fileno())
    sys.argv = ["raftkv", *command[command.index("server") :]]
    main()
