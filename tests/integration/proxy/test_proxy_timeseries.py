"""Label queries in a sharded cluster: the proxy merges them, and a single shard refuses them."""

from __future__ import annotations

import pytest

from raftkv.admin.connection import ReplyError

NAMES = sorted(b"load:%d" % number for number in range(20))


def test_label_queries_span_shards(sharded, proxy):
    for at, name in enumerate(NAMES):
        proxy.request("TS.ADD", name, 1, at, "LABELS", "kind", "load", "side", at % 2)
    proxy.request("TS.ADD", NAMES[0], 2, "nan")
    assert proxy.request("TS.QUERYINDEX", "kind=load") == NAMES
    assert proxy.request("TS.MGET", "SELECTED_LABELS", "side", "none", "FILTER", "side=1") == [
        [name, [[b"side", b"1"], [b"none", None]], [1, b"%d" % at]] for at, name in enumerate(NAMES) if at % 2
    ]
    assert proxy.request("TS.MRANGE", "-", "+", "FILTER", "kind=load", "GROUPBY", "side", "REDUCE", "avg") == [
        [b"side=0", [], [[1, b"9"], [2, b"nan"]]],
        [b"side=1", [], [[1, b"10"]]],
    ]
    with sharded.connect(0) as direct:
        with pytest.raises(ReplyError, match="use the proxy port"):
            direct.request("TS.QUERYINDEX", "kind=load")
        assert 0 < len(direct.request("TS.QUERYINDEX", "LOCAL", "kind=load")) < len(NAMES)


def test_a_rule_moves_with_its_slot(sharded, proxy):
    for name in ("{s}raw", "{s}sum", "elsewhere"):
        proxy.request("TS.CREATE", name, "LABELS", "name", name)
    with pytest.raises(ReplyError, match="CROSSSLOT"):
        proxy.request("TS.CREATERULE", "{s}raw", "elsewhere", "AGGREGATION", "sum", 10)
    proxy.request("TS.CREATERULE", "{s}raw", "{s}sum", "AGGREGATION", "sum", 10)
    proxy.request("TS.ADD", "{s}raw", 1, 5)
    sharded.move_key(b"{s}raw", 1 - sharded.owner(b"{s}raw"))
    proxy.request("TS.ADD", "{s}raw", 10, 1)
    assert proxy.request("TS.MGET", "FILTER", "name={s}sum") == [[b"{s}sum", [], [0, b"5"]]]


@pytest.mark.parametrize("renamed", ["{s}raw", "{s}sum"])
def test_a_rename_cannot_end_a_rule(proxy, key, renamed):
    for name in ("{s}raw", "{s}sum"):
        proxy.request("TS.CREATE", name)
    proxy.request("TS.CREATERULE", "{s}raw", "{s}sum", "AGGREGATION", "sum", 10)
    assert "has a compaction rule" in proxy.call("RENAME", renamed, key)
    proxy.request("TS.MADD", "{s}raw", 1, 5, "{s}raw", 10, 1)
    assert proxy.request("TS.GET", "{s}sum") == [0, b"5"]
    proxy.request("TS.DELETERULE", "{s}raw", "{s}sum")
    assert proxy.request("RENAME", renamed, key) == "OK"
