"""End-to-end tests of a cluster with TLS on all ports and mandatory client certificates."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import socket
import struct
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from random import Random

import pytest
import redis

from chaos.cluster import Cluster, wait_until
from raftkv.admin import tls
from raftkv.client import AsyncRaftKV, RaftKV, TlsError
from raftkv.tls.authority import CLIENT, Authority
from tests.certificates import MemoryTlsClient, client_context, load_node_tls, node_files
from tests.differential.test_import import running
from tests.forks import FORKS
from tests.integration.cli.test_dev import Dev
from tests.integration.conftest import wait_for_version
from tests.integration.load_checks import check_load
from tests.integration.web import ApiClient
from tests.ports import free_fixed_layout, free_layout, free_ports

HOST = "127.0.0.1"
ROOT = Path(__file__).parents[3]
PROBE = ROOT / "docker" / "image" / "probe.py"
NOTHING = {"cacert": "", "cert": "", "key": ""}


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def ada(authority):
    """The TLS options of a client named ada."""
    certificate, key = authority.issue("ada", usages=CLIENT)
    return {"cacert": authority.file, "cert": certificate, "key": key}


def variables(authority, place, **more):
    return {
        f"RAFTKV_{name.upper()}": str(item) for name, item in (node_files(authority, f"n{place + 1}") | more).items()
    }


@pytest.fixture(scope="module")
def module_cluster(authority, tmp_path_factory):
    made = Cluster(
        free_layout(3, tmp_path_factory.mktemp("nodes")),
        tls_auth_clients="yes",
        segment_bytes="1mb",
        snapshot_log_bytes="1mb",
        log_retain_bytes=0,
        client_output_buffer_limit="8mb",
        disk_reserve_bytes=0,
        tls_auth_clients_user="CN",
    )
    made.extra_env = {place: variables(authority, place) for place in range(3)}
    made.extra_args[0] = ["--api-listen", f"{HOST}:{free_ports(1)[0]}"]
    yield made
    made.kill(*made.running)


@pytest.fixture
def secured(module_cluster, ada):
    with tls.override(**ada):
        module_cluster.heal()
        wait_for_version(module_cluster)
        yield module_cluster
    for place in range(3):
        assert "Traceback" not in module_cluster.log(place, 10_000)


@pytest.fixture
def client(secured):
    with redis.Redis(HOST, secured.ports[0], **tls.arguments()) as made:
        yield made


def flags(options):
    return ["--tls", *(word for name, path in options.items() for word in (f"--{name}", str(path)))]


def run(*words, **more):
    done = subprocess.run([*map(str, words)], capture_output=True, text=True, timeout=90, check=False, **more)
    return done.stdout + done.stderr


def metric(cluster, authority, name):
    with closing(HTTPSConnection(HOST, cluster.http_ports[0], context=client_context(authority))) as connection:
        connection.request("GET", "/metrics")
        return float(re.search(rf"\n{re.escape(name)} (.*)", connection.getresponse().read().decode())[1])


# ------------------------------------------------------------------ clients
def test_redis_cli_and_redis_py(secured, client, ada):
    assert run("redis-cli", *flags(ada), "-p", secured.ports[1], "SET", "greeting", "hello") == "OK\n"
    assert client.get("greeting") == b"hello"
    value = os.urandom(5 << 20)
    assert client.set("large", value)
    assert client.get("large") == value
    client.delete("large")
    with client.pubsub() as listener:
        listener.subscribe("news")
        assert listener.get_message(timeout=30)["type"] == "subscribe"
        client.publish("news", "hi")
        assert listener.get_message(timeout=30)["data"] == b"hi"


def test_raftkv_clients_and_watches_over_tls(secured):
    with RaftKV(secured.addresses, **tls.arguments()) as db, db.changes("k") as changes:
        db.set("k", "1")
        assert next(changes).value == b"1"

    async def with_a_context():
        async with AsyncRaftKV(secured.addresses, ssl=tls.context()) as db, db.changes("k") as changes:
            await db.incr("k")
            return (await anext(changes)).value

    assert asyncio.run(with_a_context()) == b"2"


def test_client_tls_errors_are_explained_without_waiting_for_the_deadline(secured, authority, tmp_path):
    good, other = tls.arguments(), Authority(tmp_path)

    def showing(files):
        return good | {"ssl_certfile": files[0], "ssl_keyfile": files[1]}

    async def write(nodes, options):
        async with AsyncRaftKV(nodes, **options) as db:
            await db.set("k", "v")

    for host, options, said in (
        (HOST, {}, "requires TLS"),
        ("localhost", good, "not valid for 'localhost'.*connect using a name listed in the certificate"),
        (HOST, good | {"ssl_ca_certs": other.file}, "not signed by a trusted CA"),
        (HOST, showing((None, None)), "requires a client certificate"),
        (HOST, showing(other.issue("eve")), "does not trust the CA"),
        (HOST, showing(authority.issue("old", days=(-2, -1))), "our certificate has expired"),
    ):
        nodes = [f"{host}:{port}" for port in secured.ports]
        with RaftKV(nodes, **options) as db:
            with pytest.raises(TlsError, match=said):
                db.set("k", "v")
            with pytest.raises(TlsError, match=said):
                next(db.changes("k"))
        with pytest.raises(TlsError, match=said):
            asyncio.run(write(nodes, options))
    assert "NOTLS this port requires TLS" in run("redis-cli", "-p", secured.ports[0], "PING")
    assert metric(secured, authority, 'raftkv_tls_handshakes_failed_total{port="clients"}') >= 6


def test_a_certificate_logs_its_user_in(secured, client, authority):
    assert client.acl_whoami() in {"default", b"default"}, "there is no user ada"
    client.execute_command("ACL", "SETUSER", "grace", "on", "~hers:*", "+@all")
    certificate, key = authority.issue("grace", usages=CLIENT)
    with tls.override(cert=certificate, key=key), secured.connect(1) as grace:
        assert grace.request("SET", "hers:1", "v") == "OK"
        assert grace.call("GET", "other").startswith("NOPERM")
        grace.request("RESET")
        assert grace.request("ACL", "WHOAMI") == b"grace"
        client.execute_command("ACL", "SETUSER", "grace", "off")
        with pytest.raises(ConnectionError):
            grace.read()
        with secured.connect(1) as again:
            assert again.request("ACL", "WHOAMI") == b"default"


def test_client_skips_a_node_with_the_wrong_name(secured):
    with RaftKV([f"localhost:{secured.ports[0]}", secured.addresses[1]], **tls.arguments()) as db:
        assert db.set("k", "v")


@pytest.mark.parametrize("notifies", [False, True])
@pytest.mark.parametrize("at_once", [False, True])
def test_half_closed_client_gets_its_replies(secured, notifies, at_once):
    with socket.create_connection((HOST, secured.ports[0]), 30) as raw:
        far = MemoryTlsClient(tls.context(), lambda data: raw.sendall(data) or raw.recv(1 << 16))
        if not at_once:
            raw.sendall(far.encrypt(b"PING\r\n"))
            assert far.decrypt(raw.recv(100)) == b"+PONG\r\n"
        raw.sendall(far.encrypt(b"SET half 1\r\nGET half\r\n", last=notifies))
        if not notifies:
            raw.shutdown(socket.SHUT_WR)
        assert far.decrypt(b"".join(iter(lambda: raw.recv(1 << 16), b""))) == b"+OK\r\n$1\r\n1\r\n"


def test_disconnected_blocked_client_takes_no_element(secured, client):
    with secured.connect(0) as waiter:
        waiter.send(b"BLPOP jobs 0\r\n")
        wait_until(lambda: client.info("clients")["blocked_clients"], "it waits")
        waiter.stream.unwrap()
        client.rpush("jobs", "one")
        assert client.blpop(["jobs"], 30) == (b"jobs", b"one")


def test_connections_broken_at_any_point_leak_no_sockets(secured, client):
    def sockets():
        return sum(path.is_socket() for path in Path(f"/proc/{secured.pids[0]}/fd").iterdir())

    client.ping()
    before, context, rng = sockets(), tls.context(), Random(1)
    for port in secured.members[0].ports * 40:
        with socket.create_connection((HOST, port), 30) as raw:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", rng.randrange(2), 0))  # 1: a reset
            data = rng.choice([b"PING\r\n", b"\x16 no record", None, None, None])
            if data is None:
                far = MemoryTlsClient(context, lambda said, raw=raw: raw.sendall(said) or raw.recv(1 << 16))
                data = far.encrypt(b"GET k\r\nSET k v\r\n", last=rng.random() < 0.5) + rng.choice([b"", b"damaged"])
            raw.sendall(data[: rng.choice([None, rng.randrange(len(data))])])
    assert client.set("k", "v")
    wait_until(lambda: sockets() <= before + 3, "all are closed")  # a link between the followers may be late


def test_slow_reader_is_disconnected(secured, client, authority):
    client.set("page", bytes(1 << 19))
    with secured.connect(0) as slow:

        def closed():
            with suppress(OSError):
                slow.send(b"GET page\r\n" * 4)
            return metric(secured, authority, "raftkv_slow_readers_closed_total")

        assert wait_until(closed, "it is closed") == 1


# ------------------------------------------------------------------ tools
def test_every_subcommand_that_connects(secured, client, ada, tmp_path):
    port = ["-p", str(secured.ports[0])]
    (tmp_path / "aof").write_bytes(b"*3\r\n$3\r\nSET\r\n$8\r\nimported\r\n$1\r\n1\r\n")
    with tls.override(**NOTHING):
        for before, after in (
            (["cli"], [*port, "PING"]),
            (["cluster", "status"], port),
            (["user", "ls"], port),
            (["audit"], port),
            (["backup"], [*port, "-o", str(tmp_path / "backup")]),
            (["import"], ["--to", secured.addresses[0], str(tmp_path / "aof")]),
            (["export"], ["--from", secured.addresses[0], str(tmp_path / "rdb")]),
            (["bench"], [*port, "-n", "50", "-c", "2"]),
        ):
            done = FORKS.run(*before, *flags(ada), *after)
            assert done.returncode == 0, done
        for words, said in (
            (["--insecure"], "requires a client certificate"),
            (["--tls"], "not signed by a trusted CA"),
            (["--cacert", str(tmp_path / "none")], "none cannot be read"),
        ):
            done = FORKS.run("cli", *words, *port, "PING")
            assert done.returncode
            assert said in done.stdout + done.stderr
    assert client.get("imported") == b"1"


def test_mass_insertion_with_the_options_in_the_environment(secured):
    lines = f"ECHO {'x' * 3000}\n" * 2000
    said = run(sys.executable, "-m", "raftkv", "cli", "-p", secured.ports[0], "--pipe", input=lines)
    assert said == "errors: 0, replies: 2000\n"


def test_http_and_the_container_probe(shared_cluster, secured):
    with closing(HTTPConnection(HOST, secured.http_ports[0])) as connection:
        connection.request("GET", "/health")
        answer = connection.getresponse()
        assert (answer.status, json.load(answer)["detail"]) == (400, "this port requires TLS: use https://")
    for port in (secured.http_ports[0], shared_cluster.http_ports[0]):
        said = run(sys.executable, "-IS", PROBE, "/health", env={"RAFTKV_HTTP_LISTEN": f"{HOST}:{port}"})
        assert json.loads(said)["status"] == "ok"
    with RaftKV(shared_cluster.addresses, **tls.arguments()) as db, pytest.raises(TlsError, match="does not speak TLS"):
        db.get("k")


def test_migrate_and_replication_to_redis_over_tls(secured, client, authority, tmp_path):
    (port,) = free_ports(1)
    files = {name: str(path) for name, path in node_files(authority, "redis", [HOST]).items()}
    with running(tmp_path, **files, tls_port=str(port), tls_replication="yes") as other:
        client.set("moved", "1")
        with pytest.raises(redis.ResponseError, match="not valid for 'localhost'"):
            client.migrate("localhost", port, ["moved"], 0, 30_000)
        assert client.migrate(HOST, port, ["moved"], 0, 30_000)
        assert (client.get("moved"), other.get("moved")) == (None, b"1")
        other.replicaof(HOST, secured.ports[0])
        wait_until(lambda: other.info("replication")["master_link_status"] == "up", "it has its copy")
        client.set("later", "2")
        wait_until(lambda: other.get("later"), "it follows")


def test_certificate_from_the_docs_is_accepted(tmp_path):
    manual = (ROOT / "docs" / "operations" / "tls.md").read_text(encoding="utf-8")
    run("sh", "-ec", re.search(r"openssl req[^`]*", manual)[0], cwd=tmp_path)
    files = {"tls_cert_file": "n1.crt", "tls_key_file": "n1.key", "tls_ca_cert_file": "ca.crt"}
    assert load_node_tls(**{name: tmp_path / file for name, file in files.items()}).port("peers").required


def test_http_api_requires_the_same_certificates(secured, authority, client):
    web = ApiClient(int(secured.extra_args[0][1].rpartition(":")[2]))
    client.execute_command("ACL", "SETUSER", "page", "on", "+@all", "~page:*")
    own, value = authority.issue("page", usages=CLIENT), os.urandom(3 << 20)
    with closing(HTTPSConnection(HOST, web.port, timeout=30, context=client_context(authority, own))) as named:
        assert web("POST /raw/page:1", value, over=named).ok
        assert web("GET /raw/page:1", over=named).body == value
        assert web("DELETE /kv/page:1", over=named).ok["deleted"] == 1
        assert web("GET /kv/other", over=named).refused == (403, "NOPERM")
    stranger = HTTPSConnection(HOST, web.port, timeout=30, context=client_context(authority))
    with closing(stranger), pytest.raises(OSError, match="CERTIFICATE_REQUIRED"):
        web("GET /kv/other", over=stranger)
    assert web("GET /kv/other").refused == (400, "INVALID")


def test_rollback(secured, client, ada):
    client.set("rolled", "good")
    good = int(client.execute_command("RAFT.TOKEN"))
    client.set("rolled", "bad")
    point = ["--to-index", str(good), "--prefix", "rolled", "--apply"]
    done = FORKS.run("rollback", "-p", str(secured.ports[0]), *flags(ada), *point)
    assert client.get("rolled") == b"good", done.stderr


def test_commands_suggested_by_raftkv_dev_work(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTKV_ADMIN_PASSWORD", "PASSWORD")
    monkeypatch.setenv("RAFTKV_TLS_AUTH_CLIENTS", "yes")
    dev = Dev(
        wait_until,
        tmp_path / "my data",
        free_fixed_layout(3, tmp_path),
        "--tls",
        "--nodes",
        "1",
        "--api-port",
        str(*free_ports(1)),
    )
    try:
        dev.wait_ready()
        told = [run(*shlex.split(line, comments=True)) for line in dev.lines if "redis-cli --tls" in line]
        assert [item.splitlines()[0] for item in told] == ["OK", "hello", "hello"]
        assert dev.reason("curl --cacert", "https://")
        (api,) = (shlex.split(line.partition("   ")[0]) for line in dev.lines if "/kv/greeting" in line)
        assert run(*api, "-s", "--noproxy", "*") == '{"value":"hello"}\n'
    finally:
        dev.process.terminate()
        dev.process.wait(60)


# ------------------------------------------------------------------ the cluster
def test_a_renewed_certificate_is_served_and_connections_stay(secured, authority):
    expiry = 'raftkv_tls_expiry_timestamp_seconds{setting="tls_cert_file"}'
    with secured.connect(0) as old:
        before = metric(secured, authority, expiry)
        node_files(authority, days=(-1, 30))
        wait_until(lambda: metric(secured, authority, expiry) < before, "the new one is in use")
        with secured.connect(0) as new:
            assert new.stream.getpeercert()["serialNumber"] != old.stream.getpeercert()["serialNumber"]
        assert old.request("PING") == "PONG"


def test_a_killed_leader_is_replaced_and_catches_up_from_a_snapshot(secured, load_on):
    load = load_on(secured, clients=6)
    away = secured.leader()
    secured.kill(away)
    load.wait_acknowledged(200)
    load.stop()
    known = int(secured.status(secured.leader())["last_index"])
    with RaftKV(secured.addresses, deadline_s=60, **tls.arguments()) as db:

        def log_is_cut():
            db.set("ballast", os.urandom(1 << 20))
            return all(int((secured.status(item) or {}).get("first_index", 0)) > known + 1 for item in secured.running)

        wait_until(log_is_cut, "no log has what the killed node lacks")
    check_load(secured, load)
    assert int(secured.status(away)["snapshot_index"]) > known


@pytest.mark.soak
def test_rolling_switch_to_tls_under_load(cluster, authority, load_on):
    load = load_on(cluster)
    for mode in ("optional", "yes"):
        for place in range(3):
            assert cluster.stop(place) == 0
            load.wait_acknowledged(100)
            cluster.extra_env[place] = variables(authority, place, tls_peers=mode, tls_clients="optional")
            cluster.heal()
    check_load(cluster, load)


@pytest.mark.soak
@pytest.mark.parametrize("own", [False, True])
def test_chaos(secured, tmp_path, own):
    where = ["-n", "partition,kill"] if own else ["-n", "none", "--cluster", ",".join(secured.addresses)]
    done = FORKS.run("chaos", "run", "--tls", *where, "--time", "15", "--concurrency", "4", "--runs", str(tmp_path))
    assert done.returncode == 0, done
