"""Runs in a test's nodes before they start, and breaks INCRBYFLOAT for keys named ``bug:<when>:<how>...``.

For these keys the command also sets ``<key>:copy``, and fails before, between or after its two writes. ``install(False)``
gives the same command without the failure. The fast path leaves INCRBYFLOAT to its Python function.
"""

from __future__ import annotations

import os
import signal

import raftkv.commands  # noqa: F401 -- fills the table
from chaos.patches import Patch, inject
from raftkv.commands.registry import TABLE


def install(fails):
    command = TABLE[b"INCRBYFLOAT"]
    original = command.function

    def run(context, argv):
        prefix, when, how, *_ = [*argv[1].split(b":"), b"", b""]
        if prefix != b"bug":
            return original(context, argv)

        def reach(moment):
            if not fails or moment != when:
                return
            if how == b"kill":
                os.kill(os.getpid(), signal.SIGKILL)  # as the kernel does when memory runs out
            bytes(1 << 60 if how == b"memory" else -1)

        reach(b"before")
        reply = original(context, argv)
        reach(b"during")
        context.db.set(argv[1] + b":copy", b"1")
        reach(b"after")
        return reply

    inject(command, "function", run)


BROKEN = Patch.of(install, fails=True)
WORKING = Patch.of(install, fails=False)
