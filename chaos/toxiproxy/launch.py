"""Starts a toxiproxy server: Shopify's if it is installed, otherwise ``raftkv toxiproxy``."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from raftkv.admin.children import RAFTKV, search_path
from raftkv.admin.topology import LOOPBACK, free_ports
from raftkv.errors import ConfigError

START_TIMEOUT_S: Final = 30.0
REQUEST_TIMEOUT_S: Final = 5.0
POLL_S: Final = 0.02


def start_server(directory: Path) -> tuple[subprocess.Popen[bytes], str]:
    """Start a server, wait until it responds, and return its process and URL. Raise ConfigError if it does not start.

    Its output goes to ``toxiproxy.log`` in ``directory``. It runs in its own process group, so that Ctrl-C on the
    terminal reaches only the caller.
    """
    (port,) = free_ports(1)
    shopify = shutil.which("toxiproxy-server")
    args = [shopify] if shopify else [*RAFTKV, "toxiproxy"]
    path = directory / "toxiproxy.log"
    with path.open("wb") as log:
        process = subprocess.Popen(
            [*args, "--host", LOOPBACK, "--port", str(port)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
            env=os.environ | search_path(),
        )
    with ExitStack() as on_failure:  # also on Ctrl-C, since the caller does not have the process yet
        on_failure.callback(process.wait)
        on_failure.callback(process.kill)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not _responds(port):
            if process.poll() is not None or time.monotonic() > deadline:
                output = path.read_text(encoding="utf-8", errors="replace").strip() or "no output"
                msg = f"{args[0]} did not start listening on {LOOPBACK}:{port}: {output}"
                raise ConfigError(msg)
            time.sleep(POLL_S)
        on_failure.pop_all()
    return process, f"http://{LOOPBACK}:{port}"


def _responds(port: int) -> bool:
    connection = HTTPConnection(LOOPBACK, port, timeout=REQUEST_TIMEOUT_S)
    try:
        connection.request("GET", "/version")
        return connection.getresponse().status == 200
    except (OSError, HTTPException):
        return False
    finally:
        connection.close()
