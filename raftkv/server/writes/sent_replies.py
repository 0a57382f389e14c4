"""Logs which large session replies this node has sent, so that idle clients do not keep others from getting theirs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.machine.batch import SessionRequest
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import ANONYMOUS, MEDIUM_REPLY_BYTES, SENT, SESSIONS
from raftkv.server.client_state import PendingGroup, PendingRequest

REPORT_SHARE: Final = 64
"""Replies are reported once they add up to this fraction of the spare RAM, which is rare on a large node."""


class SentReplies:
    """If a report is lost, its replies give way once their sessions are idle."""

    def __init__(self, machine: StateMachine, submit: Callable[[PendingRequest], None]) -> None:
        self._machine, self._submit = machine, submit
        self._words: list[bytes] = []
        self._bytes = 0

    def add(self, run: SessionRequest, size: int) -> None:
        """Note that the socket of a client has taken the whole reply to ``run``."""
        if (spare := self._machine.sessions.spare_bytes) and size > MEDIUM_REPLY_BYTES and run.session != ANONYMOUS:
            self._words += run.session, b"%d" % run.sequence
            self._bytes += size
            if self._bytes * REPORT_SHARE >= spare:
                words, self._words, self._bytes = self._words, [], 0
                self._submit(PendingGroup(control_group(SESSIONS, SENT, *words), [], 2))
