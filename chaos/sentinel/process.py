"""One process of Redis or Sentinel, with its configuration file and log."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from chaos.cluster import STOP_WITHIN_S, wait_until
from raftkv.admin.connection import Connection
from raftkv.errors import RaftKVError

PROBE_TIMEOUT_S: Final = 1.0
LOG_LINES_SHOWN: Final = 8


class Process:
    """A server or Sentinel that can be restarted. Redis rewrites the configuration file when its role changes."""

    def __init__(
        self, directory: Path, command: Sequence[str], address: tuple[str, int], password: str, config: Sequence[str]
    ) -> None:
        """Write the ``config`` lines. ``command`` is the program, followed by any options."""
        self.name = directory.name
        self.data, self.log = directory / "data", directory / "log"
        self.environment: dict[str, str] = {}
        self._address, self._password = address, password
        self._child: subprocess.Popen[bytes] | None = None
        self.data.mkdir(parents=True)
        file = directory.absolute() / "redis.conf"
        file.write_text("\n".join(config) + "\n", encoding="utf-8")
        self._command = [command[0], str(file), *command[1:]]

    def start(self) -> None:
        """Start the process in a group of its own, so that Ctrl-C reaches only the run, which then ends it."""
        assert self._child is None, f"{self.name} is already running"
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self._command,
                cwd=self.data,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
                env=os.environ | self.environment,
            )

    def send_signal(self, number: signal.Signals) -> None:
        """Signal the process and the children that it has forked to write files, if it is running."""
        if self._child is not None and self._child.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._child.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        if self._child is not None:
            self._child.wait()
            self._child = None

    def stop(self) -> None:
        """Shut the process down gracefully. Raise AssertionError on a timeout."""
        child = self._child
        assert child is not None, f"{self.name} is not running"
        child.terminate()
        wait_until(lambda: child.poll() is not None, f"{self.name} exits after SIGTERM", STOP_WITHIN_S)
        self._child = None

    def assert_alive(self) -> None:
        """Raise AssertionError if the process has exited by itself."""
        if self._child is not None and (code := self._child.poll()) is not None:
            lines = self.log.read_text(encoding="utf-8", errors="replace").strip().splitlines()
            raise AssertionError("\n".join([f"{self.name} exited with code {code}:", *lines[-LOG_LINES_SHOWN:]]))

    def request(self, *args: str, timeout_s: float = 10.0) -> Any:
        """Send a command past the proxies. Raise OSError or RaftKVError if it fails."""
        with Connection(*self._address, timeout_s=timeout_s) as connection:
            connection.handshake(password=self._password)
            return connection.request(*args)

    def probe(self, *args: str) -> Any:
        """Return the reply to a command, or None if it fails or takes long."""
        try:
            return self.request(*args, timeout_s=PROBE_TIMEOUT_S)
        except (RaftKVError, OSError):
            return None

    def info(self, *sections: str) -> dict[str, str]:
        """Return fields of ``INFO``, or none if the process does not reply."""
        lines = (self.probe("INFO", *sections) or b"").decode(errors="replace").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)
