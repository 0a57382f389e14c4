"""The catalog: changes on shard 0, and their copies on another shard."""

import pytest

from raftkv.access.users import User
from raftkv.commands.scripts.runtime import digest_of
from raftkv.machine import catalog
from raftkv.machine.batch import TXN, encode_group, header
from raftkv.machine.catalog import CacheScript, Run, catalog_group
from raftkv.machine.settings import configure_group
from raftkv.machine.shards.orders import Enlist, Stage, order_group
from raftkv.machine.shards.transaction_orders import Commit, Part, Prepare, TransactionId, transaction_group
from raftkv.machine.users import UserTable, change_group
from raftkv.offline.entries import explain, one_line
from raftkv.protocol.encoder import encode
from raftkv.versions import LATEST, V7, V9, V10
from tests.unit.machine.shard_machines import DIRECTORY, ShardMachine, code_of, words

LIBRARY = "#!lua name=lib\nredis.register_function('f', function() return %d end)"


def change(home, *words, database=0):
    return code_of(home.apply(catalog_group(Run(database, [word.encode() for word in words]))))


def send(shard, orders):
    return [shard.apply(catalog_group(order)) for order in orders][-1]


def content(shard):
    return shard.machine.catalog.content()


def test_a_shard_follows_changes_across_restarts_and_ignores_late_copies(monkeypatch):
    monkeypatch.setattr(catalog, "SCRIPT_BYTES", 1)
    home, other = ShardMachine(0), ShardMachine(1)
    other.machine.keyspace.library.load(digest_of(b"return 0"), b"return 0")
    other.machine.users.replace(other.machine.keyspace, {"bootstrap": User()})
    base, sent = None, []
    for step in (
        lambda: None,
        lambda: [change(home, "SCRIPT", "LOAD", f"return {number}") for number in (1, 2, 3)],
        lambda: change(home, "FUNCTION", "LOAD", LIBRARY % 1),
        lambda: home.apply(change_group(UserTable(), "test", {"ada": User(enabled=True)})),
        lambda: change(home, "JSON.INDEX", "ADD", "people", "$.age", database=3),
        lambda: [change(home, "SCRIPT", "FLUSH"), change(home, "SCRIPT", "LOAD", "return 4")],
        lambda: change(home, "JSON.INDEX", "DEL", "people", database=3),
        lambda: home.apply(configure_group({"notify_keyspace_events": "KEA"})),
        lambda: change(home, "FUNCTION", "FLUSH"),
        lambda: home.apply(configure_group({"notify_keyspace_events": None})),
    ):
        step()
        home.restart()
        now = content(home)
        orders = [*now.orders_after(base)]
        assert send(other, orders) == now.revision > (base.revision if base else 0)
        other.restart()
        base, sent = now, [*orders, *sent]
        send(other, sent)
        assert content(other)[2:] == now[2:]


def test_a_cached_script_stays_outside_the_catalog_and_does_not_undo_a_flush():
    home, other, text = ShardMachine(0), ShardMachine(1), b"return 1"
    copy = CacheScript(text, content(home).generation)
    change(home, "SCRIPT", "FLUSH")
    send(other, content(home).orders_after(None))
    for shard in (home, other):
        before = content(shard)
        send(shard, [copy])
        assert not shard.machine.keyspace.library.scripts
        send(shard, [CacheScript(text, before.generation)])
        shard.restart()
        assert (shard.machine.keyspace.library.scripts, content(shard)) == ({digest_of(text): text}, before)
    other.version = V9
    assert "cannot be read" in str(send(other, [CacheScript(b"return 2")]))


def test_a_copy_of_differences_needs_its_base():
    home, other = ShardMachine(0), ShardMachine(1)
    base = content(home)
    change(home, "FUNCTION", "LOAD", LIBRARY % 1)
    send(other, content(home).orders_after(None))
    change(home, "FUNCTION", "FLUSH")
    assert send(other, content(home).orders_after(base)) < content(home).revision
    assert send(other, content(home).orders_after(None)) == content(home).revision
    assert not content(other).functions


def test_a_repeated_command_succeeds_but_a_conflicting_one_fails():
    home = ShardMachine(0)
    assert [change(home, "FUNCTION", "LOAD", LIBRARY % number) for number in (1, 1, 2)] == [b"lib", b"lib", "ERR"]
    assert [change(home, "FUNCTION", "DELETE", name) for name in ("lib", "lib", "other")] == ["OK", "OK", "ERR"]
    assert [change(home, "SET", "a", "1"), change(home), change(home, "SCRIPT", "FLUSH", database=99)] == ["ERR"] * 3


@pytest.mark.parametrize(("version", "expected"), [(LATEST, ["OK", "OK", "ERR"]), (V10, ["OK"] * 3)])
def test_a_session_request_runs_once_and_strictly(version, expected):
    home, replies = ShardMachine(0), []
    home.version = version
    change(home, "FUNCTION", "LOAD", LIBRARY % 1)
    for request in (b"1", b"1", b"2"):
        reply = home.apply(catalog_group(Run(0, b"FUNCTION DELETE lib".split(), is_strict=True, request=request)))
        replies.append("OK" if encode(reply, 2) == b"+OK\r\n" else reply.code)
        home.restart()
    assert replies == expected


@pytest.mark.parametrize("line", ["FLUSHALL", "FT.DROPINDEX idx DD", "SWAPDB 0 1"])
@pytest.mark.parametrize("is_created_again", [False, True])
def test_copies_follow_a_transaction_that_has_changed_indexes(line, is_created_again):
    home, other, create = ShardMachine(0), ShardMachine(1), ["FT.CREATE", "idx", "SCHEMA", "t", "TEXT"]
    change(home, *create)
    base, name = content(home), TransactionId(b"node", 1, home.now_ms)
    send(other, late := [*base.orders_after(None)])
    for order in (Prepare(name, 0, Part(0, [words(line)]), 2, 2, 1000, revision=1), Commit(name)):
        for shard in (home, other):
            assert isinstance(shard.apply(transaction_group(order)), bytes)
            shard.restart()
    assert (content(home).revision, content(home).indexes[0]) == (base.revision + 1, [])
    if is_created_again:
        assert change(home, *create) == "OK"
    send(other, [*content(home).orders_after(base), *late])
    assert content(other).indexes == content(home).indexes


def test_nothing_else_changes_what_the_shards_share():
    home, other = ShardMachine(0), ShardMachine(1)
    before = content(home)
    for shard in (home, other):
        assert shard.run("SCRIPT LOAD return", "JSON.INDEX ADD people $.age", kind=TXN) == "EXECABORT"
        assert shard.run("SCRIPT LOAD return", "JSON.INDEX ADD people $.age") == ["ERR", "ERR"]
        assert shard.run("EVAL return(redis.call('JSON.INDEX','ADD','people','$.age')) 0") == ["ERR"]
    assert change(other, "SCRIPT", "FLUSH") == "ERR"
    assert other.apply(change_group(UserTable(), "test", {"ada": User()})) == 0
    assert content(home) == before
    change(home, "JSON.INDEX", "ADD", "people", "$.age")
    assert home.run("SWAPDB 0 1", "SWAPDB 1 2") == ["ERR", "OK"]


def test_swapdb_keeps_its_released_error_in_old_entries():
    home = ShardMachine(0)
    home.version = V7  # a script or a session can store the text
    change(home, "JSON.INDEX", "ADD", "people", "$.age")
    assert home.error("SWAPDB 0 1") == "ERR a sharded cluster can swap only databases that have the same JSON indexes"


def test_offline_tools_show_orders_as_text():
    group = order_group(Stage(0, 7, 10, 12, 0, bytes(99)))
    line = one_line(explain(header(1, LATEST) + encode_group(group), 5))
    assert line.endswith("shards Stage source=0 move=7 first=10 last=12 part=0 data=99B")


def test_a_shard_follows_the_changes_of_a_search_index_and_rebuilds_it_only_for_new_fields():
    home, other = ShardMachine(0), ShardMachine(1)
    home.apply(catalog_group(Run(0, b"FT.CREATE idx SCHEMA t TEXT".split(), as_version_9=True)))
    send(other, content(home).orders_after(None))
    indexes = other.machine.keyspace[0].collections.search_indexes
    for line in ("FT.ALIASADD name idx", "FT.SYNUPDATE name group a b", "FT.ALTER name SCHEMA ADD g TAG"):
        base, before = content(home), indexes[b"idx"]
        assert change(home, *line.split()) == "OK"
        send(other, content(home).orders_after(base))
        assert content(other).indexes == content(home).indexes
        assert (indexes[b"idx"] is not before) == line.startswith("FT.ALTER")
    assert change(home, *["FT.CREATE", "new", "SCHEMA", "t", "TEXT"]) == "OK"
    added = ShardMachine(2)
    send(added, content(home).orders_after(None))
    assert [(item.name, item.format) for item in content(added).indexes[0]] == [(b"idx", 1), (b"new", 2)]


def test_a_shard_of_version_9_gets_no_search_index_that_it_would_misread():
    home, other = ShardMachine(0), ShardMachine()
    other.version = V9
    other.order(Enlist(1, DIRECTORY))
    lines = (b"FT.CREATE idx SCHEMA t TEXT", b"FT.ALIASADD name idx")
    replies = [home.apply(catalog_group(Run(0, line.split(), as_version_9=True))) for line in lines]
    assert "needs cluster version 10 on every shard" in str(replies[1])
    base = content(home)
    assert send(other, base.orders_after(None)) == base.revision
    change(home, "FT.ALIASADD", "name", "idx")
    assert "need cluster version 10" in str(send(other, content(home).orders_after(base)))
