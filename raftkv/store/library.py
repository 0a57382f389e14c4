"""The source code of loaded scripts and function libraries, which :mod:`raftkv.scripting` runs.

The sources are replicated like keys: they are part of snapshots and of the digest. A script that arrived only through
EVAL is also cached for EVALSHA, but it is transient and can be evicted, because some applications embed values in their
scripts and send a new script every time.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

from xxhash import xxh3_128_intdigest

from raftkv.errors import LimitError

TRANSIENT_MAX: Final = 10_000
"""The maximum number of cached EVAL scripts. The oldest is evicted first."""
TRANSIENT_BYTES_MAX: Final = 64 * 1024 * 1024
_SCRIPT_BYTES: Final = 160
_SPAN: Final = 1 << 64
_PAIR: Final = Struct("<QQ")


def _number(name: bytes) -> int:
    """Return a script's contribution to the digest: the first 64 bits of its SHA-1."""
    return int(name[:16], 16)


class Library:
    """The script cache and the function libraries, each in insertion order."""

    __slots__ = (
        "_functions_sum",
        "_loaded_bytes",
        "_sum",
        "_transient",
        "_transient_bytes",
        "functions",
        "runtimes",
        "scripts",
        "time_us",
    )

    def __init__(self) -> None:
        self.scripts: dict[bytes, bytes] = {}
        """Script sources by hexadecimal SHA-1."""
        self.functions: dict[bytes, bytes] = {}
        """Function library sources by name. Change this only by replacing it with :meth:`set_functions`."""
        self.time_us = 0
        """The last time that TIME returned to a script. Replicated by :mod:`raftkv.machine.script_clock`."""
        self.runtimes: dict[int, Any] = {}
        """The interpreters and their compiled code (:func:`raftkv.commands.scripts.runtime.get_runtime`). Not replicated."""
        self._transient: dict[bytes, None] = {}
        self._transient_bytes = self._loaded_bytes = 0
        self._sum = self._functions_sum = 0

    def __bool__(self) -> bool:
        return bool(self.scripts or self.functions)

    def load(self, name: bytes, text: bytes) -> None:
        """Cache a script's source under its SHA-1 (``name``), as SCRIPT LOAD does. The script is never evicted, and
        stays until the next SCRIPT FLUSH.
        """
        if name in self._transient:
            del self._transient[name]
            self._transient_bytes -= len(text)
            self._sum -= _number(name)
        elif name in self.scripts:
            return
        self.scripts[name] = text
        self._loaded_bytes += _SCRIPT_BYTES + len(text)
        self._sum += 2 * _number(name)

    def check_room(self, added: int, bytes_max: float) -> None:
        """Raise LimitError if the loaded scripts and the functions may not grow by ``added`` bytes."""
        if added > 0 and self._loaded_bytes + sum(map(len, self.functions.values())) + added > bytes_max:
            raise LimitError(
                f"scripts and functions would exceed {bytes_max} bytes, the most that the node's RAM can hold, so nothing "
                "was changed. Remove some with SCRIPT FLUSH or FUNCTION DELETE, or give the nodes more RAM",
                code="OOM",
            )

    def is_loaded(self, name: bytes) -> bool:
        """Return whether a script is cached for good, as by SCRIPT LOAD."""
        return name in self.scripts and name not in self._transient

    def cache_transient(self, name: bytes, text: bytes, bytes_max: float = TRANSIENT_BYTES_MAX) -> None:
        """Cache a script that arrived through EVAL, evicting the oldest such scripts if the cache is full."""
        if name in self.scripts:
            return
        self.scripts[name] = text
        self._transient[name] = None
        self._transient_bytes += len(text)
        self._sum += _number(name)
        bytes_max = min(max(bytes_max, len(text)), TRANSIENT_BYTES_MAX)
        while len(self._transient) > TRANSIENT_MAX or self._transient_bytes > bytes_max:
            oldest = next(iter(self._transient))
            del self._transient[oldest]
            self._transient_bytes -= len(self.scripts.pop(oldest))
            self._sum -= _number(oldest)

    def flush(self) -> None:
        """Remove all scripts. Function libraries are kept."""
        self.scripts.clear()
        self._transient.clear()
        self._transient_bytes = self._loaded_bytes = self._sum = 0

    def set_functions(self, functions: dict[bytes, bytes]) -> None:
        """Replace all function libraries."""
        self.functions = functions
        self._functions_sum = sum(xxh3_128_intdigest(text) for text in functions.values())

    # ------------------------------------------------------------ digests and snapshots
    def digest(self) -> bytes:
        """Return a digest of all scripts and functions, or empty bytes if there are none. It is maintained
        incrementally.
        """
        return _PAIR.pack(self._sum % _SPAN, self._functions_sum % _SPAN) if self else b""

    def state(self) -> tuple[list[tuple[bytes, bytes, bool]], list[tuple[bytes, bytes]]]:
        """Return the scripts as (name, source, is transient) and the function libraries as (name, source), for a
        snapshot.
        """
        transient = self._transient
        return [(name, text, name in transient) for name, text in self.scripts.items()], list(self.functions.items())

    def restore(self, scripts: Iterable[tuple[bytes, bytes, bool]], functions: Iterable[tuple[bytes, bytes]]) -> None:
        """Replace the contents with the output of :meth:`state`."""
        self.flush()
        for name, text, is_transient in scripts:
            (self.cache_transient if is_transient else self.load)(name, text)
        self.set_functions(dict(functions))
