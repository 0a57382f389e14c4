"""The states of a client connection. The state decides what happens to new input and which event continues the work.

===========  =============================================  =====================================================
From         Event                                          To
===========  =============================================  =====================================================
FAST, READY  parsed input arrives                           RUNNING
FAST, READY  input or EOF arrives behind a batched command  BATCHED
FAST, READY  input follows writes, on a shard with locks    WAITING
FAST, READY  EOF or a reset while requests are in flight    WAITING
RUNNING      the backlog is empty                           FAST or READY; after EOF or bad input, WAITING or CLOSED
RUNNING      the next command cannot start yet              WAITING
RUNNING      a command will reply later                     SUSPENDED
WAITING      ``retry``, or the last request completes       RUNNING
SUSPENDED    ``resume``                                     RUNNING
BATCHED      ``finish_reply``                               RUNNING
BATCHED      ``leave_batch``, ``take_row``                  WAITING
any          the connection closes                          CLOSED
===========  =============================================  =====================================================

Requests that have started are tracked separately: they can be in flight in any state except SUSPENDED and BATCHED.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final


class ConnectionState(Enum):
    """What a connection is doing with its input."""

    FAST = auto()
    """The backlog is empty, and the next input may be scanned or batched without being parsed."""
    READY = auto()
    """The backlog is empty, but the next input must be parsed: it continues a partial command, or the client is in a
    mode that needs a check per command.
    """
    RUNNING = auto()
    """The commands in the backlog are being started."""
    WAITING = auto()
    """The next step cannot start yet: it waits for the requests in flight, the end of CLIENT PAUSE, or the latest ACL.
    Nothing of that step has run, so it is safe to retry at any time.
    """
    SUSPENDED = auto()
    """A command has started and will reply later (EXEC, BLPOP, WAIT). Only that reply continues the connection."""
    BATCHED = auto()
    """Input has arrived behind a command that is in a shared batch, and waits for that command's reply."""
    CLOSED = auto()
    """The connection is closing or closed, and runs no more commands. This state is final."""


# Hot paths compare with these constants, which are faster to load than attributes of the enum.
FAST: Final = ConnectionState.FAST
READY: Final = ConnectionState.READY
RUNNING: Final = ConnectionState.RUNNING
WAITING: Final = ConnectionState.WAITING
SUSPENDED: Final = ConnectionState.SUSPENDED
BATCHED: Final = ConnectionState.BATCHED
CLOSED: Final = ConnectionState.CLOSED
IDLE_STATES: Final = (FAST, READY)
"""The states in which new input starts at once. In the others it joins the backlog."""
