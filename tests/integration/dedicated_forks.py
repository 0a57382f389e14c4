"""Fork servers for nodes that those of :mod:`tests.forks` cannot start: with the power shim, or of an older release."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final

from raftkv.admin.topology import server_command
from tests.forks import ROOT, Forked, ForkServer

PROGRAM: Final = "from tests import forks\n{setup}\nforks.main()"
USE_RELEASE: Final = """
import gc, sys

def preload():
    for name in [name for name in sys.modules if name.partition(".")[0] in ("raftkv", "persistence", "chaos")]:
        del sys.modules[name]
    sys.path.insert(0, {tree!r})
    import raftkv.cli.main, raftkv.server.start
    assert raftkv.server.start.__file__.startswith({tree!r})
    gc.freeze()

forks.preload = preload
"""
ACTIVATE_SHIM: Final = "import ctypes\nctypes.CDLL(None).power_begin()\n"


class DedicatedForkServer(ForkServer):
    """A fork server that has the additional variables ``env``, and runs the code ``setup`` before it preloads."""

    def __init__(self, setup="", env=None):
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM.format(setup=setup)],
            cwd=ROOT,
            env=os.environ | (env or {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )

    def spawn(self, member, members, extra, env, patch=""):
        """Fork a node. The code ``patch`` runs in it after the server's imports."""
        member.directory.mkdir(parents=True, exist_ok=True)
        member.log.touch()
        words, log = server_command(member, members, extra), str(member.log)
        request = {"words": words[words.index("server") :], "env": os.environ | env, "patch": patch}
        return Forked(self, self.request(request | {"cwd": str(Path.cwd()), "out": log, "err": log}))


def release_fork_server(tree: Path) -> DedicatedForkServer:
    """Return a fork server whose nodes run the source in ``tree``."""
    return DedicatedForkServer(USE_RELEASE.format(tree=str(tree)))
