"""``raftkv rollback`` on real nodes."""

from __future__ import annotations

import json
import os

import pytest
from typer.testing import CliRunner

from chaos.cluster import wait_until
from raftkv.admin.connection import Connection
from raftkv.cli.app import app
from raftkv.cli.rollback.branch import RollbackBranch
from raftkv.client import RaftKV
from tests.integration.conftest import wait_for_version
from tests.integration.extensions.disruptions import PASSWORD

VALUES = [
    "SET app:string old",
    "SET app:ttl old EXAT 99999999999",
    "RPUSH app:list a b",
    "HSET app:hash a 1 b 2",
    "HEXPIREAT app:hash 9999999999 FIELDS 1 a",
    "SADD app:set a b",
    "ZADD app:zset 1.5 a",
    "XADD app:stream 1-1 f v",
    "XGROUP CREATE app:stream workers 0",
    'JSON.SET app:json $ {"n":1}',
    "TS.ADD app:series 1 2",
    "VADD app:vectors VALUES 2 1 0 a",
]
KEYS = [*dict.fromkeys(word for line in VALUES for word in line.split() if word.startswith("app:"))]


def rollback(cluster, *args, node=0, code=0):
    done = CliRunner().invoke(app, ["rollback", "--port", str(cluster.ports[node]), *map(str, args)])
    assert done.exit_code == code, (done.output, done.exception)
    return done


def outcome(*args, **options):
    return json.loads(rollback(*args, "--json", **options).stdout.splitlines()[-1])


def state(db):
    return {key: (db.execute("DUMP", key), db.execute("PEXPIRETIME", key)) for key in db.keys("app:*")}


def time_after_last_write(db, key):
    """Return a time at which ``key`` had its last write, once that millisecond is over."""
    db.set(key, "x", px=60_000)
    time_ms = db.execute("PEXPIRETIME", key) - 60_000
    wait_until(lambda: db.execute("PTTL", key) < 59_999, "the next millisecond")
    return time_ms


@pytest.fixture
def db(shared_cluster):
    with RaftKV(shared_cluster.addresses) as client:
        yield client
        assert client.execute("BRANCH.LIST") == []


def test_preview_and_apply_on_a_follower(shared_cluster, db):
    for line in VALUES:
        db.execute(*line.split())
    good, expected, node = db.token(), state(db), shared_cluster.follower()
    db.rpush("app:list", "c")
    db.persist("app:ttl")
    db.delete("app:string")
    db.mset({"app:new\x1b": "x", "other": "kept"})
    damaged = state(db)

    lines = rollback(shared_cluster, "--to-index", good, "--prefix", "app:", node=node).stdout.splitlines()
    assert lines[:3] == [
        '~ 0 app:list  list of 3 ["a", "b", "c"] -> list of 2 ["a", "b"]',
        '- 0 app:new\\x1b  string of 1 bytes "x"',
        '+ 0 app:string  string of 3 bytes "old"',
    ]
    assert lines[-2].endswith("1 added, 2 changed, 1 removed.")
    assert state(db) == damaged

    db.flushdb()
    db.set("other", "kept")
    done = outcome(shared_cluster, "--to-index", good, "--prefix", "app:", "--apply", node=node)
    assert (done["added"], done["applied"], done["branch"]) == (len(KEYS), True, None)
    assert (state(db), db.get("other")) == (expected, b"kept")
    assert "Nothing to roll back" in rollback(shared_cluster, "--to-index", good, "--prefix", "app:").stdout


def test_a_branch_goes_back_only_to_its_creation(shared_cluster, db):
    db.set("app:a", "inherited")
    db.branch_create("work")
    created = db.branch_list()[0].index
    options = "--db", "branch:work", "--prefix", "app:", "--apply"
    with db.branch("work") as branch:
        branch.set("app:a", "changed")
        refused = rollback(shared_cluster, "--to-index", created - 1, *options, code=1)
        assert f"was created by entry {created}" in refused.stderr
        rollback(shared_cluster, "--to-index", created, *options)
        assert branch.get("app:a") == b"inherited"
    db.branch_drop("work")


def test_all_keys_by_time_into_a_kept_branch(shared_cluster, db):
    db.set("lock", "old", px=200)
    db.set("fence", 1)
    time_ms = time_after_last_write(db, "marker")
    db.incr("fence")
    wait_until(lambda: db.set("lock", "new", nx=True), "the lock to expire")
    done = rollback(shared_cluster, "--to-time", time_ms, "--all", "--keep-branch", "--json")
    assert "fencing" in done.stderr
    branch = json.loads(done.stdout.splitlines()[-1])["branch"]
    with RaftKV(shared_cluster.addresses, db=branch["database"]) as past:
        assert past.mget("fence", "lock", "marker") == [b"1", None, b"x"]
    assert db.mget("fence", "lock") == [b"2", b"new"]
    assert db.execute("BRANCH.DROP", branch["name"]) == 1


@pytest.mark.parametrize(
    ("policy", "code", "expected"),
    [("fail", 1, [b"concurrent", b"bad"]), ("skip", 0, [b"concurrent", b"good"]), ("overwrite", 0, [b"good", b"good"])],
)
@pytest.mark.parametrize("step", ["load", "merge"])
def test_a_concurrent_write_is_a_conflict(shared_cluster, db, monkeypatch, step, policy, code, expected):
    db.mset({"app:a": "good", "app:b": "good"})
    good, original = db.token(), getattr(RollbackBranch, step)
    db.mset({"app:a": "bad", "app:b": "bad"})
    monkeypatch.setattr(RollbackBranch, step, lambda *args: db.set("app:a", "concurrent") and original(*args))
    done = rollback(shared_cluster, "--to-index", good, "--all", "--apply", "--on-conflict", policy, code=code)
    assert db.mget("app:a", "app:b") == expected
    assert ("app:a" in done.stderr and "--on-conflict" in done.stderr) if code else "1 of them had" in done.stdout


@pytest.mark.parametrize(
    ("args", "code", "text"),
    [
        (["--to-index", 1], 2, "--all"),
        (["--to-index", 1, "--prefix", ""], 2, "--all"),
        (["--all"], 2, "exactly one"),
        (["--all", "--to-index", 10**12, "--keep-branch"], 1, "is in the future"),
        (["--all", "--to-time", "2999-01-01T00:00Z"], 1, "is in the future"),
        (["--all", "--to-time", "99999 days ago"], 1, "is too old"),
        (["--all", "--to-time", "noon"], 1, "is not a time"),
    ],
)
def test_errors_leave_no_branch(shared_cluster, db, args, code, text):
    db.set("k", 1)
    assert text in rollback(shared_cluster, *args, "--apply", code=code).stderr
    assert db.get("k") == b"1"


@pytest.mark.parametrize("archives", [False, True])
def test_a_compacted_point_needs_the_archive(make_cluster, tmp_path, archives):
    archive = {"archive_dir": tmp_path / "archive", "archive_file_bytes": "4kb", "archive_file_s": 1}
    cluster = make_cluster(1, segment_bytes="1mb", **(archive if archives else {}))
    wait_for_version(cluster)
    with RaftKV(cluster.addresses) as db:
        db.set("app:a", "good")
        time_ms, good = time_after_last_write(db, "marker"), db.token()

        def is_compacted():
            db.mset({"filling": os.urandom(600_000), "app:a": "bad"})
            db.execute("COMPACT")
            return int(cluster.status(0)["first_index"]) > good + 4

        wait_until(is_compacted, "compaction")
        for point in (["--to-index", good], ["--to-time", time_ms]):
            db.set("app:a", "bad")
            done = rollback(cluster, *point, "--prefix", "app:", "--apply", code=0 if archives else 1)
            assert db.get("app:a") == (b"good" if archives else b"bad")
            assert archives or ("can go back only to entry" in done.stderr and "archive_dir" in done.stderr)

        snapshot = db.execute("RAFT.SNAPSHOT")
        db.set("app:b", 1)
        assert outcome(cluster, "--to-index", snapshot, "--prefix", "app:")["removed"] == 1


def test_users_need_access_and_eventual_databases_are_refused(make_cluster):
    cluster = make_cluster(1, eventual="15")
    wait_for_version(cluster)
    with RaftKV(cluster.addresses) as db:
        db.set_user("default", f">{PASSWORD}")
    with RaftKV(cluster.addresses, password=PASSWORD) as db:
        db.set_user("app", "on", f">{PASSWORD}", "role:readwrite")
        db.set_user("narrow", "on", f">{PASSWORD}", "+@all", "~other:*")
        db.set("app:a", "secret")
        args = ["--to-index", db.token(), "--prefix", "app:", "--apply"]
        db.delete("app:a")
        assert "requires a password" in rollback(cluster, *args, code=1).stderr
        for user in ("app", "narrow"):
            done = rollback(cluster, *args, "--user", user, "--pass", PASSWORD, code=1)
            assert ("NOPERM" in done.stderr, "secret" in done.output) == (True, False)
        assert "eventual" in rollback(cluster, *args, "--pass", PASSWORD, "--db", 15, code=1).stderr
        rollback(cluster, *args, "--pass", PASSWORD)
        assert (db.get("app:a"), db.execute("BRANCH.LIST")) == (b"secret", [])


def test_cold_values_are_rolled_back(make_cluster):
    tiered = pytest.importorskip("tests.integration.cli.test_tiered_data")
    cluster = make_cluster(1, **tiered.TIERED)
    wait_for_version(cluster)
    with tiered.filled(cluster) as node:
        good = node.execute_command("RAFT.SNAPSHOT")
        node.delete(*(f"k{number}" for number in range(200)))
        assert outcome(cluster, "--to-index", good, "--prefix", "k1", "--apply")["added"] == 111
        assert node.mget("k1", "k199", "k2") == [tiered.value(1), tiered.value(199), None]


@pytest.mark.parametrize(
    ("step", "options", "code"), [("load", [], 0), ("load", ["--apply"], 1), ("_check_no_other_writer", [], 0)]
)
def test_the_writes_of_others_are_neither_merged_nor_dropped(shared_cluster, db, monkeypatch, step, options, code):
    db.set("app:a", "good")
    good, original = db.token(), getattr(RollbackBranch, step)
    db.set("app:a", "bad")
    with RaftKV(shared_cluster.addresses, db=7) as other:
        monkeypatch.setattr(RollbackBranch, step, lambda *args: (original(*args), other.rpush("queue", "job"))[0])
        done = rollback(shared_cluster, "--to-index", good, "--prefix", "app:", "--branch-db", 7, *options, code=code)
        assert "was not dropped" in done.stderr
        assert (other.llen("queue"), db.llen("queue"), db.get("app:a")) == (1, 0, b"bad")
    db.branch_drop(db.branch_list()[0].name)


def write_to_branch_before(monkeypatch, cluster, command, write):
    """Have another client write to the tool's branch, in database 7, just before the tool first sends ``command``."""
    send, writes = Connection.send, [write]

    def write_first(connection, data):
        if command.encode() in data and writes:
            with RaftKV(cluster.addresses, db=7) as other:
                other.execute(*writes.pop().split())
        send(connection, data)

    monkeypatch.setattr(Connection, "send", write_first)


def damage(db):
    """Return the arguments that undo a change and an addition."""
    db.set("app:a", "good")
    good = db.token()
    db.mset({"app:a": "bad", "app:new": "bad"})
    return "--to-index", good, "--prefix", "app:", "--branch-db", 7, "--apply"


@pytest.mark.parametrize("step", ["BRANCH.RESTORE", "BRANCH.MERGE"])
@pytest.mark.parametrize(
    "write", ["SET app:a other", "DEL app:a", "EXPIRE app:a 9999", "SET app:new other", "SET queue job"]
)
def test_a_write_of_another_client_is_not_merged(shared_cluster, db, monkeypatch, step, write):
    options = damage(db)
    write_to_branch_before(monkeypatch, shared_cluster, step, write)
    done = rollback(shared_cluster, *options, code=1)
    branch = db.branch_list()[0].name
    db.branch_drop(branch)
    assert db.mget("app:a", "app:new", "queue") == [b"bad", b"bad", None]
    assert f"written the key '{write.split()[1]}'" in done.stderr
    assert "Nothing was changed" in done.stderr


def test_expiry_in_the_branch_is_no_write_of_another_client(shared_cluster, db, monkeypatch):
    db.set("app:a", "good", px=3000)
    db.hset("app:hash", mapping={"stays": 1, "goes": 2})
    db.execute("HPEXPIRE", "app:hash", 3000, "FIELDS", 1, "goes")
    db.set("clock", 1, px=3001)
    good, merge = db.token(), RollbackBranch.merge
    db.delete("app:a", "app:hash")

    def merge_late(*args):
        wait_until(lambda: not db.exists("clock"), "the deadlines")
        merge(*args)

    monkeypatch.setattr(RollbackBranch, "merge", merge_late)
    rollback(shared_cluster, "--to-index", good, "--prefix", "app:", "--apply")
    assert (db.get("app:a"), db.hkeys("app:hash")) == (None, [b"stays"])


@pytest.mark.parametrize("version", [9, 10])
def test_earlier_cluster_versions_roll_back_and_keep_the_keys_of_others(make_cluster, monkeypatch, version):
    cluster = make_cluster(1, max_cluster_version=version)
    with RaftKV(cluster.addresses) as db:
        *options, apply = damage(db)
        rollback(cluster, *options)
        rollback(cluster, *options, apply)
        assert (db.mget("app:a", "app:new"), db.branch_list()) == ([b"good", None], [])
        write_to_branch_before(monkeypatch, cluster, "BRANCH.DIFF", "SET queue job")
        assert "written the key 'queue'" in rollback(cluster, *damage(db), code=1).stderr
        assert (db.mget("app:a", "queue"), len(db.branch_list())) == ([b"bad", None], 1)
