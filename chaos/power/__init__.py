"""Simulates power cuts and failed writes for real processes on a real file system.

:func:`build` compiles ``shim.c``, a preloaded library that keeps a shadow copy of a directory's durable state. Its
header comment defines what counts as durable. A process started with :meth:`Power.environment` writes normally. After
it dies, :meth:`Power.cut` replaces its files with the shadow copy. The shim intercepts calls to the C library, so it
works with any unmodified CPython program on Linux.

The shim always loses all unsynced data. :mod:`chaos.disk` covers the cases in which some of it survives.
"""

from __future__ import annotations

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from chaos.linux import require_linux
from raftkv.errors import ConfigError

SOURCE: Final = Path(__file__).with_name("shim.c")
_FLAGS: Final = ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-pthread")
_SYNC_ALL: Final = """
import os, sys

def sync(path):
    fd = os.open(path, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)

for top, _, names in os.walk(sys.argv[1]):
    for name in names:
        sync(os.path.join(top, name))
    sync(top)
sync(os.path.dirname(sys.argv[1]))
"""


def build(directory: Path, source: Path = SOURCE, name: str = "power") -> Path:
    """Compile the shim, or another preloaded library, into ``directory`` and return the library's path.

    ``LD_PRELOAD`` cannot name a path with a space or a colon, so a temporary directory is used in place of such a one.
    Raises ConfigError if ``cc`` is missing or the library does not load, or CalledProcessError if compilation fails.
    """
    require_linux(f"simulating {name} faults")
    if not shutil.which("cc"):
        raise ConfigError(f"simulating {name} faults needs a C compiler named cc; install one")
    directory = directory.absolute()
    if {" ", ":"} & set(str(directory)):
        directory = Path(tempfile.mkdtemp(prefix="raftkv-chaos-"))
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
    library = directory / f"{name}.so"
    subprocess.run(["cc", *_FLAGS, "-o", library, source, "-ldl"], check=True)
    # The loader only warns, and a process without the shim would seem to have synced nothing.
    probe = [sys.executable, "-I", "-S", "-c", ""]
    loaded = subprocess.run(probe, env=os.environ | {"LD_PRELOAD": str(library)}, capture_output=True, check=False)
    if b"LD_PRELOAD" in loaded.stderr:
        raise ConfigError(f"{library} cannot be loaded; give --runs a path without spaces that allows executables")
    return library


class Power:
    """Controls simulated power cuts for the directory ``data``, whose durable state is kept in ``shadow``.

    The existing contents of ``data`` count as durable. Only one process and its forked children may write there at a
    time.
    """

    def __init__(self, library: Path, data: Path) -> None:
        self.data = data.parent.resolve() / data.name
        self.shadow = self.data.with_name(f"{data.name}.durable")
        self._library = library
        self._begin()

    def environment(self, strike: str = "") -> dict[str, str]:
        """Return the environment variables that load the shim into a process.

        If ``strike`` is given, as ``"<n> <pattern>"``, the process is killed just before its n-th file system call that
        matches the pattern (see ``shim.c``).
        """
        return {
            "LD_PRELOAD": str(self._library),
            "POWER_ROOT": str(self.data),
            "POWER_SHADOW": str(self.shadow),
            "POWER_STRIKE": strike,
        }

    def fail(self, what: str) -> None:
        """Make a future write or sync of the running process fail.

        ``what`` is ``"<n> <how> <pattern>"``: the n-th call that matches the glob ``pattern`` fails in the way that
        ``how`` names, such as ``EIO``. ``shim.c`` lists the choices.
        """
        part = self.shadow / "fail.part"
        part.write_text(what)
        part.rename(self.shadow / "fail")

    def struck(self) -> str:
        """Return a description of the system call at which the last kill or I/O error was injected, or "" if there was
        none. The record is cleared.
        """
        note = self.shadow / "struck"
        text = note.read_text() if note.exists() else ""
        if text:  # an empty note is still being written
            note.unlink()
        return text

    def cut(self) -> None:
        """Cut the power, discarding all unsynced changes. The process must already be dead."""
        gone = self.data.with_name(f"{self.data.name}.gone")
        gone.mkdir()
        # Move the directories away first: a child killed with its parent may still be in its last system call.
        durable = self.shadow.rename(gone / "durable") / "dirs" / str(self.data.parent.stat().st_ino) / self.data.name
        if self.data.exists():
            self.data.rename(gone / "data")
        if durable.exists():
            shutil.copytree(durable, self.data)
        shutil.rmtree(gone)
        self._begin()

    def wipe(self, replacement: Path | None = None) -> None:
        """Delete or replace the directory, so that no later cut brings it back. The process must already be dead."""
        self.cut()  # which takes the files away from any child that outlives the process
        shutil.rmtree(self.shadow)
        if self.data.exists():
            shutil.rmtree(self.data)
        if replacement is not None:
            replacement.rename(self.data)
        self._begin()

    def _begin(self) -> None:
        for part in ("content", "dirs", "pins", "dirty"):
            (self.shadow / part).mkdir(parents=True)
        if self.data.exists():
            command = [sys.executable, "-I", "-S", "-c", _SYNC_ALL, str(self.data)]
            subprocess.run(command, check=True, env={**os.environ, **self.environment()})
