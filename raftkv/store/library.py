"""The scripts and functions that clients have loaded: texts, which :mod:`raftkv.scripting` runs.

They are replicated as keys are: in snapshots, in the digest, the same on every node. A script that only came with EVAL is
kept for EVALSHA, too, but not for ever: programs that write values into their scripts send a new one each time.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

from xxhash import xxh3_128_intdigest

PASSING_MAX: Final = 10_000
"""Scripts that came with EVAL and are kept; the one that came first goes first."""
PASSING_BYTES_MAX: Final = 64 * 1024 * 1024
_SPAN: Final = 1 << 64
_PAIR: Final = Struct("<QQ")


def _number(name: bytes) -> int:
    """Of a script, from its SHA-1."""
    return int(name[:16], 16)


class Library:
    """Texts by their names, in the order in which they came."""

    __slots__ = (
        "_functions_sum",
        "_passing",
        "_passing_bytes",
        "_sum",
        "functions",
        "runtimes",
        "scripts",
        "time_us",
    )

    def __init__(self) -> None:
        self.scripts: dict[bytes, bytes] = {}
        """By the SHA-1 of the text, in hexadecimal."""
        self.functions: dict[bytes, bytes] = {}
        """Libraries of functions, by name. Replace it as a whole: :meth:`set_functions`."""
        self.time_us = 0
        """The last time that TIME gave a script. Replicated by :mod:`raftkv.machine.script_clock`."""
        self.runtimes: dict[bool, Any] = {}
        """The interpreters, with what they have compiled (:func:`raftkv.commands.script_runs.runs_of`). Not replicated."""
        self._passing: dict[bytes, None] = {}
        self._passing_bytes = 0
        self._sum = self._functions_sum = 0

    def __bool__(self) -> bool:
        return bool(self.scripts or self.functions)

    def load(self, name: bytes, text: bytes) -> None:
        """Keep a script until all are flushed."""
        if name in self._passing:
            del self._passing[name]
            self._passing_bytes -= len(text)
            self._sum -= _number(name)
        elif name in self.scripts:
            return
        self.scripts[name] = text
        self._sum += 2 * _number(name)

    def pass_by(self, name: bytes, text: bytes) -> None:
        """Keep a script that came with EVAL, for a while."""
        if name in self.scripts:
            return
        self.scripts[name] = text
        self._passing[name] = None
        self._passing_bytes += len(text)
        self._sum += _number(name)
        while len(self._passing) > PASSING_MAX or self._passing_bytes > PASSING_BYTES_MAX:
            oldest = next(iter(self._passing))
            del self._passing[oldest]
            self._passing_bytes -= len(self.scripts.pop(oldest))
            self._sum -= _number(oldest)

    def flush(self) -> None:
        """Forget all scripts, but no functions."""
        self.scripts.clear()
        self._passing.clear()
        self._passing_bytes = self._sum = 0

    def set_functions(self, functions: dict[bytes, bytes]) -> None:
        """These are the libraries from now on."""
        self.functions = functions
        self._functions_sum = sum(xxh3_128_intdigest(text) for text in functions.values())

    # ------------------------------------------------------------ as a whole
    def digest(self) -> bytes:
        """Stands for all of it; empty when there is nothing. Kept up to date, because it is asked for often."""
        return _PAIR.pack(self._sum % _SPAN, self._functions_sum % _SPAN) if self else b""

    def state(self) -> tuple[list[tuple[bytes, bytes, bool]], list[tuple[bytes, bytes]]]:
        """Scripts (name, text, whether it only passes by) and functions, as snapshots hold them."""
        passing = self._passing
        return [(name, text, name in passing) for name, text in self.scripts.items()], list(self.functions.items())

    def restore(self, scripts: Iterable[tuple[bytes, bytes, bool]], functions: Iterable[tuple[bytes, bytes]]) -> None:
        """Become what :meth:`state` answered."""
        self.flush()
        for name, text, passes in scripts:
            (self.pass_by if passes else self.load)(name, text)
        self.set_functions(dict(functions))
