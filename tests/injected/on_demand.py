"""Runs in a test's nodes before they start, and adds a command that makes any function of the node raise.

``INJECT module:Class.method marker`` breaks the next call that has ``marker`` in the ``repr`` of its arguments. The
module is relative to ``raftkv``.
"""

from __future__ import annotations

from importlib import import_module

from chaos.patches import inject
from raftkv.commands.registry import command
from raftkv.protocol.replies import OK

SECRET = "a value that must not be logged"


class InjectedError(Exception):
    """Stands for a bug."""


def install():
    command(
        "INJECT", arity=3, flags="admin", group="server", since="raftkv 0.1.0", scope="server", summary="Inject a bug."
    )(_inject)


def _inject(_context, argv):
    module, _, path = argv[1].decode().partition(":")
    *classes, name = path.split(".")
    owner = import_module(f"raftkv.{module}")
    for item in classes:
        owner = getattr(owner, item)
    original, marker = getattr(owner, name), argv[2].decode()

    def broken(*arguments, **keywords):
        shown = repr(arguments)
        if marker not in shown or "b'INJECT'" in shown:
            return original(*arguments, **keywords)
        inject(owner, name, original)
        raise InjectedError(SECRET)

    inject(owner, name, broken)
    return OK
