"""Remembers the channels on which a peer may have missed a message, should its link fail."""

from __future__ import annotations

from typing import Final

from raftkv.server.client_state import SubscriptionType

BYTES_MAX: Final = 256 * 1024
_OVERHEAD_BYTES: Final = 128


class Unconfirmed:
    """The channels of the messages that one peer has not confirmed, each with the number of the request whose
    acknowledgement will confirm them (:mod:`.acks`).
    """

    def __init__(self) -> None:
        self.channels: dict[tuple[SubscriptionType, bytes], int] = {}
        self.overflow = 0
        """The same number for the channels beyond :data:`BYTES_MAX`, or 0 if there are none."""
        self._bytes = 0

    def add(self, kind: SubscriptionType, channel: bytes, number: int) -> None:
        if (kind, channel) not in self.channels:
            if self._bytes + _OVERHEAD_BYTES + len(channel) > BYTES_MAX:
                self.overflow = number
                return
            self._bytes += _OVERHEAD_BYTES + len(channel)
        self.channels[kind, channel] = number

    def confirm(self, number: int) -> None:
        self.channels = {key: needed for key, needed in self.channels.items() if needed > number}
        self._bytes = sum(_OVERHEAD_BYTES + len(channel) for _, channel in self.channels)
        if self.overflow <= number:
            self.overflow = 0
