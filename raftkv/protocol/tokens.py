"""Read tokens: positions in the logs of one or more shards.

An unsharded cluster's token is a log index, and stays valid when that cluster becomes shard 0. A sharded cluster's
token is ``shard:index``, or several of these joined by commas.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

_PART: Final = re.compile(rb"(?:(\d{1,4}):)?(\d{1,18})")


def parse_token(token: bytes) -> dict[int, int]:
    """Return the log index of each shard that ``token`` names. Raises ValueError."""
    indexes: dict[int, int] = {}
    for part in token.split(b","):
        if (found := _PART.fullmatch(part)) is None:
            raise ValueError("a token is a log index, or shard:index pairs joined by commas")
        shard = int(found[1] or 0)
        indexes[shard] = max(indexes.get(shard, 0), int(found[2]))
    return indexes


def format_token(indexes: Mapping[int, int]) -> bytes:
    """Return the token of a sharded cluster for a log index per shard."""
    return b",".join(b"%d:%d" % item for item in sorted(indexes.items()))
