"""Compiles modules in a child process, one at a time, and caches the machine code.

A thread would not do: compilation cannot be interrupted, and a small module can take minutes and gigabytes.
"""

from __future__ import annotations

import asyncio
import importlib.util
import subprocess
import sys
import threading
from collections.abc import Container
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.errors import BusyError, CommandError
from raftkv.platform.processes import die_first_without_memory

ADDRESS_SPACE_BYTES: Final = 2 * 1024**3
REASON_CHARACTERS_MAX: Final = 400
_MAGIC: Final = b"\0asm"
_SCRIPT: Final = Path(__file__).with_name("engine.py")


@dataclass(frozen=True, eq=False)
class Compiled:
    """A valid module's callable functions, and its machine code for this node."""

    functions: tuple[bytes, ...]
    code: bytes


class Compiler:
    """Compiles each module once. A compilation outlives the request that started it, so that a retry finds it."""

    def __init__(self) -> None:
        self._by_digest: dict[bytes, asyncio.Future[Compiled | CommandError]] = {}
        self._thread = ThreadPoolExecutor(1, "plugin-compiler")
        self._lock = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None
        self._is_closed = False

    async def compile(self, module: bytes, digest: bytes, timeout_s: float) -> Compiled:
        """Return the compiled ``module``, whose SHA-256 is ``digest``. Raises CommandError if it is invalid, exceeds a
        limit, or this node lacks wasmtime.
        """
        future = self._by_digest.get(digest)
        if future is None:
            if importlib.util.find_spec("wasmtime") is None:
                raise CommandError("plugins need the package wasmtime, which this node lacks: pip install wasmtime")
            if not module.startswith(_MAGIC):
                raise CommandError("invalid module: it is not in WebAssembly's binary format; send a .wasm file")
            if self._is_closed:
                raise BusyError("this node is stopping; use another")
            future = asyncio.get_running_loop().run_in_executor(self._thread, self._run_child, module, timeout_s)
            self._by_digest[digest] = future
        result = await asyncio.shield(future)
        if isinstance(result, CommandError):
            if self._by_digest.get(digest) is future:  # another attempt may have more time
                del self._by_digest[digest]
            raise CommandError(result.message)
        return result

    def retain(self, digests: Container[bytes]) -> None:
        """Free the machine code of all other modules."""
        self._by_digest = {
            key: future for key, future in self._by_digest.items() if key in digests or not future.done()
        }

    def close(self) -> None:
        """Kill the child process, and start no other."""
        with self._lock:
            self._is_closed = True
            if self._child is not None:
                self._child.kill()
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _run_child(self, module: bytes, timeout_s: float) -> Compiled | CommandError:
        command = [sys.executable, "-P", str(_SCRIPT), str(int(timeout_s) + 2), str(ADDRESS_SPACE_BYTES)]
        pipe = subprocess.PIPE
        with self._lock:
            if self._is_closed:
                return CommandError("this node is stopping; use another")
            try:
                self._child = child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe)  # noqa: S603 -- our own script
            except OSError as error:
                return CommandError(f"this node cannot start the compiler: {error.strerror}")
        die_first_without_memory(child.pid)
        with child:
            try:
                output, errors = child.communicate(module, timeout_s)
            except subprocess.TimeoutExpired:
                child.kill()
                return CommandError(
                    f"the module did not compile within plugin_compile_timeout_ms ({timeout_s * 1000:.0f}); "
                    "simplify it, or raise the limit"
                )
        if child.returncode < 0:
            return CommandError(
                f"the compiler ended with signal {-child.returncode}; it may have needed more than "
                f"{ADDRESS_SPACE_BYTES} bytes of memory or than this node has left, so simplify the module"
            )
        if child.returncode:
            reason = " ".join(errors.decode(errors="replace").split())
            return CommandError(f"invalid module: {reason[-REASON_CHARACTERS_MAX:]}")
        names, _, code = output.partition(b"\n")
        return Compiled(tuple(names.split()), code)
