"""Keeps a node's libraries from loading optional parts that a node never uses, which would stay resident."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

HIDDEN_MODULES: Final = (
    "cryptography",  # pysyncobj would load it for its own transport, which raftkv replaces
    "bz2",  # shutil and zipfile would load these two for archives
    "lzma",
)
VARIABLES: Final = {
    "SSL_CERT_FILE": os.devnull,  # aiohttp would load the system's CA certificates for its client
    "FROZENLIST_NO_EXTENSIONS": "1",  # aiohttp's lists of startup callbacks would load the C++ library
}


@contextmanager
def lean_imports() -> Iterator[None]:
    """Hide the optional parts from the imports in the block. Afterwards they are available again."""
    modules: dict[str, Any] = sys.modules
    hidden = [name for name in HIDDEN_MODULES if name not in modules]
    before = {name: os.environ[name] for name in VARIABLES if name in os.environ}
    modules.update(dict.fromkeys(hidden))  # None makes an import raise ModuleNotFoundError
    os.environ.update(VARIABLES)
    try:
        yield
    finally:
        for name in hidden:
            del modules[name]
        for name in VARIABLES:
            del os.environ[name]
        os.environ.update(before)
