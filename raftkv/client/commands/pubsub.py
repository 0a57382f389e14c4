# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Publishing and pub/sub introspection. Subscribing needs a dedicated connection: see :mod:`raftkv.client.pubsub`."""

from __future__ import annotations

from typing import Any

from raftkv.client.commands.caller import Caller, T
from raftkv.client.conversion import Word


class PubSubCommands(Caller[T]):
    """Commands that publish messages and count subscribers."""

    def publish(self, channel: Word, message: Word) -> int:
        """Publish a message, at most once, and return the number of subscribers that received it."""
        return self._call("PUBLISH", channel, message)

    def spublish(self, shard_channel: Word, message: Word) -> int:
        """Like :meth:`publish`, for a shard channel."""
        return self._call("SPUBLISH", shard_channel, message)

    def pubsub_channels(self, pattern: Word = "*") -> list[T]:
        """Return the channels that have subscribers."""
        return self._call("PUBSUB", "CHANNELS", pattern)

    def pubsub_shardchannels(self, pattern: Word = "*") -> list[T]:
        """Return the shard channels that have subscribers."""
        return self._call("PUBSUB", "SHARDCHANNELS", pattern)

    def pubsub_numpat(self) -> int:
        """Return the number of patterns that have subscribers."""
        return self._call("PUBSUB", "NUMPAT")

    def pubsub_numsub(self, *args: Word) -> list[tuple[T, int]]:
        """Return each given channel with its number of subscribers."""
        return self._call("PUBSUB", "NUMSUB", *args, shape=_counts)

    def pubsub_shardnumsub(self, *args: Word) -> list[tuple[T, int]]:
        """Return each given shard channel with its number of subscribers."""
        return self._call("PUBSUB", "SHARDNUMSUB", *args, shape=_counts)


def _counts(reply: list[Any] | dict[Any, int]) -> list[tuple[Any, int]]:
    return list(reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True))
