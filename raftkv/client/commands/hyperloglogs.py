# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""HyperLogLog commands, for approximate distinct counts."""

from __future__ import annotations

from raftkv.client.commands.caller import Caller, T
from raftkv.client.conversion import Word, is_ok


class HyperLogLogCommands(Caller[T]):
    """Commands on HyperLogLogs, each of which takes at most 12 KiB and has a standard error of 0.8 percent."""

    def pfadd(self, key: Word, *elements: Word) -> bool:
        """Add elements, and return whether the estimate may have changed."""
        return self._call("PFADD", key, *elements, shape=bool)

    def pfcount(self, *keys: Word) -> int:
        """Estimate the number of distinct elements in the union of ``keys``."""
        return self._call("PFCOUNT", *keys)

    def pfmerge(self, destination: Word, *keys: Word) -> bool:
        """Merge the HyperLogLogs at ``keys`` into ``destination``."""
        return self._call("PFMERGE", destination, *keys, shape=is_ok)
