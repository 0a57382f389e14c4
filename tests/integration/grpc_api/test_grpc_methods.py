"""The methods, errors and users of the gRPC API, on one node."""

from __future__ import annotations

import base64
import os
import subprocess
import sys
from itertools import islice

import pytest

from chaos.cluster import wait_until
from raftkv.grpc import kv_pb2 as kv
from tests.integration.grpc_api.calls import batch, changes, connect, failure, grpc
from tests.integration.grpc_api.toolchain import ROOT
from tests.integration.web import ask, setting

INVALID = ("INVALID_ARGUMENT", "INVALID", True)
CONFLICT = ("FAILED_PRECONDITION", "CONFLICT", True)
DENIED = ("PERMISSION_DENIED", "NOPERM", True)


def grpc_clients(node):
    return [line for line in ask(node, "CLIENT", "LIST").splitlines() if b"name=grpc" in line]


def test_strings_are_binary_and_an_empty_one_differs_from_none(db, node):
    key, value = b"\xff\r\n", os.urandom(1_500_000)  # larger than the flow control window
    assert not db.get(key).HasField("value")
    written = db.set(key, value)
    assert written.stored
    assert db.get(key, consistency=f"at-least-{written.token}").value == value == ask(node, "GET", key)
    db.set(b"", b"")
    assert db.get(b"").HasField("value")
    assert db.delete(key, b"", b"missing").deleted == 2


def test_set_takes_a_condition_and_a_ttl(db, node):
    assert not db.set(b"k", b"1", condition="IF_PRESENT").stored
    assert db.set(b"k", b"2", condition="IF_ABSENT", ttl_ms=500_000).stored
    assert not db.set(b"k", b"3", condition="IF_ABSENT").stored
    assert db.get(b"k").value == b"2"
    assert 400 < ask(node, "TTL", "k") <= 500
    assert failure(db.set, b"k", b"4", condition=9) == INVALID
    assert failure(db.set, b"k", b"4", ttl_ms=2**64 - 1) == ("INVALID_ARGUMENT", "ERR", True)


def test_the_error_of_a_script_is_definite_only_if_it_has_changed_nothing(db):
    scripts = [[b"EVAL", b"redis.call('INCR', 'n') " + end, b"0"] for end in (b"error('x')", b"redis.call('INFO')")]
    failed, refused, count = db.execute(*scripts, "GET n").replies
    assert (failed.error.definite, refused.error.definite, count.blob) == (False, True, b"1")


def test_execute_keeps_the_type_of_each_reply(db):
    lua = [b"EVAL", b"redis.setresp(3); return {true, {big_number='123456789012345678901234'}}", b"0"]
    commands = "HSET h a 1", "HGETALL h", "GET h", "ZINCRBY z 1.5 m", "GET x", "SET x y", "SMEMBERS s", "NOSUCH", lua
    added, pairs, wrong, score, nil, ok, empty, unknown, mixed = db.execute(*commands).replies
    assert (added.integer, score.double, nil.nil, ok.status) == (1, 1.5, True, "OK")
    assert [(pair.key.blob, pair.value.blob) for pair in pairs.map.pairs] == [(b"a", b"1")]
    assert (wrong.error.code, wrong.error.definite, unknown.error.code) == ("WRONGTYPE", True, "ERR")
    assert empty.WhichOneof("kind") == "array"
    assert list(mixed.array.items) == [kv.Reply(boolean=True), kv.Reply(big_number="123456789012345678901234")]


def test_a_reply_that_clients_could_not_parse_is_refused(db):
    def nested(levels):
        return [b"EVAL", b"local t = 1; for i = 1, %d do t = {map={k=t}} end; return t" % levels, b"0"]

    assert db.execute(nested(30)).replies[0].map.pairs
    assert failure(db.execute, nested(31)) == ("RESOURCE_EXHAUSTED", "TOOLARGE", False)


def test_an_atomic_batch_with_a_malformed_command_changes_nothing(db):
    assert failure(db.execute, "SET k 1", "GET", atomic=True) == ("INVALID_ARGUMENT", "ERR", True)
    assert [reply.integer for reply in db.execute("INCR k", "INCR k", atomic=True).replies] == [1, 2]


def test_invalid_requests_are_refused_before_anything_runs(db):
    for commands in ([], [[]], ["PING"] * 1001, ["SUBSCRIBE c"], ["SELECT 2"], ["MULTI"], ["BLPOP l 0"]):
        assert failure(db.execute, *(["SET k 1", *commands] if commands else [])) == INVALID
    assert failure(db.execute, "SET k 1", consistency="local") == INVALID
    assert failure(db.get, b"k", consistency="soon") == INVALID
    assert failure(db.set, b"k", b"1", database="nowhere") == INVALID
    assert failure(db.set, b"k", b"1", database="é" * 50_000) == INVALID  # the error quotes it
    assert failure(db.set, b"k", b"1", idempotency_key="two words") == INVALID
    assert failure(db.stub.Set, kv.SetRequest(key=b"k"), metadata=[("idempotency-key", "a")]) == INVALID
    assert failure(db.delete) == failure(next, db.watch()) == INVALID
    assert db.execute("EXISTS k", consistency="local").replies[0] == kv.Reply(integer=0)


def test_an_idempotency_key_is_applied_once_and_shared_with_http(db, web):
    first, again = (db.execute("INCR n", "HGETALL h", idempotency_key="a") for _ in range(2))
    assert (first.replayed, again.replayed) == (False, True)
    assert (first.replies, first.token) == (again.replies, again.token)
    assert db.get(b"n").value == b"1"
    assert failure(db.execute, "DECR n", idempotency_key="a") == ("ALREADY_EXISTS", "REUSED", True)
    assert [db.delete(b"n", idempotency_key="b").deleted for _ in range(2)] == [1, 1]
    assert web("POST /kv/k", {"value": "v"}, **{"Idempotency-Key": "c"}).ok
    assert db.set(b"k", b"v", idempotency_key="c").replayed


def test_databases_are_selected_for_one_call(db):
    db.set(b"k", b"two", database="other")
    db.set(b"k", b"one", database="carts")
    assert [db.get(b"k", database=name).value for name in ("2", "1", "")] == [b"two", b"one", b""]
    assert db.execute("INCR n", database="carts").replies[0].integer == 1
    assert failure(db.set, b"k", b"v", database="carts", idempotency_key="e") == CONFLICT
    assert failure(db.get, b"k", database="carts", consistency="linearizable") == CONFLICT
    assert failure(next, db.watch(keys=[b"k"], database="carts")) == CONFLICT


def test_a_schema_refuses_writes_by_every_method(db, node):
    ask(node, "SCHEMA.SET", "numbers", "doc:*", '{"type": "integer"}')
    try:
        rejected = ("INVALID_ARGUMENT", "REJECTED", True)
        assert failure(db.set, b"doc:1", b"text") == rejected
        assert failure(db.set, b"doc:1", b"text", idempotency_key="s") == rejected
        assert db.execute("SET doc:1 text").replies[0].error.code == "REJECTED"
        assert ask(node, "DBSIZE") == 0
    finally:
        ask(node, "SCHEMA.DEL", "numbers")


def test_each_call_runs_as_its_own_user(address, node):
    ask(node, "ACL", "SETUSER", "ada", "on", ">secret", "~ada:*", "+@read", "+@write")
    basic = "Basic " + base64.b64encode(b"ada:secret").decode()
    with connect(address, "Bearer ada:wrong") as stranger, connect(address, basic) as ada:
        assert failure(stranger.get, b"ada:k") == ("UNAUTHENTICATED", "WRONGPASS", True)
        assert ada.set(b"ada:k", b"v").stored
        assert failure(ada.get, b"other") == failure(next, ada.watch(prefixes=[b""])) == DENIED
        assert ada.execute("SET other v").replies[0].error.code == "NOPERM"
        watch = ada.watch(prefixes=[b"ada:"])
        next(watch)
        ask(node, "ACL", "SETUSER", "ada", "resetkeys")
        ask(node, "SET", "ada:k", "now secret")
        assert failure(next, changes(watch)) == ("UNAVAILABLE", "CLOSED", True)


def test_a_watch_resumes_after_an_index(db, node):
    watch = db.watch(keys=[b"k"], prefixes=[b"p:"])
    assert not next(watch).changes
    db.set(b"k", b"1", ttl_ms=500_000)
    db.execute("SET unwatched 1", "HSET p:h a 1", "DEL k", atomic=True)
    seen = list(islice(changes(watch), 3))
    (first, stored), (second, hashed), (third, deleted) = seen
    assert (stored.cause, stored.value, stored.HasField("expires_ms")) == ("set", b"1", True)
    assert hashed == kv.Change(key=b"p:h", cause="hset", type="hash")
    assert deleted == kv.Change(key=b"k", cause="del", type="none")
    assert first < second == third
    resumed = db.watch(keys=[b"k"], prefixes=[b"p:"], after_index=first)
    assert list(islice(changes(resumed), 2)) == seen[1:]
    assert failure(next, db.watch(keys=[b"k"], after_index=10**9)) == ("INVALID_ARGUMENT", "ERR", True)
    watch.cancel()
    resumed.cancel()
    wait_until(lambda: not grpc_clients(node), "the cancelled watches are gone")


def test_a_slow_watcher_gets_a_gapless_part_and_an_error(db, node):
    with setting(node, "pubsub-output-buffer-limit", "1mb"):
        watch = db.watch(keys=[b"k"])
        next(watch)
        for number in range(100):
            ask(node, "SET", "k", b"%500000d" % number)
        seen = []
        assert failure(seen.extend, (int(change.value) for _, change in changes(watch)))[:2] == (
            "UNAVAILABLE",
            "TRYAGAIN",
        )
    assert seen == list(range(len(seen)))
    assert 0 < len(seen) < 100


def test_a_watch_ends_with_its_branch_and_never_sees_the_next_one(db):
    db.execute("BRANCH.CREATE old")
    watch = db.watch(prefixes=[b""], database="branch:old")
    next(watch)
    db.set(b"k", b"old", database="branch:old")
    db.execute("BRANCH.DROP old", "BRANCH.CREATE new")
    db.set(b"k", b"new", database="branch:new")
    db.execute("BRANCH.DROP new")
    seen = changes(watch)
    assert next(seen)[1].value == b"old"
    assert next(seen)[1] == kv.Change(key=b"k", cause="branch.drop", type="none")
    assert failure(next, seen) == ("INVALID_ARGUMENT", "ERR", True)
    assert watch.details() == "ERR branch 'old' was dropped"


def test_the_arguments_of_all_commands_are_limited_together(db):
    most = [[b"DEL", *[b""] * 9999]] * 10
    assert failure(db.execute, "INCR n", *most) == ("INVALID_ARGUMENT", "INVALID", True)
    assert not db.get(b"n").HasField("value")
    assert len(db.execute(*most).replies) == 10


def test_a_mistake_is_explained_in_the_terms_of_the_request(db):
    for fields, explanation in (
        ({"consistency": "strong"}, "consistency is 'strong'; allowed: linearizable, local, bounded-MILLISECONDS"),
        ({"database": "branch:typo"}, "no such branch"),
    ):
        with pytest.raises(grpc.RpcError, match=explanation):
            db.get(b"k", **fields)


@pytest.mark.parametrize("ending", ["deadline", "cancel"])
def test_an_abandoned_pop_takes_nothing(db, node, ending):
    call = db.stub.Execute.future(batch("BLPOP l 20"), timeout=0.5 if ending == "deadline" else 30)
    if ending == "deadline":
        status, _, definite = failure(call.result)
        assert (status, definite) == ("DEADLINE_EXCEEDED", False)
    else:
        wait_until(lambda: b"blocked_clients:1" in ask(node, "INFO", "clients"), "the pop blocks")
        call.cancel()
    wait_until(lambda: not grpc_clients(node), "the call has ended")
    ask(node, "RPUSH", "l", "job")
    wait_until(lambda: ask(node, "LLEN", "l") == 1, "the element is in the list")


def test_calls_are_counted(db, node):
    ask(node, "CONFIG", "RESETSTAT")
    db.set(b"k", b"v")
    failure(db.delete)
    metrics = ask(node, "RAFT.METRICS").decode()
    assert 'raftkv_grpc_calls_total{method="Set",status="OK"} 1.0' in metrics
    assert 'raftkv_grpc_calls_total{method="Delete",status="INVALID_ARGUMENT"} 1.0' in metrics


def test_the_python_example(address):
    command = [sys.executable, ROOT / "examples" / "grpc" / "orders.py", "--node", address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.splitlines() == [
        "9 left, replayed: False",
        "9 left, replayed: True",
        "FAILED_PRECONDITION: WRONGTYPE, definite: true",
        "set stock:tea 10",
        "decr stock:tea 9",
        "del stock:tea ",
    ], done.stderr
