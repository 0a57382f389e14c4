"""The HTTP API on one node: routes, request parsing, errors and access control."""

from __future__ import annotations

import base64
import json
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote
from uuid import uuid4

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.errors import RaftKVError
from raftkv.server.http_api.routes import ROUTES
from tests.integration.web import ask, serving, setting

PASSWORD = "open-sesame"
PAGE = "https://app.example"
DONE = {"success": True}
INVALID = (400, "INVALID")
HEAD = f" HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {PASSWORD}\r\n".encode()


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with serving(
        tmp_path_factory.mktemp("api"),
        1,
        requirepass=PASSWORD,
        eventual=1,
        databases="carts=1,jobs=2",
        fsync="no",
        api_origins=PAGE,
        api_hosts="KV.example",
        api_max_body_bytes="2mb",
    ) as found:
        yield found


@pytest.fixture(scope="module")
def node(served):
    return served[0]


@pytest.fixture(scope="module")
def web(served):
    return served[1][0]


@pytest.fixture(autouse=True)
def _empty(node):
    ask(node, "FLUSHALL")


def binary(data):
    return {"base64": base64.b64encode(data).decode()}


def basic(text):
    return "Basic " + base64.b64encode(text.encode()).decode()


# ---------------------------------------------------------------- routes
def test_strings(web):
    assert web("GET /kv/k").refused == (404, "NOKEY")
    assert web("POST /kv/k", {"value": "a", "only_if": "present"}).refused == (409, "CONFLICT")
    assert web("POST /kv/k", {"value": "", "only_if": "absent"}).ok == DONE
    assert web("POST /kv/k", {"value": "c", "only_if": "absent"}).refused == (409, "CONFLICT")
    assert web("GET /kv/k").ok == {"value": ""}
    assert web("HEAD /kv/k").status == 200
    assert [web("DELETE /kv/k").ok["deleted"] for _ in range(2)] == [1, 0]


@given(st.binary(min_size=1) | st.text("/.%+ ?#é2F\r\n{}", min_size=1).map(str.encode), st.binary())
@example(b"/a//../b/.", b"\xff")
@example(b"%2F", "é".encode())
@settings(max_examples=40, deadline=None)
def test_any_bytes_are_a_key_and_a_value(node, web, key, value):
    assert web(f"POST /raw/{quote(key)}", value).ok == DONE
    assert ask(node, "GET", key) == value
    shown = web(f"GET /kv/{quote(key, safe='')}").ok["value"]
    assert shown in (value.decode(errors="replace"), binary(value))
    assert web("POST /batch/delete", {"keys": [binary(key)]}).ok["deleted"] == 1
    assert web(f"POST /kv/{quote(key)}", {"value": shown}).ok == DONE
    assert web(f"GET /raw/{quote(key)}").body == value


def test_expiry(web, wait_until):
    assert web("GET /ttl/k").refused == web("POST /ttl/k", {"ttl": 1}).refused == (404, "NOKEY")
    assert web("POST /raw/k?ttl=100", b"v").ok == web("POST /kv/j", {"value": "v", "ttl": 100}).ok
    assert all(50 < web(f"GET /ttl/{key}").ok["ttl"] <= 100 for key in "jk")
    assert web("DELETE /ttl/k").ok["deleted"] == 1
    assert web("GET /ttl/k").ok == {"ttl": None}
    assert web("POST /ttl/k", {"ttl": 0.0001}).ok == DONE
    wait_until(lambda: web("GET /kv/k").status == 404, "it has expired")


def test_counters(web):
    assert web("POST /counters/n", {"by": -5.0, "ttl": 100}).ok == {"value": -5}
    assert web("POST /counters/n", {"ttl": 9000}).ok == {"value": -4}
    assert web("POST /counters/n").ok == web("GET /counters/n").ok == {"value": -3}
    assert web("GET /ttl/n").ok["ttl"] <= 100
    web("POST /kv/text", {"value": "1_0"})
    assert web("POST /counters/text", {"ttl": 5}).refused == web("GET /counters/text").refused == (409, "CONFLICT")
    assert web("GET /ttl/text").ok == {"ttl": None}


def test_lists(web):
    assert web("POST /lists/l", {"values": ["b", binary(b"\xff")]}).ok == {"length": 2}
    assert web("POST /lists/l", {"values": ["a"], "side": "left"}).ok == {"length": 3}
    assert web("GET /lists/l?start=1&stop=-2").ok == {"values": ["b"]}
    assert web("GET /kv/l").refused == (409, "WRONGTYPE")
    assert web("POST /pop/l").ok == {"values": ["a"]}
    assert web("POST /pop/l", {"count": 9, "side": "right"}).ok == {"values": [binary(b"\xff"), "b"]}
    assert web("POST /pop/l").ok == web("GET /lists/l").ok == {"values": []}


def test_many_keys(web):
    items = [{"key": f"k{number}", "value": str(number), "ttl": 100} for number in range(300)]
    assert web("POST /batch/set", {"items": [*items, {"key": "", "value": "empty"}]}).ok == DONE
    assert web("POST /batch/get", {"keys": ["k7", "none", ""]}).ok == {"values": ["7", None, "empty"]}
    keys, cursor = [], "0"
    while cursor:
        page = web(f"GET /keys?match=k*&cursor={cursor}").ok
        keys, cursor = keys + page["keys"], page["cursor"]
    assert sorted(keys) == sorted(item["key"] for item in items)
    assert web("POST /batch/delete", {"keys": keys}).ok["deleted"] == 300


def test_documents(web):
    assert web("GET /json/d").refused == (404, "NOKEY")
    web("POST /kv/d", {"value": "a string"})
    assert web("POST /json/d", {"value": {"a": [1, 2**63 - 1], "é": {"b": None}}, "ttl": 100}).ok == DONE
    assert web("GET /json/d?path=$.a[*]").ok == {"value": [1, 2**63 - 1]}
    assert web("POST /json/d?path=$.c", {"value": None}).ok == DONE
    assert web("POST /json/d?path=$.no.where", {"value": 1}).refused == (409, "CONFLICT")
    assert web("PATCH /json/d", {"value": {"é": None, "d": "e"}}).ok == DONE
    assert web("DELETE /json/d?path=$.a[1]").ok["deleted"] == 1
    assert web("GET /json/d").ok == {"value": {"a": [1], "c": None, "d": "e"}}
    assert web("GET /json/d?path=$[").refused == (400, "ERR")
    assert web("GET /ttl/d").ok["ttl"] > 50
    assert web("POST /json/d", {"value": None}, idempotency_key="document").ok == DONE
    assert (web("GET /json/d").ok, web("GET /ttl/d").ok) == ({"value": None}, {"ttl": None})
    assert web("DELETE /json/d").ok["deleted"] == 1


@pytest.mark.parametrize("value", ["[" * 300 + "]" * 300, "[" * 99_999, "1e999", r'"\ud800"'], ids=len)
def test_rejected_document_leaves_the_old_value(web, value):
    web("POST /json/d", {"value": 1})
    assert web("POST /json/d", f'{{"value": {value}}}').refused == INVALID
    assert web("GET /json/d").ok == {"value": 1}


def test_eventual_database_rejects_features_that_need_consensus(web):
    written = web("POST /counters/n?db=carts")
    assert (written.ok, written.headers["Raft-Index"]) == ({"value": 1}, None)
    for answer in (
        web("POST /counters/n?db=1", idempotency_key="a"),
        web("POST /counters/n?db=1", {"ttl": 1}),
        web("GET /kv/n?db=1&consistency=linearizable"),
        web("POST /json/n?db=1", {"value": 1}),
    ):
        assert answer.refused == (409, "CONFLICT")
    assert web("POST /batch/set?db=1", {"items": [{"key": key, "value": key} for key in "ab"]}).ok == DONE
    assert web("POST /batch/get?db=1", {"keys": ["n", "b"]}).ok == {"values": ["1", "b"]}


# ---------------------------------------------------------------- request parsing
@pytest.mark.parametrize(
    ("encoding", "content_type"),
    [
        ("utf-8", None),
        ("utf-8", "application/x-www-form-urlencoded"),
        ("utf-8-sig", "application/json"),
        ("utf-16", "application/json"),
        ("latin-1", "application/json; charset=ISO-8859-1"),
    ],
)
def test_bodies_in_encodings_used_by_shells_and_editors(node, web, encoding, content_type):
    body = '{\r\n    "value":  "é+%41"\r\n}\r\n'.encode(encoding)
    assert web("POST /kv/k", iter([body[:5], body[5:]]), content_type=content_type).ok == DONE
    assert ask(node, "GET", "k") == "é+%41".encode()


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_curl(node, web):
    def curl(path, *words, data=b""):
        words = ["curl", "-sS", "--noproxy", "*", "-u", f":{PASSWORD}", *words, web.url + path]
        return subprocess.run(words, input=data, capture_output=True, check=True, timeout=30).stdout

    assert json.loads(curl("/kv/é", "-d", '{"value": "ü"}')) == DONE
    assert ask(node, "GET", "é") == "ü".encode()
    assert json.loads(curl("/keys?count=10000", "-G", "--data-urlencode", "match=é*"))["keys"] == ["é"]
    large, waiting = bytes(range(256)) * 5000, ("--data-binary", "@-", "--expect100-timeout", "99")
    assert json.loads(curl("/raw/k", *waiting, data=large)) == DONE
    assert curl("/raw/k", "--http2") == large
    assert json.loads(curl("/raw/k", *waiting, data=large * 2))["code"] == "TOOLARGE"
    # Java's HttpClient offers this upgrade with every request, too.
    assert json.loads(curl("/counters/n", "--http2", "-d", '{"by": 7}')) == {"value": 7}


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("pwsh"), reason="PowerShell is not installed")
def test_powershell(web):
    script = f"""
        $user = [pscredential]::new('default', (ConvertTo-SecureString '{PASSWORD}' -AsPlainText))
        $at = @{{Uri = '{web.url}/kv/é 1'; Credential = $user; AllowUnencryptedAuthentication = $true; NoProxy = $true}}
        (Invoke-RestMethod @at -Method Post -Body (@{{value = 'ü€'; ttl = 60}} | ConvertTo-Json)).success
        (Invoke-RestMethod @at).value
        (Invoke-RestMethod @at -Method Delete).deleted
    """
    result = subprocess.run(["pwsh", "-NoProfile", "-Command", script], capture_output=True, check=True, timeout=90)
    assert result.stdout.decode().split() == ["True", "ü€", "1"]


@pytest.mark.parametrize(
    ("line", "body", "says"),
    [
        ("POST /kv/k", {"value": "v", "tll": 5}, "tll"),
        ("POST /kv/k?ttl=5", {"value": "v"}, "ttl"),
        ("POST /kv/k", {"value": "v", "ttl": 0}, "> 0"),
        ("POST /kv/k", {"value": 5}, "str"),
        ("POST /counters/k", {"by": 1.5}, "Expected `int`, got `float` - at `$.by`"),
        ("POST /kv/k", None, "value"),
        ("POST /kv/k", b"{value:v}", "quotes"),
        ("POST /kv/k", b'{"value": "\xe9"}', "charset=utf-8"),
        ("POST /kv/k", rb'{"value": "\ud800"}', "body"),
        ("POST /kv/100%", {"value": "v"}, "%25"),
        ("POST /kv/k?db=16", {"value": "v"}, "0 to 15"),
        ("POST /kv/k?db=0&db=2", {"value": "v"}, "twice"),
        ("POST /kv/k?db=%ff", {"value": "v"}, "utf-8"),
        ("POST /raw/k?ttl=nan", b"v", "ttl"),
        ("POST /raw/k?ttl=null", b"v", "ttl"),
        ("GET /kv/k?consistency=strong", None, "linearizable"),
        ("DELETE /json/k", {"path": "$.a"}, "URL"),
    ],
)
def test_invalid_request_is_explained_and_has_no_effect(node, web, line, body, says):
    answer = web(line, body)
    assert answer.refused == INVALID
    assert says in answer.problem["detail"]
    assert ask(node, "DBSIZE") == 0


def test_http_level_errors_are_problem_documents(node, web):
    assert web("GET /nothing").refused == web("GET /kv/").refused == (404, "NOROUTE")
    assert web("PUT /kv/k").refused == (405, "METHOD")
    assert web("POST /raw/k", iter([bytes(1 << 20)] * 3)).refused == (413, "TOOLARGE")
    assert web("POST /raw/k", b"v", content_encoding="gzip").refused == (415, "ENCODING")
    assert web("GET /kv/" + "k" * 9000).refused == web.send(b"*1\r\n$4\r\nPING\r\n").refused == INVALID
    assert web.send(b"POST /raw/k" + HEAD + b"Transfer-Encoding: chunked\r\n\r\n1\r\nv\r\nxyz\r\n").refused == INVALID
    with setting(node, "proto-max-bulk-len", "1mb"):
        assert web("POST /raw/k", bytes(1_500_000), idempotency_key="large").refused == (400, "ERR")
    assert ask(node, "DBSIZE") == 0


def test_truncated_body_is_not_stored(node, web, wait_until):
    with web.connect() as connection:
        connection.send(b"POST /raw/k" + HEAD + b"Content-Length: 8\r\n\r\nhalf")
        wait_until(lambda: b"name=http" in ask(node, "CLIENT", "LIST"), "it is a client")
    wait_until(lambda: b"name=http" not in ask(node, "CLIENT", "LIST"), "it is gone")
    assert ask(node, "DBSIZE") == 0


# ---------------------------------------------------------------- access control
def test_every_route_requires_credentials(web):
    for path, methods in ROUTES.items():
        for line in (f"{method} {path.format(key='k')}" for method in methods):
            assert web(line, authorization=None).refused == (401, "NOAUTH")
    assert web("GET /health", authorization=None).ok["status"] == "ok"


def test_forms_of_credentials(web):
    for right in (f"bearer default:{PASSWORD}", basic(f"default:{PASSWORD}"), basic(f":{PASSWORD}")):
        assert web("GET /keys", authorization=right).status == 200
    for wrong in ("Bearer é", f"Bearer ada:{PASSWORD}", "Bearer", "Basic !", basic(PASSWORD), PASSWORD, "Digest a:b"):
        answer = web("GET /keys", authorization=wrong)
        assert (answer.refused[0], answer.headers["WWW-Authenticate"][:5]) == (401, "Basic")
    assert web.send(b"POST /raw/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n").refused == (401, "NOAUTH")


def test_no_state_persists_between_requests_on_a_connection(web):
    with web.connect() as one:
        assert web("POST /kv/k?db=jobs", {"value": "v"}, over=one).ok == DONE
        socket = one.sock
        assert web("GET /kv/k", over=one).refused == (404, "NOKEY")
        assert web("GET /kv/k?db=2", over=one, authorization=None).refused == (401, "NOAUTH")
        assert web("GET /kv/k?db=2", over=one).ok == {"value": "v"}
        assert one.sock is socket is not None


REQUESTS = {
    "GET /kv/{key}": None,
    "POST /kv/{key}": {"value": "v"},
    "DELETE /kv/{key}": None,
    "GET /raw/{key}": None,
    "POST /raw/{key}": b"v",
    "GET /json/{key}": None,
    "POST /json/{key}": {"value": 1, "ttl": 99},
    "PATCH /json/{key}": {"value": 1},
    "DELETE /json/{key}": None,
    "GET /counters/{key}": None,
    "POST /counters/{key}": {"ttl": 99},
    "GET /lists/{key}": None,
    "POST /lists/{key}": {"values": ["v"]},
    "POST /pop/{key}": None,
    "GET /ttl/{key}": None,
    "POST /ttl/{key}": {"ttl": 99},
    "DELETE /ttl/{key}": None,
    "POST /batch/get": {"keys": ["own:1", "k"]},
    "POST /batch/delete": {"keys": ["own:1", "k"]},
    "POST /batch/set": {"items": [{"key": "own:1", "value": "v"}, {"key": "k", "value": "v"}]},
    "GET /keys": None,
}
READS = {line for line in REQUESTS if line.startswith("GET")} | {"POST /batch/get"}


def user(node, web, name, rules):
    token = ask(node, "ACL", "GENPASS").decode()
    ask(node, "ACL", "SETUSER", name, "reset", "on", f">{token}", *rules.split())
    return web._replace(password=f"{name}:{token}")


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ("role:admin", set(REQUESTS)),
        ("role:readwrite", set(REQUESTS)),
        ("role:readonly", READS),
        ("+@all ~own:*", {"GET /keys"}),  # as in Redis, a user who may SCAN sees all key names
        ("+get ~*", {"GET /kv/{key}", "GET /raw/{key}", "GET /counters/{key}"}),
    ],
)
def test_every_route_by_every_role(node, web, rules, allowed):
    plans = {f"{method} {path}" for path in ROUTES for method, route in ROUTES[path].items() if route.kind == "plan"}
    assert set(REQUESTS) == plans
    as_user = user(node, web, "somebody", rules)
    for line, body in REQUESTS.items():
        for key in (None, uuid4().hex):
            answer = as_user(line.format(key="k"), body, idempotency_key=key)
            assert answer.status in ({200, 404, 409} if line in allowed else {403}), (line, answer.body)
    if allowed <= READS:
        assert ask(node, "DBSIZE") == 0


@pytest.mark.parametrize("lacks", ["multi", "exec", "incrby", "select"])
def test_partly_permitted_request_has_no_effect(node, web, lacks):
    assert user(node, web, "part", f"+@all ~* -{lacks}")("POST /counters/n?db=2", {"ttl": 99}).refused == (
        403,
        "NOPERM",
    )
    assert web("GET /kv/n").status == web("GET /kv/n?db=2").status == 404
    assert lacks.encode() in ask(node, "ACL", "LOG", "1")[0]


def test_idempotency_keys_are_scoped_per_user(node, web):
    ada, grace = (user(node, web, name, "role:readwrite") for name in ("ada", "grace"))
    assert [item("POST /counters/n", idempotency_key="same").ok["value"] for item in (ada, grace) * 2] == [1, 2, 1, 2]
    ask(node, "ACL", "SETUSER", "ada", ">chosen:ü")
    assert web("POST /counters/n", idempotency_key="same", authorization=basic("ada:chosen:ü")).ok == {"value": 1}
    ask(node, "ACL", "SETUSER", "ada", "resetkeys")
    assert ada("POST /counters/n", idempotency_key="same").refused == (403, "NOPERM")


def test_user_deleted_during_body_upload_writes_nothing(node, web):
    leaving = user(node, web, "leaving", "role:readwrite")

    def body():
        node.wait_until(lambda: b"user=leaving" in ask(node, "CLIENT", "LIST"), "it is logged in")
        ask(node, "ACL", "DELUSER", "leaving")
        yield b"v"

    assert leaving("POST /raw/k", body()).refused == (503, "CLOSED")
    assert leaving("POST /raw/k", b"v").refused == (401, "WRONGPASS")
    assert ask(node, "DBSIZE") == 0


def test_failed_login_is_logged_after_the_client_disconnects(node, web):
    user(node, web, "hasty", "")

    def is_noted():
        return any(b"hasty" in item for item in ask(node, "ACL", "LOG"))

    with socket.create_connection(("127.0.0.1", web.port), 30) as hasty:
        hasty.sendall(b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer hasty:wrong\r\n\r\n")
        node.wait_until(lambda: b"name=http" in ask(node, "CLIENT", "LIST") or is_noted(), "it is being checked")
    node.wait_until(is_noted, "it is noted")


def test_raft_once_checks_current_permissions(node, web):
    with node.connect(0) as connection:
        connection.request("AUTH", *user(node, web, "late", "role:readwrite").password.split(":"))
        connection.request("MULTI")
        connection.request("INCR", "n")
        ask(node, "ACL", "SETUSER", "late", "-incr")
        with pytest.raises(RaftKVError, match="NOPERM"):
            connection.request("RAFT.ONCE", "late", "")
    assert ask(node, "DBSIZE") == 0


def test_cross_origin_requests_are_rejected(node, web):
    for origin in ("null", PAGE + ".other.example", PAGE + ":8443", "http://localhost"):
        for answer in (web("POST /counters/n", origin=origin), web("OPTIONS /counters/n", origin=origin)):
            assert (answer.refused, answer.headers["Access-Control-Allow-Origin"]) == ((403, "ORIGIN"), None)
    for site in ("cross-site", "same-site"):
        assert web("GET /kv/k", sec_fetch_site=site).refused == (403, "ORIGIN")
    for host in ("other.example:80", "localhost.other.example", "127.0.0.1.other.example"):
        assert web("POST /counters/n", host=host).refused == (421, "HOST")
    assert ask(node, "DBSIZE") == 0


def test_allowed_hosts_and_origins(web):
    for host in ("kv.EXAMPLE", "kv.example.:80", "localhost:3000", "[::1]:9379", "[::1]"):
        assert web("GET /keys", host=host, sec_fetch_site="none").status == 200
    before = web("OPTIONS /kv/k", origin=PAGE, authorization=None).headers
    assert (before["Access-Control-Allow-Origin"], before["Access-Control-Allow-Methods"]) == (
        PAGE,
        "GET, POST, DELETE",
    )
    answer = web("GET /kv/k", origin=PAGE, sec_fetch_site="cross-site")
    assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (404, PAGE)


# ---------------------------------------------------------------- limits shared with RESP clients
def test_client_limits_and_statistics_apply(node, web):
    with setting(node, "maxclients", "1"):
        assert web("GET /keys").refused == (503, "TRYAGAIN")
    ask(node, "CONFIG", "RESETSTAT")
    web("POST /raw/k", bytes(1_500_000))
    assert b"cmdstat_set:calls=1," in ask(node, "INFO", "commandstats")
    with setting(node, "client-output-buffer-limit", "1mb"):
        assert web("GET /raw/k").refused == (413, "TOOLARGE")


def test_write_of_a_killed_client_has_unknown_outcome(node, web, wait_until):
    ask(node, "CLIENT", "PAUSE", "60000", "WRITE")
    with ThreadPoolExecutor() as pool:
        asked = pool.submit(web, "POST /counters/n")
        wait_until(lambda: b"name=http" in ask(node, "CLIENT", "LIST"), "it waits")
        ask(node, "CLIENT", "KILL", "TYPE", "normal")
        ask(node, "CLIENT", "UNPAUSE")
    assert (asked.result().status, asked.result().problem["definite"]) == (504, False)


def test_full_memory_rejects_the_whole_request(node, web, wait_until):
    assert web("POST /raw/k", bytes(1_500_000)).ok == DONE
    assert web("POST /counters/n", idempotency_key="roomy").ok == {"value": 1}
    with setting(node, "maxmemory", "1mb"):
        wait_until(lambda: web("POST /counters/other").status == 507, "memory is full")
        for key in (None, "full"):
            assert web("POST /json/n", {"value": 1}, idempotency_key=key).refused == (507, "OOM")
        assert web("POST /counters/n", idempotency_key="roomy").ok == web("GET /counters/n").ok == {"value": 1}
    wait_until(lambda: web("POST /counters/other").status == 200, "there is room")
    assert web("POST /json/n", {"value": 1}, idempotency_key="full").ok == DONE


def test_retry_gets_its_cached_response_when_the_disk_is_full(node, web, wait_until):
    if shutil.disk_usage(node.members[0].data).free >= 1 << 40:
        pytest.skip("more is free than disk_low_bytes can ask for")
    assert web("POST /counters/n", idempotency_key="before").ok == {"value": 1}
    with setting(node, "disk-high-bytes", "1024gb"), setting(node, "disk-low-bytes", "1024gb"):
        wait_until(lambda: web("POST /counters/other").status == 507, "the alarm stands")
        assert web("POST /counters/n", idempotency_key="before").ok == {"value": 1}
        assert web("POST /counters/n", idempotency_key="during").refused == (507, "NOSPACE")
        assert web("POST /json/n", {"value": 1}).refused == (507, "NOSPACE")
    wait_until(lambda: web("POST /counters/other").status == 200, "the alarm is over")
    assert web("POST /counters/n", idempotency_key="during").ok == {"value": 2}


@pytest.mark.parametrize(
    "row", ["PING", "WATCH k;MULTI;INCR n", "MULTI;INCR n;SELECT 2", "MULTI;INCR n;EVAL return 0", "SELECT 1;MULTI"]
)
def test_raft_once_rejects_unsupported_transactions(node, row):
    with node.connect(0) as connection:
        for command in row.split(";"):
            connection.request(*command.split())
        with pytest.raises(RaftKVError, match=r"RAFT\.ONCE|eventual"):
            connection.request("RAFT.ONCE", row, "")
        assert connection.request("ECHO", "not queued") == b"not queued"
    assert ask(node, "DBSIZE") == 0
