"""Scripts and SORT use keys that they do not declare, on the proxy port and in the Python client."""

from __future__ import annotations

from hashlib import sha1

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.client import RaftKV
from raftkv.server.shards.transactions.values import SMALL_ELEMENTS_MAX
from tests.unit.hooks.hook_node import FUNCTIONS, library

NEXT_ID = "local id = redis.call('INCR', KEYS[1]) redis.call('APPEND', ARGV[1], id) return id"
CALL = "return redis.call(unpack(ARGV))"


@pytest.fixture
def keys(sharded):
    """A key of each shard."""
    return [sharded.key_in(number) for number in (0, 1)]


@pytest.fixture(params=["proxy", "client"])
def db(request, sharded):
    if request.param == "proxy":
        made = redis.Redis("127.0.0.1", sharded.proxy_ports[0][0])
    else:
        made = RaftKV([f"127.0.0.1:{sharded[0].members[0].client_port}"])
    with made as client:
        yield client


def test_a_script_runs_once_wherever_its_keys_are(db, keys):
    for number, (counter, log) in enumerate([keys, keys[::-1], (keys[0], f"{{{keys[1]}}}log")] * 2):
        db.delete(counter, log)
        db.set(counter, number)
        assert db.eval(NEXT_ID, 1, counter, log) == number + 1
        assert db.mget(counter, log) == [b"%d" % (number + 1)] * 2
    assert [db.execute_command(name, CALL, 0, "MGET", *keys) for name in ("EVAL", "EVAL_RO")] == [db.mget(*keys)] * 2


@pytest.mark.parametrize("transaction", [False, True])
def test_scripts_keep_their_place_in_a_pipeline(db, keys, transaction):
    counter, log = keys
    pipeline = db.pipeline(transaction=transaction)
    pipeline.set(log, "<").eval(NEXT_ID, 1, counter, log).append(log, "|")
    for _ in range(70):
        pipeline.eval(NEXT_ID, 1, counter, log)
    pipeline.eval("return redis.error_reply('NO thanks')", 0).get(log)
    *replies, error, text = pipeline.execute(raise_on_error=False)
    assert (replies[1], replies[3:], "thanks" in str(error)) == (1, [*range(2, 72)], True)
    assert text == b"<1|" + b"".join(b"%d" % number for number in range(2, 72))


def test_a_refused_script_does_not_fail_the_others_of_its_pipeline(db, keys):
    pipeline = db.pipeline(transaction=False)
    pipeline.eval(NEXT_ID, 1, *keys).eval(CALL, 2, *keys, "SWAPDB", 0, 1).eval(NEXT_ID, 1, *keys)
    first, refused, second = pipeline.execute(raise_on_error=False)
    assert (first, "names no key" in str(refused), second) == (1, True, 2)


def test_a_script_may_leave_its_slot_under_watch(db, keys):
    def run(watching):
        queue = watching if (queued := watching.multi()) is None else queued  # redis-py goes on with the same object
        return queue.eval(NEXT_ID, 1, *keys).execute()

    options = {"value_from_callable": True} if isinstance(db, redis.Redis) else {}
    assert db.transaction(run, keys[0], **options) == [1]


def test_sort_reads_keys_of_all_shards(db):
    db.rpush("ids", *range(9))
    db.mset({f"weight:{number}": -number for number in range(9)})
    for name in "SORT", "SORT_RO":
        assert db.execute_command(name, "ids", "BY", "weight:*", "LIMIT", 0, 2, "GET", "weight:*") == [b"-8", b"-7"]
    assert db.pipeline().set("weight:0", -99).sort("ids", 0, 1, by="weight:*").execute()[1] == [b"0"]


def test_eval_caches_a_script_that_its_coordinator_runs(proxy, other, keys):
    text = f"{NEXT_ID} -- {keys}"
    assert proxy.request("EVAL", text, 2, *keys, "log") == 1
    digest = sha1(text.encode()).hexdigest()
    wait_until(lambda: other.request("SCRIPT", "EXISTS", digest) == [1], "the script is cached")
    assert other.request("EVALSHA", digest, 2, *keys, "log") == 2


def test_derived_keys_are_checked_against_the_users_permissions_and_logged_once(proxy, other, keys):
    proxy.request("ACL", "SETUSER", "bo", "on", ">secret", f"~{keys[0]}", "~allowed:*", "+@all")
    try:
        other.request("ACL", "LOG", "RESET")
        other.request("AUTH", "bo", "secret")
        text = "for at = 1, 9 do redis.call('INCR', 'allowed:' .. at) end return redis.call('SET', ARGV[1], 1)"
        assert "can't access" in other.call("EVAL", text, 1, keys[0], keys[1])
        assert proxy.request("MGET", "allowed:9", keys[1]) == [b"1", None]
        (entry,) = other.request("ACL", "LOG")
        assert entry[:2] == [b"count", 1]
    finally:
        proxy.request("ACL", "DELUSER", "bo")


@pytest.fixture
def audited(proxy, keys):
    """Each write to the first key is logged at the second."""
    proxy.request(*library("audit", note=f"redis.call('RPUSH', '{keys[1]}', args[1])"))
    proxy.request("HOOK.ADD", "audit", keys[0], "AFTER", "note")
    yield
    proxy.request("HOOK.DEL", "audit")
    proxy.request("FUNCTION", "DELETE", "audit")


@pytest.mark.usefixtures("audited")
def test_a_hook_writes_to_another_shard_however_its_command_is_sent(db, keys):
    queue, log = keys
    assert db.rpush(queue, "a", "b", "c") == 3
    for transaction in False, True:
        assert db.pipeline(transaction=transaction).lpush(queue, "x").lpop(queue).execute() == [4, b"x"]
    assert db.eval(CALL, 1, queue, "RPOP", queue) == b"c"
    assert [*db.blpop([queue], 5)] == [queue.encode(), b"a"]
    assert [*db.brpop([f"{log}absent", queue], 5)] == [queue.encode(), b"b"]
    assert db.lrange(log, 0, -1) == b"RPUSH LPUSH LPOP LPUSH LPOP RPOP BLPOP BRPOP".split()


@pytest.mark.usefixtures("audited")
def test_a_blocked_read_runs_such_a_hook_only_when_it_has_something_to_do(proxy, other, keys):
    stream, log = keys
    proxy.request("XGROUP", "CREATE", stream, "g", "$", "MKSTREAM")
    assert other.request("XREADGROUP", "GROUP", "g", "c", "BLOCK", 500, "STREAMS", stream, ">") is None
    assert proxy.request("LRANGE", log, 0, -1) == [b"XGROUP", b"XREADGROUP"]


@pytest.mark.parametrize("command", ["BLPOP A B 0.01", "BLMOVE A B LEFT LEFT 0.01"])
def test_a_hook_refuses_a_blocking_command_although_its_keys_are_empty(proxy, keys, command):
    body = "if redis.call('GET', 'closed') then return redis.error_reply('closed') end"
    argv = [dict(zip("AB", keys, strict=True)).get(word, word) for word in command.split()]
    proxy.request(*library("guard", guard=body))
    try:
        proxy.request("HOOK.ADD", "guard", keys[0], "BEFORE", "guard")
        assert proxy.request(*argv) is None
        proxy.request("SET", "closed", 1)
        assert proxy.call(*argv).startswith("REJECTED")
    finally:
        proxy.request("HOOK.DEL", "guard")
        proxy.request("FUNCTION", "DELETE", "guard")


def test_a_hook_that_refuses_only_a_guessed_write_refuses_nothing(proxy, keys):
    proxy.request(*library("hooked", **FUNCTIONS))
    try:
        queue, guarded = keys[0], f"{{{keys[0]}}}guarded"
        proxy.request("HOOK.ADD", "short", guarded, "CHECK", "short", "REPLACE")
        proxy.request("RPUSH", queue, *["x"] * (SMALL_ELEMENTS_MAX + 2))
        text = """
            redis.call('SET', ARGV[2], redis.call('LPOP', ARGV[1]) or 'too long')
            return redis.call('LLEN', ARGV[1])
        """
        assert proxy.request("EVAL", text, 1, keys[1], queue, guarded) == SMALL_ELEMENTS_MAX + 1
        proxy.request("LPUSH", queue, "too long")
        assert proxy.call("EVAL", text, 1, keys[1], queue, guarded).startswith("REJECTED")
        assert (proxy.request("GET", guarded), proxy.request("LLEN", queue)) == (b"x", SMALL_ELEMENTS_MAX + 2)
    finally:
        proxy.request("HOOK.DEL", "short")
        proxy.request("FUNCTION", "DELETE", "hooked")
