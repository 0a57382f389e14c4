"""ACL users on real clusters: cluster-wide changes, restarts, partitions, the CLI and the audit log."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.admin.connection import Connection, as_fields
from raftkv.admin.resp import encode
from raftkv.client import RaftKV
from raftkv.errors import AuthError, PartialError
from tests.forks import FORKS
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.ports import free_layout

TOKEN = "7" * 64


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    folder = tmp_path_factory.mktemp("users")
    (folder / "users.acl").write_text("user first on >chosen role:readonly\n")
    made = Cluster(
        free_layout(3, folder),
        **SHORT_SEGMENTS,
        requirepass="root",
        aclfile=folder / "users.acl",
        faults="yes",
        eventual=1,
    )
    try:
        made.start_all()
        made.wait_ready()
        wait_for_version(made)
        yield made
    finally:
        kill_cluster(made)


@pytest.fixture
def at():
    """A factory for connections that wait until their node listens, and are closed when the test ends."""
    with ExitStack() as stack:

        def connect(cluster, place, user="", password=TOKEN):
            def listening():
                with suppress(ConnectionRefusedError):
                    return stack.enter_context(Connection(*cluster.members[place].client, timeout_s=30))

            connection = wait_until(listening, "the node listens")
            if user:
                connection.handshake(user=user, password=password)
            return connection

        yield connect


@pytest.fixture
def root(three, at):
    return at(three, three.follower(), "default", "root")


def add(root, name, rules):
    root.request("ACL", "SETUSER", name, "reset", "on", f">{TOKEN}", *rules.split())


def is_disconnected(connection):
    with pytest.raises(ConnectionError):
        connection.read()
    return True


def test_change_is_enforced_on_every_node_once_acknowledged(three, root, at):
    add(root, "ada", "+@all ~*")
    hers = [at(three, place, "ada") for place in range(3)]
    for _ in range(5):
        root.request("ACL", "SETUSER", "ada", "resetkeys", "~mine:*")
        assert all(her.call("GET", "other").startswith("NOPERM") and her.call("GET", "mine:") is None for her in hers)
        root.request("ACL", "SETUSER", "ada", "allkeys")
        assert [her.call("GET", "other") for her in hers] == [None] * 3
    assert hers[0].call("ACL", "DELUSER", "ada", "nobody") == 1
    assert all(map(is_disconnected, hers))
    assert at(three, 1).call("AUTH", "ada", TOKEN).startswith("WRONGPASS")


def test_concurrent_changes_on_several_nodes_all_apply(three, root, at):
    def grant(place):
        connection = at(three, place, "default", "root")
        for number in range(5):
            connection.request("ACL", "SETUSER", "many", f"~{place}{number}")

    with ThreadPoolExecutor() as threads:
        list(threads.map(grant, range(3)))
    assert len(as_fields(root.request("ACL", "GETUSER", "many"))["keys"].split()) == 15


@pytest.mark.parametrize(
    ("line", "rule"),
    [
        ("SUBSCRIBE news", "resetchannels"),
        ("PSUBSCRIBE n*", "resetchannels"),
        ("MONITOR", "-monitor"),
        ("PING", "off"),
        ("RAFT.WATCH PREFIX a", "resetkeys"),
        ("CLIENT TRACKING ON BCAST", "-client"),
        ("BLPOP absent 0", "resetkeys"),
    ],
)
def test_ongoing_command_is_disconnected_when_its_permission_is_revoked(three, root, at, line, rule):
    add(root, "bob", "+@all ~a* &n*")
    his, there = at(three, 0, "bob"), at(three, 0, "default", "root")
    his.request("HELLO", 3)
    his.send(encode(line.split()))
    name = line.split()[0].lower().encode()
    wait_until(
        lambda: any(
            b"cmd=" + name in line and b"user=bob" in line for line in there.request("CLIENT", "LIST").splitlines()
        ),
        "it runs",
    )
    root.request("ACL", "SETUSER", "bob", "-get")
    assert b"user=bob" in there.request("CLIENT", "LIST")
    root.request("ACL", "SETUSER", "bob", rule)
    assert b"user=bob" not in there.request("CLIENT", "LIST")


def test_transaction_is_checked_again_at_exec(three, root, at):
    add(root, "cy", "role:readwrite")
    his = at(three, 0, "cy")
    his.request("MULTI")
    his.request("SET", "late", "1")
    root.request("ACL", "SETUSER", "cy", "role:readonly")
    assert his.call("EXEC").startswith("NOPERM")
    assert his.call("GET", "late") is None


def test_user_cannot_read_replies_from_another_users_session(three, root, at):
    add(root, "eve", "+@all ~eve:*")
    hers, theirs = at(three, three.follower(), "eve"), root.request("RAFT.SESSION", "OPEN")
    root.request("SET", "secret", "42")
    assert root.request("RAFT.SESSION", "RUN", theirs, 1, 0, "GETDEL", "secret") == b"42"
    own = hers.request("RAFT.SESSION", "OPEN")
    for session in (theirs, theirs + own[32:]):
        assert hers.call("RAFT.SESSION", "RUN", session, 1, 0, "GET", "eve:1").startswith("SESSIONEXPIRED")
    for connection in (hers, at(three, three.leader(), "eve")):
        assert connection.call("RAFT.SESSION", "RUN", own, 1, 0, "INCR", "eve:1") == 1


def test_rejected_session_request_keeps_its_position_in_a_pipeline(root):
    run = ["RAFT.SESSION", "RUN", root.request("RAFT.SESSION", "OPEN")]
    root.send(encode([*run, 1, 0, "SET", "k", "v"]) + encode([*run, 2, 0, "SET"]) + encode([*run, 3, 0, "GET", "k"]))
    assert [root.read()[:3] for _ in range(3)] == ["OK", "ERR", b"v"]


def test_large_command_may_be_pipelined_after_a_slow_login(three, root, at):
    root.request("ACL", "SETUSER", "dan", "on", ">chosen", "role:readwrite")
    rest = encode(["SET", "large", "v" * 40_000]) + encode(["STRLEN", "large"])
    right, wrong = at(three, 0), at(three, 0)
    right.send(encode(["AUTH", "dan", "chosen"]) + rest)
    assert [right.read() for _ in range(3)] + [right.call("PING")] == ["OK", "OK", 40_000, "PONG"]
    wrong.send(encode(["AUTH", "dan", "guessed"]) + rest[:100])
    assert [wrong.read()[:9] for _ in range(2)] == ["WRONGPASS", "ERR Proto"]
    root.request("ACL", "SETUSER", "dan", "resetpass")
    assert right.call("AUTH", "dan", "chosen").startswith("WRONGPASS")
    assert right.call("RESET") == "RESET"
    assert right.call("GET", "large").startswith("NOAUTH")


def test_disabled_admin_cannot_stay_through_a_pending_change(three, root, at):
    add(root, "eve", "role:admin")
    hers = at(three, three.leader(), "eve")
    hers.send(encode(["PING"]) + encode(["ACL", "SETUSER", "eve", "on", *[">takes a while"] * 3]))
    hers.read()
    root.request("ACL", "SETUSER", "eve", "off")
    hers.read()
    with pytest.raises(ConnectionError):
        hers.call("PING")
    assert at(three, 0).call("AUTH", "eve", TOKEN).startswith("WRONGPASS")


def test_connection_that_disables_its_own_user_stays_open(three, root, at):
    add(root, "fay", "role:admin")
    hers, other = (at(three, three.follower(), "fay") for _ in range(2))
    hers.request("ACL", "SETUSER", "fay", "off")
    assert is_disconnected(other)
    hers.request("ACL", "SETUSER", "fay", "on")


def test_rule_covers_the_aliases_of_its_command(three, root, at):
    add(root, "gil", "+@all ~* -flushdb -del")
    his = at(three, 0, "gil")
    for words in (["CLEAR"], ["DELETE", "a"], ["MDEL", "a"]):
        assert str(his.call(*words)).startswith("NOPERM")
    assert "can't run" in his.call(
        "EVAL", "return redis.call('MDEL', 'a')", 0
    )  # the other two aliases are not available in scripts


def test_wrong_password_in_a_transaction_is_logged(root):
    add(root, "hal", "")
    root.request("MULTI")
    root.request("AUTH", "hal", "wrong")
    root.call("EXEC")
    wait_until(lambda: any(b"hal" in item for item in root.request("ACL", "LOG")), "it is noted")


@pytest.mark.parametrize("rules", [["on >hunter2"], ["(~a", ">hunter2", "+get)"], ["(>hunter2"]])
def test_error_does_not_show_a_password_inside_a_rule(root, rules):
    reply = root.call("ACL", "SETUSER", "ida", *rules)
    assert reply.startswith("ERR")
    assert "hunter2" not in reply


def test_redis_py_and_our_client(three):
    with redis.Redis(port=three.ports[three.leader()], password="root", decode_responses=True) as theirs:
        theirs.acl_setuser(
            "app", enabled=True, passwords=[f"+{TOKEN}"], categories=["+read", "+write", "+scripting"], keys=["app:*"]
        )
        assert theirs.acl_getuser("app")["keys"] == ["~app:*"]
        theirs.acl_log_reset()
        with RaftKV(three.addresses[:1], username="app", password=TOKEN) as ours:
            assert ours.incr("app:n") == 1
            with pytest.raises(AuthError, match="NOPERM"):
                ours.incr("n")
            assert ours.execute("EVAL", "redis.pcall('del', 'secret') return 1", 0) == 1
            assert ours.get("app:n") == b"1"
        found = [(item["username"], item["context"], item["object"], item["count"]) for item in theirs.acl_log()]
        assert found == [("app", "lua", "secret", 1), ("app", "toplevel", "n", 1)]
    with RaftKV(three.addresses, password="root", decode_responses=True) as ours:
        assert ours.set_user("app", f">{ours.acl_genpass()}") is True
        assert (ours.acl_whoami(), len(ours.acl_list())) == ("default", len(ours.acl_users()))
        assert ours.acl_deluser("app") == 1


def test_acl_save_and_load(three, root, at):
    first, before = at(three, 2, "first", "chosen"), root.request("ACL", "LIST")
    root.request("ACL", "SAVE")
    add(root, "later", "+@all")
    later = at(three, 2, "later")
    root.request("ACL", "LOAD")
    assert at(three, 2, "default", "root").request("ACL", "LIST") == before
    assert is_disconnected(later)
    assert first.call("ACL", "WHOAMI") == b"first"


def test_a_restored_cluster_has_the_users_of_its_backup(three, root, at, make_cluster, tmp_path):
    add(root, "kept", "role:readonly")
    file, new = str(tmp_path / "backup"), make_cluster(1, start=False, requirepass="root")
    assert FORKS.run("backup", "-p", str(three.ports[0]), "-a", "root", "-o", file).returncode == 0
    peers = f"n1=127.0.0.1:{new.members[0].peer_port}"
    new.members[0].data.mkdir(parents=True)
    made = FORKS.run("restore", file, "--data", str(new.members[0].data), "--peers", peers, "--json")
    assert made.returncode == 0, made.stderr
    new.extra_args[0] = ["--cluster-id", json.loads(made.stdout)["cluster_id"]]
    new.start_all()
    new.wait_ready()
    assert at(new, 0, "kept").call("SET", "k", "v").startswith("NOPERM")


def test_user_cli_and_audit_log(three, at):
    def raftkv(*words, place=0):
        return FORKS.run(*words, "-p", str(three.ports[place]), "-a", "root")

    token = raftkv("user", "add", "zoë", "--role", "admin", "--generate").stdout.strip()
    at(three, 1, "zoë", token).request("CONFIG", "SET", "timeout", "0", "requirepass", "root")
    assert "already" in raftkv("user", "add", "zoë", "--generate").stderr
    words = [sys.executable, "-m", "raftkv", "user", "passwd", "zoë", "-p", str(three.ports[2]), "-a", "root"]
    subprocess.run(words, input="\ufeffhunter 2\r\n".encode(), check=True, timeout=60)
    assert at(three, 0, "zoë", "hunter 2").call("AUTH", "\x1b[2J", token).startswith("WRONGPASS")
    assert json.loads(raftkv("user", "ls", "--json").stdout)[-1] == {
        "name": "zoë",
        "state": "on",
        "passwords": "1",
        "role": "admin",
    }
    assert raftkv("user", "del", "zoë").returncode == 0
    found = map(json.loads, raftkv("audit", "--json", "-n", "4", place=1).stdout.splitlines())
    assert [(item["node"], item["user"], item["command"], item["outcome"]) for item in found] == [
        ("n1", "default", "ACL SETUSER zoë reset on (redacted) role:admin", "OK"),
        ("n2", "zoë", "CONFIG SET timeout 0 requirepass (redacted)", "OK"),
        ("n3", "default", "ACL SETUSER zoë resetpass (redacted)", "OK"),
        ("n1", "default", "ACL DELUSER zoë", "OK"),
    ]
    assert r"'\x1b[2J'" in raftkv("audit", "--refusals", "-n", "1").stdout
    files = [path for path in three.members[2].data.rglob("*") if path.is_file() and path.name != "reserve"]
    assert not any(b"hunter 2" in file.read_bytes() for file in files)


def test_partitioned_node_is_reported_and_forwards_nothing_for_a_deleted_user(three, root, at):
    add(root, "gone", "role:readwrite")
    leader, away = three.leader(), three.follower()
    his, there = at(three, away, "gone"), at(three, away, "default", "root")
    there.request("FAULT", "CUT", "*")
    try:
        wait_until(lambda: not three.status(away, "leader")["leader"], "it has lost its leader")
        with (
            RaftKV([three.addresses[leader]], password="root") as ours,
            pytest.raises(PartialError, match=f"by n{away + 1};"),
        ):
            ours.acl_deluser("gone")
        local = at(three, away, "gone")
        local.request("SELECT", 1)
        local.request("SET", "eventual", "by what this node knows")
    finally:
        there.request("FAULT", "HEAL")
    with pytest.raises(ConnectionError):
        wait_until(lambda: his.call("SET", "after", "removal") == "OK", "the connection ends")
    three.wait_ready()
    assert is_disconnected(local)
    assert there.request("GET", "after") is None


# ---------------------------------------------------------------- startup
def test_node_that_missed_the_first_users_denies_unauthenticated_access_to_data(cluster, at):
    away = cluster.follower()
    cluster.kill(away)
    root = at(cluster, cluster.leader())
    assert root.call("ACL", "DELUSER", "nobody") == 0  # no change, so none to confirm
    assert root.call("ACL", "SETUSER", "default", f">{TOKEN}").startswith("PARTIAL")
    others = cluster.running
    for place in others:
        cluster.pause(place)
    cluster.start(away)
    stranger = at(cluster, away)
    wait_until(lambda: stranger.call("PING") == "PONG", "it serves")
    stranger.send(encode(["SET", "by", "stranger"]))
    at(cluster, away).send(encode(["CONFIG", "SET", "maxmemory", "1gb"]))
    for place in others:
        cluster.resume(place)
    with pytest.raises(ConnectionError):
        assert stranger.read().startswith("CLUSTERDOWN")
        wait_until(lambda: stranger.call("SET", "by", "stranger") == "OK", "the connection ends")
    cluster.password = TOKEN
    cluster.wait_ready()
    assert root.request("GET", "by") is None
    assert root.request("CONFIG", "GET", "maxmemory")[1] == b"0"

    root.request("ACL", "SETUSER", "ada", "on", ">chosen", "role:readonly")
    cluster.kill(0, 1, 2)
    cluster.start(away)  # without a quorum it applies none of its log
    hers = at(cluster, away, "ada", "chosen")
    wait_until(lambda: hers.call("PING") == "PONG", "it serves")
    assert hers.call("CONFIG", "GET", "*").startswith("NOPERM")
    assert at(cluster, away).call("CONFIG", "GET", "*").startswith("NOAUTH")


def test_bootstrap_with_admin_password_and_reset_admin(make_cluster, at):
    cluster = make_cluster(admin_password="first", wait=False)
    assert at(cluster, 0).call("GET", "k").startswith("NOAUTH")
    admins = [at(cluster, place, "admin", "first") for place in range(3)]
    wait_until(lambda: all(admin.call("SET", "k", "v") == "OK" for admin in admins), "all serve")
    admins[0].request("ACL", "SETUSER", "admin", "resetpass", ">forgotten")
    cluster.kill(0, 1, 2)
    (cluster.members[1].data / "users").write_bytes(b"damaged")
    cluster.extra_env[1] = {"RAFTKV_ADMIN_PASSWORD": ""}
    cluster.start(1)
    assert at(cluster, 1).call("INFO").startswith("NOAUTH")
    cluster.start(0)
    wait_until(lambda: at(cluster, 1).call("AUTH", "admin", "forgotten") == "OK", "it has the users again")
    assert at(cluster, 0).call("AUTH", "admin", "first").startswith("WRONGPASS")
    cluster.extra_env[2] = {"RAFTKV_ADMIN_PASSWORD": TOKEN, "RAFTKV_RESET_ADMIN": "yes"}
    cluster.start(2)
    wait_until(lambda: at(cluster, 0).call("AUTH", "admin", TOKEN) == "OK", "admin is made anew")
