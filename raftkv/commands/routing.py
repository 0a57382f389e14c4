"""How a sharded cluster runs a command that does not simply go to the owner of its keys, and how it merges the replies.

The proxy, the Python client, transactions, the rules for scripts and the tips of COMMAND all follow the ``routing`` of a
command's declaration. A data command without keys must have one. A server command without one concerns the node that
receives it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.commands.traits import Condition, never
from raftkv.protocol.replies import Reply


class Route(Enum):
    """Where a command runs."""

    MULTI_SHARD = auto()
    """Each shard runs it with its own keys. A key takes the arguments up to the next key with it, as the step of
    ``Command.keys`` says, and the arguments before the first and after the last key go to every shard.
    """
    ALL_SHARDS = auto()
    """Every shard runs it. The replies to a data command that reads must cover each slot exactly once."""
    PREFIX = auto()
    """A call that names a key prefix instead of a key is a transaction on all shards, and its reply is the sum of their
    maps. The only option of the command is DRYRUN, with which every shard checks its part before any runs it.
    """
    ANY_SHARD = auto()
    """All shards give the same reply, so one is enough."""
    THIS_SHARD = auto()
    """It describes the shard that receives it, as in Redis Cluster."""
    CURSOR = auto()
    """Its cursor names a slot, and the owner of that slot runs it."""
    QUERY = auto()
    """It is a search query. Every shard runs its first stages, and the proxy the rest."""
    REPORT = auto()
    """Every shard is asked, and the reply names those that did not answer, so that monitoring survives a failure."""
    TOKEN = auto()
    """Every shard gives its log position, at a moment when no slot is between two of them."""
    CATALOG = auto()
    """It changes what all shards share, so shard 0 orders it (:mod:`raftkv.commands.cluster_wide`)."""
    SCRIPT_CACHE = auto()
    """It looks for scripts, which any shard may have cached (:mod:`raftkv.server.catalog.scripts`)."""
    EVENTUAL = auto()
    """It goes to the shard that holds the eventual database, or its key there."""
    WRAPPED = auto()
    """It goes where the command that it wraps goes."""
    REFUSED = auto()
    """It works on the client port of a shard, but not through the proxy."""


class Merge(Enum):
    """The common ways in which the replies of several shards become one."""

    ALL_SUCCEEDED = auto()
    """All shards give the same reply."""
    ONE_SUCCEEDED = auto()
    """The reply is that of a shard which has a script to kill."""
    SUM = auto()
    MIN = auto()
    """The reply is the lowest number, or the lowest at each position of an array."""
    UNION = auto()
    """The reply has the distinct elements of all shards."""
    RANDOM = auto()
    """The reply is that of one shard, chosen in proportion to its keys."""
    KEY_ORDER = auto()
    """The reply has one element for each key, in the order of the call."""


MergeFunction: TypeAlias = Callable[[list[bytes], list[Any]], Reply]
"""Given a call and the shards' decoded RESP3 replies, none of them an error, returns the reply of a single Redis."""


class Routing(NamedTuple):
    """The ``routing`` of a command's declaration."""

    route: Route
    merge: Merge | MergeFunction | None = None
    for_shard: Callable[[list[bytes]], list[bytes]] | None = None
    """Returns the form of a call that the shards run, if a shard refuses the call itself."""
    parse: Callable[..., Any] | None = None
    """For a cursor, returns the slot at which a call starts. For a query, it is the query's parser."""
    is_local: Condition = never
    """Whether a call asks about the receiving node alone."""
    remedy: str = ""
    """What to do instead of sending a refused command."""

    @property
    def spans_shards(self) -> bool:
        """Whether the reply of a single shard would be incomplete, although the command has no keys."""
        return self.route in _SPANNING

    @property
    def is_refused_by_one_shard(self) -> bool:
        """Whether the client port refuses the command, because no client could merge the shards' replies."""
        return self.route is Route.QUERY or self.for_shard is not None

    def merged(self, argv: list[bytes], replies: list[Any]) -> Reply:
        """Return the reply to a call that all shards have run, given their decoded replies."""
        match self.merge:
            case Merge.ALL_SUCCEEDED:
                return replies[0]
            case Merge.SUM:
                return sum(replies)
            case Merge.MIN:
                return min(replies) if isinstance(replies[0], int) else [*map(min, zip(*replies, strict=True))]
            case Merge.UNION:
                return [*dict.fromkeys(chain.from_iterable(replies))]
        assert callable(self.merge), "the other rules need more than the replies"
        return self.merge(argv, replies)

    def tips(self) -> list[bytes]:
        """Return the tips with which COMMAND tells a Redis Cluster client the same.

        See https://redis.io/docs/latest/develop/reference/command-tips/. A command for which any master is enough has
        none, and neither has one that the client port refuses.
        """
        request = _REQUEST_POLICIES.get(self.route)
        if request is None or self.is_refused_by_one_shard:
            return []
        if self.merge in {Merge.UNION, Merge.KEY_ORDER}:  # what clients do by default
            return [b"request_policy:" + request]
        if self.route is Route.SCRIPT_CACHE:
            return [b"request_policy:" + request, b"response_policy:agg_logical_and"]
        return [b"request_policy:" + request, b"response_policy:" + _RESPONSE_POLICIES.get(self.merge, b"special")]


_SPANNING: Final = frozenset(
    {Route.ALL_SHARDS, Route.CURSOR, Route.QUERY, Route.REPORT, Route.TOKEN, Route.SCRIPT_CACHE}
)
_REQUEST_POLICIES: Final = {
    Route.MULTI_SHARD: b"multi_shard",
    Route.CURSOR: b"special",
    **dict.fromkeys((Route.ALL_SHARDS, Route.REPORT, Route.TOKEN, Route.SCRIPT_CACHE), b"all_shards"),
}
_RESPONSE_POLICIES: Final[dict[object, bytes]] = {
    Merge.ALL_SUCCEEDED: b"all_succeeded",
    Merge.ONE_SUCCEEDED: b"one_succeeded",
    Merge.SUM: b"agg_sum",
    Merge.MIN: b"agg_min",
}

ANY_SHARD: Final = Routing(Route.ANY_SHARD)
THIS_SHARD: Final = Routing(Route.THIS_SHARD)
BUSY_SHARD: Final = Routing(Route.ALL_SHARDS, Merge.ONE_SUCCEEDED)
"""The routing of a kill. In a transaction, which never runs beside a script, any one shard answers it."""
CATALOG: Final = Routing(Route.CATALOG)
EVENTUAL: Final = Routing(Route.EVENTUAL)
CLIENT_PORT_ONLY: Final = Routing(
    Route.REFUSED, remedy="it would show only one shard; connect to the client port of each"
)


def multi_shard(merge: Merge) -> Routing:
    """Return the routing of a command that treats each of its keys independently."""
    return Routing(Route.MULTI_SHARD, merge)


def all_shards(merge: Merge | MergeFunction) -> Routing:
    """Return the routing of a command that concerns the keys or the clients of every shard."""
    return Routing(Route.ALL_SHARDS, merge)


def refused(remedy: str) -> Routing:
    """Return the routing of a command that cannot work through the proxy."""
    return Routing(Route.REFUSED, remedy=remedy)


def add_up(maps: list[dict[bytes, Any]]) -> dict[bytes, Any]:
    """Return the first map, with each integer replaced by its sum over all maps."""
    return {
        name: sum(item[name] for item in maps) if isinstance(value, int) else value for name, value in maps[0].items()
    }
