"""The process that forks embedded nodes, one at a time, and removes what they leave behind.

It imports the server once, which takes most of a node's startup time. Its standard input is a socket to the owner, on
which they exchange these :mod:`messages <raftkv.local.messages>`:

1. The owner sends ``keywords``, ``temporary_in``, ``cwd`` and ``timeout_s``.
2. The supervisor replies with ``error`` and ``temporary``, once the node serves or has failed.
3. Unless there was an error, the owner later sends an empty object to stop the node.
4. The supervisor replies with ``error``, once the node and its temporary directory are gone.

If the socket closes, the owner dies or SIGTERM arrives, the supervisor stops the node likewise and exits.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import sys
import time
import traceback
from contextlib import ExitStack, suppress
from typing import Any, Final, NoReturn

from raftkv.admin import probe
from raftkv.config import Settings, load_keywords
from raftkv.errors import RaftKVError
from raftkv.local import messages
from raftkv.platform.processes import die_with
from raftkv.util import forked
from raftkv.util.garbage import without_gc
from raftkv.util.setting_types import split_address
from raftkv.util.temporary import temporary_directory

with without_gc(freeze=True):
    from raftkv.server import start

NODE_POLL_S: Final = 0.005
OWNER_POLL_S: Final = 0.25
STOP_GRACE_S: Final = 10.0
"""The time that a node with a lasting data directory gets between SIGTERM and SIGKILL."""
EXIT_FAILED: Final = 1


class Owner:
    """The connection to the process that started this one."""

    def __init__(self) -> None:
        self.socket = socket.socket(fileno=sys.stdin.fileno())
        self._pid = os.getppid()
        signal.signal(signal.SIGTERM, self._stop_reading)

    def _stop_reading(self, *_: object) -> None:
        with suppress(OSError):  # macOS refuses if the owner has closed its end
            self.socket.shutdown(socket.SHUT_RD)

    def has_news(self, within_s: float) -> bool:
        """Return whether the owner has sent a message or is gone. Its forked children may keep the socket open."""
        return bool(select.select([self.socket], [], [], within_s)[0]) or os.getppid() != self._pid

    def receive(self) -> dict[str, Any]:
        """Wait for the next message. Raises EOFError if there will be none."""
        while not self.has_news(OWNER_POLL_S):
            pass
        if os.getppid() != self._pid:
            raise EOFError
        return messages.receive(self.socket)

    def send(self, **message: str | None) -> None:
        messages.send(self.socket, message)


class NodeProcess:
    """A forked node, which leads a process group that also holds its own children."""

    def __init__(self, settings: Settings) -> None:
        parent = os.getpid()
        self._pid = os.fork()
        if self._pid == 0:
            _run_node(parent, settings)
        self._status: int | None = None
        with suppress(ProcessLookupError):  # macOS does not find a child that has already exited
            os.setpgid(self._pid, self._pid)

    def how_it_ended(self) -> str | None:
        """Describe the node's exit, or return None if it runs.

        An exit frees the process id, so :meth:`stop` must follow at once.
        """
        if self._status is None:
            self._status = forked.exit_status(self._pid)
        if self._status is None:
            return None
        return f"exited with status {self._status}" if self._status >= 0 else f"was ended by signal {-self._status}"

    def stop(self, grace_s: float) -> None:
        """Give the node ``grace_s`` to shut down, and then kill whatever is left of its group."""
        deadline = time.monotonic() + grace_s
        if not self.how_it_ended():
            os.kill(self._pid, signal.SIGTERM)
        while time.monotonic() < deadline and not self.how_it_ended():
            time.sleep(NODE_POLL_S)
        with suppress(ProcessLookupError, PermissionError):  # the group is empty, or on macOS holds only zombies
            os.killpg(self._pid, signal.SIGKILL)
        if self._status is None:
            os.waitpid(self._pid, 0)


def _run_node(parent: int, settings: Settings) -> NoReturn:
    status = EXIT_FAILED
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        die_with(parent)
        os.dup2(os.open(os.devnull, os.O_RDONLY), sys.stdin.fileno())
        status = start.run(settings)
    except RaftKVError as error:
        sys.stderr.write(f"raftkv: {error.message}\n")
    except BaseException:  # noqa: BLE001 -- the child must not return into the supervisor's loop
        traceback.print_exc()
    finally:
        os._exit(status)


def _wait_until_ready(owner: Owner, node: NodeProcess, settings: Settings, timeout_s: float) -> str | None:
    """Return None once the node serves, or else why it does not. Raises EOFError if the owner stops waiting."""
    deadline = time.monotonic() + timeout_s
    while not owner.has_news(NODE_POLL_S):
        if ended := node.how_it_ended():
            return f"{ended} during startup"
        report = probe.readiness(split_address(settings.http_listen), tls=settings.tls_http == "yes")
        if report.get("status") == "ready":
            return None
        if time.monotonic() > deadline:
            return f"was not ready within start_timeout_s ({timeout_s:g} s): {report.get('reason', 'it is starting')}"
    raise EOFError


def _supervise(owner: Owner, request: dict[str, Any]) -> str | None:
    """Run one node until the owner stops it, and return what went wrong, if anything."""
    keywords, temporary = request["keywords"], None
    with ExitStack() as cleanup:
        try:
            os.chdir(request["cwd"])
            if request["temporary_in"]:
                directory = temporary_directory(request["temporary_in"])
                cleanup.callback(directory.remove)
                keywords["data_dir"] = temporary = directory.path
            settings = load_keywords(keywords)
            node = NodeProcess(settings)
        except (OSError, RaftKVError) as error:
            return f"cannot start: {error}"
        cleanup.callback(node.stop, 0.0 if temporary else STOP_GRACE_S)
        if failure := _wait_until_ready(owner, node, settings, request["timeout_s"]):
            return failure
        owner.send(error=None, temporary=temporary)
        owner.receive()
        return (ended := node.how_it_ended()) and f"{ended} while it was in use"


def main() -> NoReturn:
    """Serve the owner's requests until it is gone."""
    # Both survive exec. An ignored SIGCHLD discards a node's exit status, and a blocked SIGTERM prevents its shutdown.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    gc.freeze()  # a collection in a node would otherwise copy every inherited page
    owner = Owner()
    with suppress(EOFError, ConnectionError):
        while True:
            owner.send(error=_supervise(owner, owner.receive()))
    os._exit(0)  # the owner waits for this exit, and unloading the modules is slow


if __name__ == "__main__":
    main()
