"""Decides what follows a failed attempt, so that a write runs at most once and its error says whether it may have run.

A write is *in doubt* once an attempt may have run, or may still run. It can then be resent only if the shard recognizes
duplicates, as it does in a session (Raft thesis 6.3). A session belongs to one shard, so three rules keep a write
exactly-once while its slot moves:

1. A request in doubt is resent to the shard of its session, whatever the slot map says.
2. The server looks up the session before it checks who owns the slot, so that attempt finds any stored reply.
3. A shard that refuses the slot stores the refusal as the reply. Only that proves that no earlier attempt has run or
   ever will, and lets the request start anew in another session.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Failure(Enum):
    """Why an attempt has no result."""

    UNAVAILABLE = auto()
    """The attempt had no effect, and may succeed later or on another member."""
    UNANSWERED = auto()
    """The attempt may have taken effect."""
    DECLINED = auto()
    """The shard would not run the request as a new one, but may hold the reply to an earlier attempt."""
    SESSION_EXPIRED = auto()
    STORED_REFUSAL = auto()


class Next(Enum):
    """What the sender does after a failure."""

    RESEND = auto()
    """Send the same request, in the same session, to any member of the same shard."""
    START_ANEW = auto()
    """No attempt has run or ever will, so the request may take another session and shard."""
    GIVE_UP = auto()
    """Report that the outcome is unknown."""


@dataclass(slots=True, eq=False, kw_only=True)
class Delivery:
    """What the attempts at one request may have done."""

    in_doubt: bool = False

    def after(self, failure: Failure, *, is_repeatable: bool = True) -> Next:
        """Record a failure. ``is_repeatable`` says whether a duplicate of the request would be harmless."""
        match failure:
            case Failure.UNAVAILABLE:
                return Next.RESEND
            case Failure.UNANSWERED:
                self.in_doubt = True
                return Next.RESEND if is_repeatable else Next.GIVE_UP
            case Failure.DECLINED:
                return Next.RESEND if self.in_doubt else Next.START_ANEW
            case Failure.SESSION_EXPIRED:
                return Next.GIVE_UP if self.in_doubt else Next.START_ANEW
            case Failure.STORED_REFUSAL:
                self.in_doubt = False
                return Next.START_ANEW
