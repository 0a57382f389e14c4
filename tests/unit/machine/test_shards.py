"""Moves of slots between state machines, and the commands that a shard refuses."""

from random import Random

import pytest

from raftkv.errors import CommandError
from raftkv.fast import MemoryAccounting
from raftkv.machine import blocked_clients, memory
from raftkv.machine.batch import OPEN, PLAIN, TXN, Group, SessionRequest
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.modes import modes_group
from raftkv.machine.shards import orders
from raftkv.machine.shards.transfer import pack_slots
from raftkv.server.memory.eviction import EvictionSelector
from raftkv.store.digest import digest_of
from raftkv.store.slots import key_slot
from raftkv.store.usage import MemoryUsage
from raftkv.versions import V6
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine, code_of, words

REDIRECT = b"-WRONGSHARD %d\r\n" % SLOT


@pytest.fixture
def source():
    return ShardMachine(0)


@pytest.fixture
def target():
    return ShardMachine(1)


def test_a_slot_moves_with_its_deadlines_and_has_at_most_one_owner_at_each_step(source, target):
    source.run("SET a 1 PX 500", "RPUSH {a}list x y", "SET b 2")
    move = source.freeze()
    source.restart()
    assert (source.run("SET a 2", "GET a", "GET b"), source.read("GET a")) == (["WRONGSHARD", "WRONGSHARD", b"2"], b"1")
    give = source.stage(target)
    target.restart()
    assert [source.run("FLUSHALL"), target.run("FLUSHALL"), target.read("GET a")] == [*[["TRYAGAIN"]] * 2, "WRONGSHARD"]
    source.now_ms = 1200
    source.order(give)
    assert (code_of(source.order(orders.Abort(move))), source.read("GET a")) == ("ERR", "WRONGSHARD")
    target.order(source.take_order())
    assert target.run("PTTL a", "LPOP {a}list") == [300, b"x"]
    target.order(source.take_order())
    source.order(orders.Done(move))
    assert (target.read("LLEN {a}list"), source.read("DBSIZE"), source.shards.outgoing) == (1, 1, None)


def test_both_sides_of_a_handover_report_the_same_epoch(source, target):
    seen = []
    for shard in (source, target):
        shard.shards.handover_listeners.append(seen.append)
    source.move(target)
    assert seen == [(True, SLOT, SLOT, 1, 1), (False, SLOT, SLOT, 0, 1)]


def test_keys_of_several_slots_are_refused_before_anything_changes(source):
    assert source.run("MSET a 1 b 2", "MSET a 1 {a}2 b") == ["CROSSSLOT", "OK"]
    assert source.run("SET a 5", "SET b 5", kind=TXN) == "CROSSSLOT"
    assert source.run("SET a 5", "SPUBLISH b hello", kind=TXN) == "CROSSSLOT"
    assert (source.read("GET a"), source.read("GET b")) == (b"1", None)


@pytest.mark.parametrize(("ttl_ms", "reporter"), [(100, 0), (200, 0), (201, 1), (300, 1)])
def test_a_key_that_expires_during_a_move_is_reported_by_exactly_one_shard(source, target, ttl_ms, reporter):
    source.run(*(f"SET {{a}}{n} 1 PX {ttl_ms}" for n in range(600)))  # more than one entry expires by itself
    source.freeze()
    give = source.stage(target)
    source.now_ms, target.now_ms = 1200, 1300
    source.finish(target, give)
    assert target.read("EXISTS {a}0") == 0
    target.run("DBSIZE"), target.run("DBSIZE")
    assert [shard.machine.expired_keys for shard in (source, target)] == [600 * (1 - reporter), 600 * reporter]


def test_packing_fails_if_the_state_is_replaced_between_two_parts(source):
    source.run(*(f"SETRANGE {{a}}{n} 300000 x" for n in range(3)))
    source.freeze()
    parts = pack_slots(source.machine, SLOT, SLOT)
    next(parts)
    source.machine.load([*source.machine.dump()])
    with pytest.raises(CommandError, match="replaced"):
        next(parts)


def test_accounting_indexes_and_digests_follow_the_keys(source, target):
    for shard in (source, target):
        shard.machine.keyspace.databases[0].ledger = MemoryAccounting(1)
        shard.define("JSON.INDEX ADD c $.n PREFIX j")
    source.run("SET a 1 PX 900", "HSET {a}h f v", *(f"""JSON.SET j{{{tag}}} $ '{{"n":1}}'""" for tag in "ab"))

    def used(shard):
        usage = MemoryUsage(shard.machine.keyspace.databases[0], 1)
        usage.update_sizes(1000)
        return usage.ledger.total

    before = used(source)
    source.machine.digest(), target.machine.digest()  # fill the caches
    source.move(target)
    assert [len(shard.machine.keyspace.databases[0].ledger) for shard in (source, target)] == [1, 3]
    assert used(source) + used(target) == before
    for shard, key in ((source, b"j{b}"), (target, b"j{a}")):
        (collection,) = shard.machine.keyspace.databases[0].collections.by_name.values()
        assert ([*collection.keys], [len([*index.entries]) for index in collection.indexes]) == ([key], [1])
        assert shard.machine.digest()[0] == digest_of(shard.machine.keyspace)


def test_a_restored_shard_keeps_its_slots_and_resumes_its_move(source, target):
    source.run("RPUSH a x y")
    block(source, 1, "BLPOP a 0")
    source.freeze()
    source.machine.reset_for_new_cluster()
    assert source.run("LPOP a") == ["WRONGSHARD"]
    source.finish(target, source.stage(target))  # the blocked client's node is gone, and confirms nothing
    assert target.read("LLEN a") == 1


def test_sort_may_look_up_only_keys_of_its_own_slot(source):
    source.run("RPUSH a 1 2", "MSET {a}w1 9 {a}w2 3")
    assert source.run("SORT a BY {a}w* GET # GET {a}w*", "SORT a BY nosort") == [[b"2", b"3", b"1", b"9"], [b"1", b"2"]]
    for options in ("BY w*", "GET {b}*", "BY *{a}", "GET {a*}", "BY {}{a}*", "BY a*"):
        assert "denied in Cluster mode" in source.error(f"SORT_RO a {options}")


# ---------------------------------------------------------------- blocked clients
def block(shard, client, line, run=None, sequence=1):
    shard.apply(blocked_clients.block_group(b"n2/x", client, sequence, 0, 0, words(line), run))


def reply_to(shard, client):
    reply = shard.machine.blocked.by_origin[b"n2/x"][client].reply
    return reply and reply[0]


def test_freezing_ends_the_waits_on_its_slots(source):
    for client, line in enumerate(["BLPOP a {a}2 0", "XREAD BLOCK 0 STREAMS {a}s $", "BLPOP b 0"]):
        block(source, client, line)
    source.freeze()
    block(source, 3, "BZPOPMIN a 0")
    assert [reply_to(source, client) for client in range(4)] == [REDIRECT, REDIRECT, None, REDIRECT]
    assert source.shards.unconfirmed() == []


@pytest.mark.parametrize(("number", "reply"), [(0, None), (1, REDIRECT)])
def test_a_client_that_blocked_before_sharding_waits_on_only_where_its_slot_is(number, reply):
    shard = ShardMachine()
    block(shard, 0, "BLPOP a 0")
    shard.order(orders.Enlist(number, DIRECTORY))
    assert reply_to(shard, 0) == reply


@pytest.mark.parametrize("confirmation", ["leave", "next command"])
def test_a_move_commits_only_after_the_deliveries_are_confirmed(source, target, confirmation):
    source.run("RPUSH a x y", "RPUSH b z")
    block(source, 1, "BLPOP a 0")
    block(source, 2, "BLPOP b 0")
    source.freeze()
    give = source.stage(target)
    source.restart()
    assert (code_of(source.order(give)), source.shards.unconfirmed()) == ("TRYAGAIN", ["n2"])
    seen = []
    source.shards.listeners.append(lambda: seen.append(source.shards.unconfirmed()))
    if confirmation == "leave":
        source.apply(blocked_clients.leave_group(b"n2/x", 1, 1))
    else:
        block(source, 1, "BLPOP a 0", sequence=2)
    assert seen == [[]]
    source.finish(target, give)
    assert target.read("LRANGE a 0 -1") == [b"y"]


@pytest.mark.parametrize("line", ["BLPOP a 0", "BLMOVE a {a}2 LEFT LEFT 0"])
def test_putting_an_element_back_aborts_the_move(source, target, line):
    source.run("RPUSH a x y")
    block(source, 1, line)
    source.freeze()
    give = source.stage(target)
    source.apply(blocked_clients.leave_group(b"n2/x", 1, 0))
    assert (source.shards.outgoing.phase, code_of(source.order(give))) == ("aborted", "ERR")
    assert source.run("LRANGE a 0 -1", "EXISTS {a}2") == [[b"x", b"y"], 0]


# ---------------------------------------------------------------- sessions and idempotency keys
def open_session(shard):
    return bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())


def test_a_session_of_another_shard_is_unknown(source, target):
    mine, theirs = open_session(source), open_session(target)
    assert mine != theirs
    assert target.run("SET a 1", run=SessionRequest(mine, 1, 0)) == "SESSIONEXPIRED"


@pytest.mark.parametrize("path", ["command", "transaction", "blocking"])
def test_a_refused_session_request_never_runs_later(source, path):
    source.run("RPUSH a x")
    run = SessionRequest(open_session(source), 1, 0)

    def attempt(client):
        if path != "blocking":
            return source.run("LPOP a", kind=TXN if path == "transaction" else PLAIN, run=run)[0]
        block(source, client, "BLPOP a 0", run)
        reply = reply_to(source, client)
        source.apply(blocked_clients.leave_group(b"n2/x", client, 0))
        return reply

    move = source.freeze()
    assert attempt(1) == REDIRECT
    source.order(orders.Abort(move))
    assert (attempt(2), source.read("LLEN a")) == (REDIRECT, 1)


def once(shard, name, line):
    group = idempotent_group(b"u", name, b"f", [words(line)], database=0, proto=2, window_ms=5000, capacity=1 << 20)
    return code_of(shard.apply(group))


def test_an_idempotency_key_moves_with_its_slot_even_if_it_predates_sharding(target):
    source = ShardMachine()
    once(source, b"first", "INCR a"), once(source, b"second", "INCR b")
    source.order(orders.Enlist(0, DIRECTORY))
    source.restart()
    source.move(target)
    taken_at = target.machine.index
    assert once(source, b"first", "INCR a") == "WRONGSHARD"
    assert (once(target, b"first", "INCR a")[:2], target.read("GET a")) == ([taken_at, 1], b"1")
    assert once(source, b"second", "INCR b")[1] == 1
    target.move(source)
    assert (once(source, b"first", "INCR a")[1], target.machine.idempotency.size) == (1, 0)


def test_no_slot_moves_while_an_idempotency_key_without_a_slot_is_guaranteed():
    source = ShardMachine()
    source.version, latest = V6, source.version
    once(source, b"old", "INCR a")
    source.version = latest
    source.order(orders.Enlist(0, DIRECTORY))
    source.restart()
    assert "for 5 s" in str(source.freeze())
    source.now_ms += 5000
    assert isinstance(source.freeze(), int)


# ---------------------------------------------------------------- eviction
@pytest.fixture
def frozen(source):
    """A shard whose frozen slot holds the keys that every policy would evict first."""
    source.run(*(f"SET {{a}}{n} x PX 100" for n in range(50)), *(f"SET {{b}}{n} x PX 900" for n in range(5)))
    source.freeze()
    return source


def test_a_proposed_eviction_skips_frozen_slots(frozen):
    assert frozen.apply(memory.evict_group(0, [b"{a}0", b"{b}0"], 0, expiring=False)) == 1
    assert frozen.read("EXISTS {a}0") == 1


@pytest.mark.parametrize("evictable", [memory.ANY, memory.EXPIRING])
def test_a_forced_eviction_skips_frozen_slots(frozen, evictable):
    frozen.apply(memory.ceiling_group(0, 0, evictable))
    frozen.run("SETRANGE c 3000 x", "SETRANGE c 6000 x")
    database = frozen.machine.keyspace.databases[0]
    assert (len(database.bucket(SLOT)), len(database.bucket(key_slot(b"b")))) == (50, 0)


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-learned", "allkeys-random", "volatile-lfu", "volatile-ttl"])
def test_the_leader_chooses_no_frozen_keys(frozen, policy):
    database = frozen.machine.keyspace.databases[0]
    usage = MemoryUsage(database, 1000)
    usage.count(1000)
    selector = EvictionSelector({0: usage}, policy, 5, Random(1))
    selector.choose(1)
    assert [key[:3] for key in selector.keys[0]] == [b"{b}"]


# ---------------------------------------------------------------- eventual databases
def test_a_shard_with_an_eventual_database_takes_over_its_rebuilt_state():
    live, rebuilt = ShardMachine(), ShardMachine()
    for shard in (live, rebuilt):
        shard.apply(modes_group([3]))
        shard.order(orders.Enlist(0, DIRECTORY))
    live.machine.discard()
    live.machine.take_over(rebuilt.machine)
    assert (live.machine.eventual, live.run("INCR a")) == ((3,), [1])


def test_eventual_databases_stay_on_shard_0():
    source = ShardMachine()
    source.apply(modes_group([3]))
    source.order(orders.Enlist(0, DIRECTORY))
    target = ShardMachine(1, source.shards.directory)
    source.move(target)
    target.restart()
    for key in "ab":
        assert "connect to a node of shard 0" in target.error(f"SET {key} 1", database=3)
    target.run("SET a 1")
    assert "shard 0" in target.error("MOVE a 3")
    assert [code_of(shard.apply(modes_group([4]))) for shard in (source, target)] == ["ERR", "ERR"]
    assert (source.apply(modes_group([3])), target.machine.eventual, target.read("GET a")) == (1, (), b"1")


# ---------------------------------------------------------------- scripts
@pytest.fixture(params=["alone", "observed"])
def scripted(request, source, target):
    """A shard that has given the slot of ``a`` away and frozen that of ``b``."""
    source.run("SET b 1", "SET c 1", "SET d 1")
    source.move(target)
    source.freeze(slot=key_slot(b"b"))
    if request.param == "observed":
        source.machine.observe(KeyspaceNotifier(lambda: source.machine.keyspace, lambda *_: None), wanted=True)
    return source


@pytest.mark.parametrize("keys", ["0", "1 {c}declared"])
@pytest.mark.parametrize(
    "call", ["'GET','d'", "'SET','a',1", "'INCR','b'", "'MGET','c','d'", "'RENAME','c','d'", "'SPUBLISH','d','x'"]
)
def test_a_script_stays_in_one_slot(scripted, keys, call):
    error = scripted.error(f""" EVAL "redis.call('INCR','c') redis.call('SET','{{c}}2',1) redis.call({call})" {keys}""")
    assert error.startswith("ERR Script attempted to access keys that do not hash to the same slot")
    assert scripted.run("GET c", """EVAL "return redis.call('INCR','d')" 0""") == [b"1", 2]


@pytest.mark.parametrize("key", "ab")
def test_only_declared_keys_redirect_a_script(scripted, key):
    script = f""" EVAL "return redis.call('GET','{key}')" """
    assert scripted.error(script + "0").startswith("ERR Script attempted to access a non local key")
    assert scripted.run(script + f"1 {key}", script + "2 c d") == ["WRONGSHARD", "CROSSSLOT"]
    assert scripted.read(script.replace("EVAL", "EVAL_RO") + "0") == (b"1" if key == "b" else "ERR")


@pytest.mark.parametrize("code", ["WRONGSHARD", "MOVED"])
@pytest.mark.parametrize("form", ["return redis.error_reply('%s 1')", "return {err='%s 1'}", "error({err='%s 1'})"])
def test_a_script_cannot_forge_a_redirect(scripted, code, form):
    assert scripted.error(f'EVAL "{form % code}" 1 c').startswith(f"ERR {code} 1")


def test_a_flush_in_a_script_gets_an_ordinary_error_during_a_move(scripted):
    flush = """EVAL "redis.call('FLUSHALL')" 0"""
    assert scripted.error(flush).startswith("ERR FLUSHALL cannot run while slots are moving")
    move = scripted.shards.outgoing.id
    scripted.order(orders.Abort(move)), scripted.order(orders.Done(move))
    assert scripted.run(flush, "DBSIZE") == [None, 0]


def test_functions_follow_the_rules_of_scripts(scripted):
    scripted.define(
        """FUNCTION LOAD "#!lua name=l\nredis.register_function('f', function() redis.call('GET','d') end)" """
    )
    assert "do not hash to the same slot" in scripted.error("FCALL f 1 c")
    assert "'no-cluster' flag" in scripted.error('EVAL "#!lua flags=no-cluster\nreturn 1" 0')
