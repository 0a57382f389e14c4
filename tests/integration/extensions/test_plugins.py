"""WebAssembly plugins on real nodes."""

from __future__ import annotations

import asyncio
import hashlib
import re
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

pytest.importorskip("wasmtime")

from chaos.patches import Patch
from raftkv.admin.resp import encode
from raftkv.client import AsyncRaftKV, AuthError, PartialError, Plugin, RaftKVError, RejectedError
from raftkv.protocol.decoder import ResponseError
from tests.forks import NEW_INTERPRETER
from tests.injected.machine import hide_packages
from tests.integration.extensions.disruptions import (
    FAST_ELECTIONS,
    PASSWORD,
    connect,
    restart_from_snapshots,
    restore_from_backup,
)
from tests.integration.web import ask, serving, setting
from tests.plugin_modules import (
    EXAMPLES,
    HISTOGRAM,
    REPLY_FETCHED,
    REPLY_INPUT,
    SPIN,
    plugin,
    read,
    reply,
    wasm,
    write,
)

SET = write("SET a written")
FAILING = {
    "trap": ([SET, "unreachable"], "ERR t.trap failed and wrote nothing: it trapped in trap: .*unreachable"),
    "stray": ([SET, "(drop (i32.load (i32.const 70000)))"], "out of bounds"),
    "recurse": ([SET, "(call $deep)"], "plugin_max_stack_bytes"),
    "chatty": ([SET, "(loop (drop (call $input)) (br 0))"], "plugin_max_host_calls"),
    "verbose": ([SET, ("(loop (call $reply {}) (br 0))", b"x" * 4000)], "plugin_max_output_bytes"),
    "wild": ([SET, "(call $reply (i32.const -1))"], "outside its memory"),
    "early": ([SET, "(call $fetch (i32.const 0))"], "without input"),
    "scalar": ([SET, ("(call $write {})", 1)], "not an array"),
    "refuse": ([SET, reply(ResponseError("MOVED 1\r\nelsewhere"))], "^PLUGIN MOVED 1 elsewhere$"),
    "undeclared": ([SET, write("SET other 1")], "'other', which is not among the keys"),
    "keyless": ([SET, write("FLUSHALL")], "name all their keys"),
    "admin": ([SET, write("CONFIG SET timeout 1")], "name all their keys"),
    "script": ([SET, write("EVAL return 1 a")], "name all their keys"),
    "unknown": ([SET, write("NOSUCH a")], "unknown command"),
    "reread": ([SET, read("GET a")], "after writing it"),
    "sneak": ([read("SET a written")], "queue it with write"),
    "mistyped": ([SET, read("GET list")], "^WRONGTYPE"),
}
MODULE = plugin(
    "(func $deep (call $deep))",
    **{name: steps for name, (steps, _) in FAILING.items()},
    echo=[REPLY_INPUT],
    get=[read("MGET a b"), REPLY_FETCHED],
    both=[write("SET a 1"), write("SET b x"), reply(b"done")],
    partly=[write("SET a 1"), write("INCR list")],
    spin=[SET, SPIN],
    idle=[SPIN],
    grow=["(if (i32.lt_s (memory.grow (i32.const 100)) (i32.const 0)) (then unreachable))"],
    # Traps if `a` and `b` differ in length, which they never do at one instant.
    compare=[
        ("(call $read {})", [b"GET", b"a"]),
        ("(call $read {})", [b"GET", b"b"]),
        "i32.ne (if (then unreachable))",
    ],
)
UNLIMITED = ("CONFIG", "SET", "plugin-max-fuel", 10**15, "plugin-timeout-ms", 600_000)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("plugins"), 1, fsync="no", eventual=9, plugin_threads=2) as (cluster, webs):
        ask(cluster, "PLUGIN.LOAD", "t", MODULE)
        yield cluster, webs[0]


@pytest.fixture
def node(served):
    ask(served[0], "FLUSHDB")
    return served[0]


@pytest.fixture
def db(node):
    with connect(node) as client:
        yield client


def metric(cluster, name, at=0):
    return float(
        re.search(
            rf"^raftkv_plugin_{re.escape(name)} (\S+)", ask(cluster, "RAFT.METRICS", at=at).decode(), re.MULTILINE
        )[1]
    )


def test_values_pass_in_both_directions_and_protocols(node, db, served):
    keys, args, now_ms = db.plugin_call("t", "echo", ["a", "b"], ["", 7])
    assert (keys, args) == (["a", "b"], ["", "7"])
    assert 0 < now_ms <= (db.time()[0] + 1) * 1000
    db.set("a", "x")
    assert db.plugin_call("t", "get", ["a", "b"]) == db.plugin_call_ro("t", "get", ["a", "b"]) == ["x", None]
    assert ask(node, "PLUGIN.CALL", "t", "get", 2, "a", "b") == [b"x", None]
    response = served[1]("POST /commands", {"commands": [["PLUGIN.CALL", "t", "both", "2", "a", "b"]]})
    assert b"done" in response.body
    assert db.mget("a", "b") == ["1", "x"]


def test_a_failed_run_writes_nothing(node, db):
    db.rpush("list", "x")
    for name, (_, message) in FAILING.items():
        with pytest.raises(RaftKVError, match=message):
            db.plugin_call("t", name, ["a", "list"])
    with pytest.raises(RaftKVError, match="CALL_RO does not allow"):
        db.plugin_call_ro("t", "both", ["a", "b"])
    with pytest.raises(RaftKVError, match="unreachable"):
        ask(node, "PLUGIN.CALL", "t", "trap", 1, "a")
    assert db.keys() == ["list"]
    with pytest.raises(PartialError, match="1 of 2 writes were applied; write 2 failed: WRONGTYPE"):
        db.plugin_call("t", "partly", ["a", "list"])


def test_memory_cannot_grow_beyond_the_limit(node, db):
    with setting(node, "plugin-max-memory-bytes", "1mb"), pytest.raises(RaftKVError, match="unreachable"):
        db.plugin_call("t", "grow")
    assert db.plugin_call("t", "grow") is None


def test_invalid_modules_are_not_logged(db):
    memory, function = '(memory (export "memory") 1)', '(func (export "f"))'
    for module, message in (
        (b"#!lua", "binary format"),
        (MODULE[:-9], "invalid module"),
        (MODULE + bytes(4 << 20), "plugin_max_module_bytes"),
        (wasm(f'(module (import "wasi_snapshot_preview1" "proc_exit" (func)) {memory} {function})'), "no WASI"),
        (wasm(f'(module (import "raftkv" "read" (func)) {memory} {function})'), "wrong type"),
        (wasm(f"(module {function})"), "export its memory"),
        (wasm(f"(module {memory})"), "must export 1 to"),
    ):
        with pytest.raises(RaftKVError, match=message):
            db.plugin_load("bad", module)
    assert [found.name for found in db.plugin_list()] == ["t"]


def test_a_replaced_module_takes_effect(db):
    db.plugin_load("new", plugin("(table 10001 funcref)", f=[]))
    with pytest.raises(RaftKVError, match=r"cannot start.*plugin_max_table_elements"):
        db.plugin_call("new", "f")
    db.plugin_load("new", plugin(f=[reply(2)]), replace=True)
    assert db.plugin_call("new", "f") == 2
    with pytest.raises(RaftKVError, match="no function 'g'"):
        db.plugin_call("new", "g")
    assert [db.plugin_delete("new"), db.plugin_delete("new")] == [True, False]
    with pytest.raises(RaftKVError, match="no such plugin"):
        db.plugin_call("new", "f")


def test_a_repeated_load_gets_its_first_reply_and_changes_nothing(node, db):
    session = ask(node, "RAFT.SESSION", "OPEN")
    old = plugin(f=[reply(1)])

    def load(sequence):
        return ask(node, "RAFT.SESSION", "RUN", session, sequence, 0, "PLUGIN.LOAD", "once", old, "REPLACE")

    assert load(1) == "OK"
    db.plugin_load("once", plugin(f=[reply(2)]), replace=True)
    assert load(1) == "OK"
    with setting(node, "plugin-compile-timeout-ms", "1"):  # as on a slower node
        assert load(1) == "OK"
        with pytest.raises(RaftKVError, match="did not compile"):
            load(2)
    with pytest.raises(RaftKVError, match="did not compile"):
        load(2)
    assert db.plugin_call("once", "f") == 2
    db.plugin_delete("once")


def test_a_retry_of_a_committed_call_does_not_run_the_function_again(node):
    session = ask(node, "RAFT.SESSION", "OPEN")
    call = ("RAFT.SESSION", "RUN", session, 1, 0, "PLUGIN.CALL", "t", "both", 2, "a", "b")
    assert ask(node, *call) == b"done"
    fuel = metric(node, "fuel_total")
    assert ask(node, *call) == b"done"
    assert metric(node, "fuel_total") == fuel


def test_acls_and_schemas_apply(node, db):
    db.set_user("app", "on", f">{PASSWORD}", "role:readwrite", "resetkeys", "~a", "~b", "-set")
    with connect(node, username="app", password=PASSWORD) as app:
        assert app.plugin_call("t", "get", ["a", "b"]) == [None, None]
        for denied in (
            lambda: app.plugin_call("t", "both", ["a", "b"]),
            lambda: app.plugin_call_ro("t", "echo", ["secret"]),
            lambda: app.plugin_load("mine", MODULE),
        ):
            with pytest.raises(AuthError, match="NOPERM"):
                denied()
        db.set_user("app", "-mget")
        with pytest.raises(AuthError, match="mget"):
            app.plugin_call_ro("t", "get", ["a", "b"])
    ask(node, "SCHEMA.SET", "number", "b", '{"type": "integer"}')
    with pytest.raises(RejectedError):
        db.plugin_call("t", "both", ["a", "b"])
    ask(node, "SCHEMA.DEL", "number")
    assert db.keys() == []


def test_a_call_writes_nothing_if_the_trial_cannot_run_a_hook(node, db):
    function = "function() redis.call('KEYS', '*') return redis.error_reply('no') end"
    db.function_load(f"#!lua name=lists\nredis.register_function('lists', {function})")
    db.hook_add("h", "b", "before", "lists")
    with pytest.raises(RejectedError):
        db.plugin_call("t", "both", ["a", "b"])
    ask(node, "HOOK.DEL", "h")
    assert db.keys() == []


def test_transactions_scripts_and_eventual_databases_refuse_calls(node):
    call = ("PLUGIN.CALL", "t", "echo", 0)
    with node.connect(0) as connection:
        assert "Unknown Redis command" in connection.call("EVAL", "return redis.call(unpack(ARGV))", 0, *call)
        connection.request("MULTI")
        assert "not allowed inside a transaction" in connection.call(*call)
        connection.request("DISCARD")
        connection.request("SELECT", 9)
        assert "eventual" in connection.call(*call)


def test_a_function_never_acts_on_reads_of_different_states(node, db, wait_until):
    stop, before = threading.Event(), metric(node, 'runs_total{outcome="conflict"}')

    def change_both():
        with node.connect(0) as connection:
            while not stop.is_set():
                for value in ("x", "xx", "xxx"):
                    connection.request("MSET", "a", value, "b", value)

    def conflicted():
        with node.connect(0) as connection:
            found = connection.call("PLUGIN.CALL_RO", "t", "compare", 2, "a", "b")
        assert found is None or found.startswith("TRYAGAIN"), found
        return metric(node, 'runs_total{outcome="conflict"}') >= before + 20

    with ThreadPoolExecutor() as pool:
        changing = pool.submit(change_both)
        try:
            wait_until(conflicted, "conflicts")
        finally:
            stop.set()
        changing.result()
    db.set("a", "longer")
    with pytest.raises(RaftKVError, match="unreachable"):
        db.plugin_call_ro("t", "compare", ["a", "b"])


def test_runaway_plugins_disturb_nothing_and_end_with_their_client_or_node(make_cluster, wait_until):
    cluster = make_cluster(plugin_threads=2)
    leader = cluster.leader()
    term = cluster.status(leader, "term")["term"]
    ask(cluster, "PLUGIN.LOAD", "t", MODULE)
    ask(cluster, *UNLIMITED, at=leader)
    with cluster.connect(leader) as first, cluster.connect(leader) as second, cluster.connect(leader) as other:
        victim = first.request("CLIENT", "ID")
        first.send(encode(["PLUGIN.CALL", "t", "spin", 1, "a"]))
        second.send(encode(["PLUGIN.CALL", "t", "idle", 0]))
        wait_until(lambda: metric(cluster, "threads_busy", leader) == 2, "both threads")
        assert [other.request("INCR", "n") for _ in range(50)][-1] == 50
        assert other.request("RAFT.SNAPSHOT") > 0
        other.request("CLIENT", "KILL", "ID", victim)
        assert other.request("PLUGIN.CALL", "t", "get", 2, "a", "b") == [None, None]
        assert cluster.status(leader, "term")["term"] == term
        assert cluster.stop(leader) == 0


def test_a_session_retry_on_another_node_gets_the_first_reply_even_without_wasmtime(make_cluster):
    cluster = make_cluster()
    bare = cluster.follower()
    cluster.kill(bare)
    cluster.start_patched(bare, NEW_INTERPRETER + Patch.of(hide_packages, "wasmtime"))
    cluster.wait_ready()
    first, second = (at for at in range(3) if at != bare)
    ask(cluster, "PLUGIN.LOAD", "h", HISTOGRAM, at=first)
    session = ask(cluster, "RAFT.SESSION", "OPEN")
    call = ("PLUGIN.CALL", "h", "record", 1, "k", 5)
    assert [ask(cluster, "RAFT.SESSION", "RUN", session, 1, 0, *call, at=at) for at in (first, second, bare)] == [1] * 3
    assert ask(cluster, *call, at=second) == 2
    for command in (call, ("PLUGIN.LOAD", "other", HISTOGRAM)):
        with pytest.raises(RaftKVError, match="pip install wasmtime"):
            ask(cluster, *command, at=bare)
    assert len(ask(cluster, "PLUGIN.LIST", at=bare)) == 1
    cluster.wait_converged()


def test_concurrent_calls_apply_exactly_once_through_a_failover_a_restart_and_a_restore(make_cluster, tmp_path):
    cluster = make_cluster(**FAST_ELECTIONS)
    callers, calls = 6, 15

    async def record_concurrently():
        counts = []

        async def caller():
            async with AsyncRaftKV(cluster.addresses, deadline_s=60) as client:
                for _ in range(calls):
                    counts.append(await client.plugin_call("h", "record", ["k"], [20]))
                    if len(counts) == callers * calls // 3:
                        cluster.kill(cluster.leader())

        await asyncio.gather(*(caller() for _ in range(callers)))
        return counts

    with connect(cluster) as db:
        assert db.plugin_load("h", HISTOGRAM)
        assert sorted(asyncio.run(record_concurrently())) == list(range(1, callers * calls + 1))
        restart_from_snapshots(cluster)
        assert db.plugin_call("h", "record", ["k"], [30]) == callers * calls + 1
    cluster = restore_from_backup(cluster, make_cluster, tmp_path)
    with connect(cluster) as db:
        digest = hashlib.sha256(HISTOGRAM).hexdigest()
        assert db.plugin_list() == [Plugin("h", len(HISTOGRAM), digest, ("percentiles", "record"))]
        assert db.plugin_call_ro("h", "percentiles", ["k", "none"], [50, 100]) == [20, 30]


def test_a_node_does_not_import_wasmtime_until_it_is_used():
    check = "import sys, raftkv.server.start; assert 'wasmtime' not in sys.modules"
    subprocess.run([sys.executable, "-c", check], check=True)


@pytest.mark.soak
@pytest.mark.skipif(not (shutil.which("clang") and shutil.which("wasm-ld")), reason="needs clang and lld")
def test_the_example_and_the_guide_build_from_source(db, tmp_path):
    folder = Path(shutil.copytree(EXAMPLES, tmp_path / "plugins", ignore=shutil.ignore_patterns("*.wasm")))
    guide = (EXAMPLES.parents[1] / "docs" / "guides" / "plugins.md").read_text(encoding="utf-8")
    (folder / "bank.c").write_text(re.search(r"```c\n(.*?)```", guide, re.DOTALL)[1])
    subprocess.run(["make", "-C", folder], check=True)
    modules = {"built": (folder / "histogram.wasm").read_bytes(), "shipped": HISTOGRAM}
    samples = [0, 31, 32, 1000, 10**17, *range(100, 200)]
    for name, module in modules.items():
        db.plugin_load(name, module)
        assert db.plugin_call(name, "record", [name], samples) == len(samples)
        found = db.plugin_call_ro(name, "percentiles", [name], range(1, 101))
        exact = [sorted(samples)[-(-len(samples) * percent // 100) - 1] for percent in range(1, 101)]
        assert found == pytest.approx(exact, rel=0.016)
        db.plugin_delete(name)
    db.plugin_load("bank", (folder / "bank.wasm").read_bytes())
    db.set("ada", 10)
    assert db.plugin_call("bank", "withdraw", ["ada"], [7]) == 3
    with pytest.raises(RaftKVError, match="PLUGIN insufficient funds"):
        db.plugin_call("bank", "withdraw", ["ada"], [7])
    db.plugin_delete("bank")
