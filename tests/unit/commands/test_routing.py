"""The routing in the command table, and what is derived from it."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import TABLE, command
from raftkv.commands.routing import Merge, Route, all_shards
from raftkv.commands.traits import never
from raftkv.server.commands.docs import load_all
from raftkv.server.commands.introspection import with_subcommands

COMMANDS = {item.full_name: item for item in with_subcommands(load_all())}


def test_a_data_command_without_keys_cannot_be_declared_without_a_routing():
    declare = command("COUNT.ALL", arity=1, flags="readonly", group="generic", since="1.0.0", summary="Count.")
    with pytest.raises(ValueError, match="must declare its routing"):
        declare(lambda _context, _argv: 0)
    assert b"COUNT.ALL" not in TABLE


def test_a_command_that_reveals_keys_it_does_not_name_never_answers_for_one_shard():
    """This covers server commands too. FT.CURSOR READ returns what a query has gathered from all shards."""
    revealing = [item for item in COMMANDS.values() if item.reads_any_key is not never and not item.keys[0]]
    unrouted = {item.full_name for item in revealing if item.routing is None and item.key_finder is None}
    assert unrouted == {"FT.CURSOR READ"}
    for item in revealing:
        if item.routing is not None and item.routing.route is Route.THIS_SHARD:
            assert item.group == "cluster", f"{item.full_name} would miss keys on the proxy port"


def test_each_route_has_what_it_needs():
    for name, item in COMMANDS.items():
        if (routing := item.routing) is not None:
            route = routing.route
            assert (routing.merge is not None) == (route in {Route.MULTI_SHARD, Route.ALL_SHARDS, Route.REPORT}), name
            assert (routing.parse is not None) == (route in {Route.CURSOR, Route.QUERY}), name
            assert bool(routing.remedy) == (route is Route.REFUSED), name
            assert route is not Route.MULTI_SHARD or (item.keys[1] < 0 and item.key_finder is None), name
            assert route is not Route.ANY_SHARD or not item.write, name


@pytest.mark.parametrize(
    ("merge", "replies", "expected"),
    [
        (Merge.SUM, [1, 2], 3),
        (Merge.MIN, [2, 1], 1),
        (Merge.MIN, [[1, 0], [0, 2]], [0, 0]),
        (Merge.UNION, [[b"a", b"b"], [b"b", b"c"]], [b"a", b"b", b"c"]),
    ],
)
def test_the_common_rules(merge, replies, expected):
    assert all_shards(merge).merged([], replies) == expected


def test_a_hot_key_that_has_moved_counts_on_both_shards():
    def report(node, observed, **uses):
        keys = [{b"key": key.encode(), b"uses": count} for key, count in uses.items()]
        return {b"keys": keys, b"window_s": len(node), b"observed": observed, b"nodes": [node]}

    sampled = b"a sample, at times as low as 1 command in 8"
    reports = [report(b"n1", b"every command", a=5, moved=4), report(b"n10", sampled, moved=3, b=1)]
    assert COMMANDS["HOTKEYS"].routing.merged([b"HOTKEYS", b"2"], reports) == {
        b"keys": [{b"key": b"moved", b"uses": 7}, {b"key": b"a", b"uses": 5}],
        b"window_s": 3,
        b"observed": sampled,
        b"nodes": [b"n1", b"n10"],
    }
