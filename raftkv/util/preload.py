"""Imports slow libraries on a thread, once a node holds data whose queries need them.

An import at the start would cost every node time and memory, and one in the first query would stall all clients.
"""

from __future__ import annotations

import os
from contextlib import suppress
from importlib import import_module
from threading import Thread
from typing import Final

wanted: Final[set[str]] = set()
"""Anyone may add the name of a module. Its users must still import it, which waits for an import in progress."""
_threads: Final[dict[str, Thread]] = {}


def start_imports() -> None:
    """Begin to import the modules that have become wanted. Call this periodically."""
    for name in wanted - _threads.keys():
        thread = Thread(target=_import, args=(name,), name="preload")
        thread.start()
        _threads[name] = thread


def _import(name: str) -> None:
    with suppress(Exception):  # the command that needs the module tries again, and reports the failure
        import_module(name)


def _finish_imports() -> None:
    for thread in [*_threads.values()]:
        thread.join()


os.register_at_fork(before=_finish_imports)  # a child would wait forever for the lock of a half-imported module
