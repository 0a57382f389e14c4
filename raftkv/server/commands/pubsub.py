"""Pub/sub commands: the SUBSCRIBE family, PUBLISH and PUBSUB. They cover the whole cluster, from any node.

Source: https://redis.io/docs/latest/commands/?group=pubsub (7.0).
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import Any, Final

from raftkv.commands.glob import compile_glob
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import Merge, all_shards
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, SubscriptionType
from raftkv.server.commands.common import check_max_one_argument, declare_help
from raftkv.server.context import ServerContext

_SUBSCRIBE_FLAGS: Final = "pubsub noscript loading stale"
_PUBLISH_FLAGS: Final = "pubsub loading stale fast"
_QUERY_FLAGS: Final = "pubsub loading stale"
_PER_NAME: Final = "O(N) with N the number of names"
_pubsub_command = partial(command, group="pubsub", scope="server")


def _declare(name: str, kind: SubscriptionType, since: str, what: str, word: str) -> None:
    keys = (1, -1, 1) if kind == SHARD else (0, 0, 0)  # cluster clients compute the slot from these

    def subscribe(context: ServerContext, argv: Argv) -> Reply:
        return context.node.pubsub.subscribe(context.client, kind, argv[1:], wait=context.may_block)

    def unsubscribe(context: ServerContext, argv: Argv) -> Reply:
        return context.node.pubsub.unsubscribe(context.client, kind, argv[1:])

    _pubsub_command(
        f"{name}SUBSCRIBE",
        arity=-2,
        flags=_SUBSCRIBE_FLAGS,
        since=since,
        complexity=_PER_NAME,
        syntax=f"{word} [{word} ...]",
        summary=f"Subscribe to {what}, for messages published on any node.",
        keys=keys,
        key_flags="not_key",
    )(subscribe)
    _pubsub_command(
        f"{name}UNSUBSCRIBE",
        arity=-1,
        flags=_SUBSCRIBE_FLAGS,
        since=since,
        complexity=_PER_NAME,
        syntax=f"[{word} [{word} ...]]",
        summary=f"Unsubscribe from {what}, or from all if none are given.",
        keys=keys,
        key_flags="not_key",
    )(unsubscribe)


_declare("", CHANNEL, "2.0.0", "these channels", "channel")
_declare("P", PATTERN, "2.0.0", "channels that match these patterns", "pattern")
_declare("S", SHARD, "7.0.0", "these sharded channels", "shardchannel")


@_pubsub_command(
    "PUBLISH",
    arity=3,
    flags=_PUBLISH_FLAGS,
    since="2.0.0",
    syntax="channel message",
    summary="Publish a message to subscribers on all nodes, and return the number of receivers.",
    complexity="O(N+M) with N the number of receivers and M that of patterns",
)
def publish(context: ServerContext, argv: Argv) -> Reply:
    return _publish(context, CHANNEL, argv)


@_pubsub_command(
    "SPUBLISH",
    arity=3,
    flags=_PUBLISH_FLAGS,
    key_flags="not_key",
    since="7.0.0",
    syntax="shardchannel message",
    keys=(1, 1, 1),
    summary="Publish a message to a sharded channel, and return the number of receivers.",
    complexity="O(N) with N the number of receivers",
)
def spublish(context: ServerContext, argv: Argv) -> Reply:
    return _publish(context, SHARD, argv)


def _publish(context: ServerContext, kind: SubscriptionType, argv: Argv) -> int:
    client, relay = context.client, context.node.relay
    receivers = relay.publish(client, kind, argv[1], argv[2])
    if not context.in_transaction:  # EXEC waits once for all messages
        relay.withhold_reply(client)
    return receivers


def _channels(context: ServerContext, argv: Argv, kind: SubscriptionType) -> Reply:
    check_max_one_argument(argv)
    names = context.node.pubsub.channels(kind)
    return [*names] if len(argv) == 2 or argv[2] == b"*" else [*filter(compile_glob(argv[2]), names)]


def _clients(context: ServerContext, argv: Argv, kind: SubscriptionType) -> Reply:
    return [part for name in argv[2:] for part in (name, context.node.pubsub.count(kind, name))]


@_pubsub_command(
    "PUBSUB CHANNELS",
    arity=-2,
    flags=_QUERY_FLAGS,
    since="2.8.0",
    syntax="[pattern]",
    summary="List the channels that have subscribers, across the whole cluster.",
    complexity="O(N) with N the number of channels",
    routing=all_shards(Merge.UNION),
)
def pubsub_channels(context: ServerContext, argv: Argv) -> Reply:
    return _channels(context, argv, CHANNEL)


def _merge_counts(argv: Argv, replies: list[Any]) -> Reply:
    totals = map(sum, zip(*(reply[1::2] for reply in replies), strict=True))
    return [*chain.from_iterable(zip(argv[2:], totals, strict=True))]


@_pubsub_command(
    "PUBSUB NUMSUB",
    arity=-2,
    flags=_QUERY_FLAGS,
    since="2.8.0",
    complexity=_PER_NAME,
    syntax="[channel [channel ...]]",
    summary="Count the subscribers of each channel.",
    routing=all_shards(_merge_counts),
)
def pubsub_numsub(context: ServerContext, argv: Argv) -> Reply:
    return _clients(context, argv, CHANNEL)


def _highest(_argv: Argv, replies: list[int]) -> Reply:
    return max(replies)


@_pubsub_command(
    "PUBSUB NUMPAT",
    arity=2,
    flags=_QUERY_FLAGS,
    since="2.8.0",
    summary="Count the subscribed patterns.",
    routing=all_shards(_highest),
)
def pubsub_numpat(context: ServerContext, _argv: Argv) -> Reply:
    return context.node.pubsub.pattern_count()


@_pubsub_command(
    "PUBSUB SHARDCHANNELS",
    arity=-2,
    flags=_QUERY_FLAGS,
    since="7.0.0",
    syntax="[pattern]",
    summary="List the sharded channels that have subscribers.",
    complexity="O(N) with N the number of channels",
    routing=all_shards(Merge.UNION),
)
def pubsub_shardchannels(context: ServerContext, argv: Argv) -> Reply:
    return _channels(context, argv, SHARD)


@_pubsub_command(
    "PUBSUB SHARDNUMSUB",
    arity=-2,
    flags=_QUERY_FLAGS,
    since="7.0.0",
    complexity=_PER_NAME,
    syntax="[shardchannel [shardchannel ...]]",
    summary="Count the subscribers of each sharded channel.",
    routing=all_shards(_merge_counts),
)
def pubsub_shardnumsub(context: ServerContext, argv: Argv) -> Reply:
    return _clients(context, argv, SHARD)


declare_help("PUBSUB", "pubsub", "6.2.0")
