"""How a sharded cluster runs a command that does not simply go to the owner of its keys, and how it merges the replies."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Route(Enum):
    """Where a command runs."""

    MULTI_SHARD = auto()
    """Each shard runs it with its own keys. A key takes the arguments up to the next key with it, as the step of
    ``Command.keys`` says, and the arguments before the first and after the last key go to every shard.
    """
    ALL_SHARDS = auto()
    """Every shard runs it."""


class Merge(Enum):
    """How the replies of several shards become one."""

    ALL_SUCCEEDED = auto()
    """All shards give the same reply."""
    SUM = auto()
    KEY_ORDER = auto()
    """The reply has one element for each key, in the order of the call."""


class Routing(NamedTuple):
    """The ``routing`` of a command's declaration."""

    route: Route
    merge: Merge | None = None


def multi_shard(merge: Merge) -> Routing:
    """Return the routing of a command that treats each of its keys independently."""
    return Routing(Route.MULTI_SHARD, merge)


def all_shards(merge: Merge) -> Routing:
    """Return the routing of a command that concerns the keys of every shard."""
    return Routing(Route.ALL_SHARDS, merge)
