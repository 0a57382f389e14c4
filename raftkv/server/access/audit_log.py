"""A node's audit log: who changed users, members or settings through this node, and who was denied access.

Changes and denials go to separate JSON Lines files, so that a flood of denials cannot rotate a change away. A worker
thread does the writing.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from raftkv.commands.registry import Argv, Command
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.offline.entries import argument_text, quoted, time_text
from raftkv.platform.files import sync_data
from raftkv.server.client_state import Client
from raftkv.server.telemetry import logs, redacted
from raftkv.util.clock import Clock

AuditCategory: TypeAlias = Literal["changes", "refusals"]

AUDITED: Final = frozenset(
    {
        "ACL SETUSER",
        "ACL DELUSER",
        "ACL LOAD",
        "ACL SAVE",
        "CONFIG SET",
        "PLUGIN.LOAD",
        "PLUGIN.DELETE",
        "RAFT.ADD",
        "RAFT.REMOVE",
        "RAFT.PROMOTE",
        "RAFT.AUTOPILOT MEMBERS",
        "RAFT.AUTOPILOT OFF",
        "RAFT.AUTOPILOT RESTART",
        "RAFT.REPAIR",
        "RAFT.ABORT",
        "RAFT.QUARANTINE CLEAR",
        "RAFT.TRANSFER",
        "RAFT.ALARM CLEAR",
        "RAFT.BACKUP BEGIN",
        "FAULT ADD",
        "FAULT CUT",
        "FAULT HEAL",
        "FAULT REMOVE",
        "CLIENT KILL",
        "CLIENT PAUSE",
    }
)
FILE_BYTES: Final = 4 * 1024 * 1024
"""The size at which a file is rotated, replacing the previously rotated file."""
READ_BYTES: Final = 64 * 1024
"""The size of the blocks in which a file is read backwards."""
ARGUMENT_BYTES_MAX: Final = 256
REFUSALS_PER_S: Final = 100
"""The rate limit for writing denials. Denials above it are only counted."""
GROUPING_S: Final = 60.0
"""Identical denials within this interval of each other are counted in one entry."""


@dataclass(slots=True)
class AclLogEntry:
    """An ACL LOG entry, which counts identical denials."""

    reason: str
    context: str
    what: bytes
    user: str
    count: int = 0
    last: float = 0.0
    number: int = 0
    created_ms: int = 0
    updated_ms: int = 0
    client: str = ""
    """The most recently denied client, in CLIENT INFO format."""


class AuditLog:
    """Writes and reads the audit files, and holds the ACL LOG entries. Files are created on first write."""

    def __init__(self, node_id: str, directory: Path, clock: Clock) -> None:
        self._node_id = node_id
        self._directory = directory
        self._clock = clock
        self._log = logs.get_logger("raftkv.audit")
        self._thread = ThreadPoolExecutor(1, "audit")
        self.recent: dict[tuple[str, str, bytes, str], AclLogEntry] = {}
        """The ACL LOG entries, newest last."""
        self._entries = self._second = self._written = self._left_out = 0

    # ------------------------------------------------------------ changes
    def run(self, client: Client, command: Command, argv: Argv, work: Callable[[], Any]) -> Any:
        """Execute a command by calling ``work``, and return its result, which may be an awaitable.

        If the command is audited, its outcome is written to the audit log, even if the client has disconnected by then.
        """
        if command.full_name not in AUDITED:
            return work()
        user, words = client.user, " ".join(quoted(argument_text(word, ARGUMENT_BYTES_MAX)) for word in redacted(argv))

        def ended(error: BaseException | None) -> None:
            # Record only the code, because the message may quote a password that was passed as the wrong argument.
            self.record_change(user, client.address, words, "OK" if error is None else getattr(error, "code", "ERR"))

        try:
            result = work()
        except RaftKVError as error:
            ended(error)
            raise
        if not isinstance(result, Awaitable):
            ended(None)
            return result
        task = asyncio.ensure_future(result)
        task.add_done_callback(lambda _: ended(UnknownOutcomeError("") if task.cancelled() else task.exception()))
        return task

    def record_change(self, user: str, address: str, command: str, outcome: str) -> None:
        """Record a change or an attempted change."""
        fields = {"user": user, "client": address, "command": command, "outcome": outcome}
        self._log.info("audit", **fields)
        self._add("changes", fields)

    # ------------------------------------------------------------ refusals
    def record_refusal(self, new: AclLogEntry, address: str, kept_max: int) -> None:
        """Record an access denial in ACL LOG and in the audit file.

        When the same denial repeats, only its 1st, 10th, 100th and so on occurrences are written to the file.
        """
        now, new.what = self._clock.monotonic(), new.what[:ARGUMENT_BYTES_MAX]
        kind = (new.reason, new.context, new.what, new.user)
        before = self.recent.pop(kind, None)
        new.last, new.updated_ms = now, self._clock.wall_ms()
        if before is None or now - before.last > GROUPING_S:
            new.count, new.number, new.created_ms = 1, self._entries, new.updated_ms
            self._entries += 1
        else:
            new.count, new.number, new.created_ms = before.count + 1, before.number, before.created_ms
        self.recent[kind] = new
        while len(self.recent) > kept_max:
            del self.recent[next(iter(self.recent))]
        if str(new.count).rstrip("0") != "1":
            return
        if int(now) != self._second:
            self._second, self._written = int(now), 0
        self._written += 1
        if self._written > REFUSALS_PER_S:
            self._left_out += 1
            return
        fields = {
            "user": new.user,
            "client": address,
            "reason": new.reason,
            "object": argument_text(new.what, None),
            "context": new.context,
            "count": new.count,
        }
        self._add("refusals", fields | ({"left_out": self._left_out} if self._left_out else {}))
        self._left_out = 0

    # ------------------------------------------------------------ files
    async def read(self, category: AuditCategory, count: int) -> list[dict[str, Any]]:
        """Return the last ``count`` records, oldest first. Raises OSError."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._read, category, count)

    def _files(self, category: AuditCategory) -> tuple[Path, Path]:
        return self._directory / f"audit-{category}.1.jsonl", self._directory / f"audit-{category}.jsonl"

    def _add(self, category: AuditCategory, fields: dict[str, Any]) -> None:
        line = json.dumps({"time": time_text(self._clock.wall_ms()), "node": self._node_id} | fields)
        self._thread.submit(self._write, category, line.encode() + b"\n")

    def _write(self, category: AuditCategory, line: bytes) -> None:
        older, newer = self._files(category)
        try:
            with os.fdopen(os.open(newer, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600), "ab") as file:
                size = file.tell()
                torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
                file.write(b"\n" * torn + line)
                if category == "changes":
                    file.flush()
                    sync_data(file.fileno())
            if size >= FILE_BYTES:
                newer.replace(older)
        except OSError as error:
            self._log.warning("the audit log cannot be written", file=str(newer), error=error.strerror)

    def _read(self, category: AuditCategory, count: int) -> list[dict[str, Any]]:
        lines: list[bytes] = []
        for file in reversed(self._files(category)):
            if len(lines) < count and file.exists():
                lines = _last_lines(file, count - len(lines)) + lines
        found = []
        for line in lines:
            with suppress(ValueError, TypeError):  # truncated by a crash or a full disk
                found.append(dict(json.loads(line)))
        return found


def _last_lines(path: Path, count: int) -> list[bytes]:
    """Return a file's last ``count`` lines, reading only the blocks that hold them."""
    blocks: list[bytes] = []
    line_ends = 0
    with path.open("rb") as file:
        end = file.seek(0, os.SEEK_END)
        while end and line_ends <= count:  # one more, because the first block begins within a line
            start = file.seek(max(0, end - READ_BYTES))
            blocks.append(file.read(end - start))
            line_ends += blocks[-1].count(b"\n")
            end = start
    return b"".join(reversed(blocks)).splitlines()[-count:]
