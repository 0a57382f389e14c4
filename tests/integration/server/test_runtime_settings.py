"""Checks that every setting that CONFIG SET accepts takes effect on a running node.

Each check is a function named after its setting. Limits are checked on connections opened before the change.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from chaos.trouble import FailingDisk, JumpingClock
from raftkv.config import CLUSTER_WIDE, SETTINGS
from tests.injected import limits
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.integration.web import ApiClient
from tests.integration.wire import OK, PONG, Wire, resp
from tests.plugin_modules import HISTOGRAM, SPIN, plugin, read
from tests.ports import free_layout, free_ports

MIB = 1 << 20
MINUTE_MS = 100
CHECKS = {}


def check(function):
    CHECKS[function.__name__] = function
    return function


class Node:
    """A connection that changes settings and reverts them in :meth:`restore`."""

    def __init__(self, cluster, place, stack):
        self.cluster, self.place, self._stack, self._before = cluster, place, stack, {}
        self.do = self.connect().do
        stack.callback(self.restore)

    def connect(self):
        wire = self._stack.enter_context(Wire(self.cluster.ports[self.place]))
        assert wire.do("PING") == PONG
        return wire

    def set(self, **values):
        for name in values:
            shown = self.do("CONFIG", "GET", SETTINGS[name].config_name)[1][1][1]
            self._before.setdefault(name, "default" if name in CLUSTER_WIDE else shown)
        self._configure(values)

    def restore(self):
        if self._before:
            self._configure(self._before)

    def _configure(self, values):
        assert self.do("CONFIG", "SET", *(word for pair in values.items() for word in pair)) == OK

    def info(self, field):
        lines = self.do("INFO", "everything")[1].decode().splitlines()
        return next(line.partition(":")[2] for line in lines if line.startswith(f"{field}:"))

    def fill(self, count, *, ttl_s=None):
        """Write keys of about 1 KB. With ``ttl_s``, each key expires one second later than the previous one."""
        wire = self.connect()
        options = (() if ttl_s is None else ("EX", ttl_s + number) for number in range(count))
        wire.send(b"".join(resp("SET", f"k{number}", "x" * 1000, *more) for number, more in enumerate(options)))
        assert {wire.read() for _ in range(count)} == {OK}

    def used_memory(self):
        """Return the memory counted against maxmemory, once it has been measured."""
        self.set(maxmemory="1gb")

        def measured():
            text = ApiClient(self.cluster.http_ports[self.place])("GET /metrics").body.decode()
            used = next(float(line.split()[1]) for line in text.splitlines() if line.startswith("raftkv_memory_used"))
            return used >= 1000 * self.do("DBSIZE")[1] and int(used)

        return wait_until(measured, "the data is measured")


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    folder = tmp_path_factory.mktemp("settings")
    cluster = Cluster(free_layout(1, folder), **SHORT_SEGMENTS, disk_reserve_bytes=0, disk_high_bytes="1024gb")
    parts = SimpleNamespace(
        api=ApiClient(*free_ports(1)), disk=FailingDisk(folder / "disk"), clock=JumpingClock(folder / "clock")
    )
    cluster.extra_args[0] = ["--api-listen", f"127.0.0.1:{parts.api.port}"]
    try:
        cluster.start_patched(0, parts.disk.patch + parts.clock.patch + Patch.of(limits.shorten_minutes, MINUTE_MS))
        cluster.wait_ready()
        wait_for_version(cluster)
        yield cluster, parts
    finally:
        kill_cluster(cluster)


def test_every_changeable_setting_has_a_check():
    assert set(CHECKS) == {name for name, setting in SETTINGS.items() if setting.runtime}


def code(reply):
    return reply[1].split()[0] if reply[0] == "error" else None


# ---------------------------------------------------------------- access
@check
def requirepass(node):
    node.set(requirepass="open sesame")
    with Wire(node.cluster.ports[0]) as new:
        assert code(new.do("GET", "k")) == "NOAUTH"
        assert new.do("AUTH", "open sesame") == OK


@check
def acllog_max_len(node):
    node.set(acllog_max_len=2)
    for user in "abc":
        assert code(node.do("AUTH", user, "wrong")) == "WRONGPASS"
    assert len(node.do("ACL", "LOG")[1]) == 2


# ---------------------------------------------------------------- plugins
def stops_a_plugin(node, call, **limit):
    """Check that a call succeeds, but fails with an error that names the limit once that is set."""
    assert (
        node.do("PLUGIN.LOAD", "h", HISTOGRAM) == node.do("PLUGIN.LOAD", "g", plugin("(table 100 funcref)", f=[])) == OK
    )
    assert code(node.do("PLUGIN.CALL", *call)) is None
    node.set(**limit)
    assert next(iter(limit)) in str(node.do("PLUGIN.CALL", *call))


RECORD = ("h", "record", 1, "samples", 10**6)


@check
def plugin_max_fuel(node):
    stops_a_plugin(node, RECORD, plugin_max_fuel=100)


@check
def plugin_max_memory_bytes(node):
    stops_a_plugin(node, RECORD, plugin_max_memory_bytes="64kb")


@check
def plugin_max_table_elements(node):
    stops_a_plugin(node, ("g", "f", 0), plugin_max_table_elements=99)


@check
def plugin_max_host_calls(node):
    stops_a_plugin(node, RECORD, plugin_max_host_calls=3)


@check
def plugin_max_input_bytes(node):
    stops_a_plugin(node, RECORD, plugin_max_input_bytes="1kb")


@check
def plugin_max_output_bytes(node):
    stops_a_plugin(node, RECORD, plugin_max_output_bytes="1kb")


@check
def plugin_timeout_ms(node):
    node.set(plugin_timeout_ms=20, plugin_max_fuel=10**15)
    assert node.do("PLUGIN.LOAD", "spin", plugin(f=[SPIN])) == OK
    assert "plugin_timeout_ms (20)" in str(node.do("PLUGIN.CALL", "spin", "f", 0))


@check
def plugin_max_retries(node):
    node.set(plugin_max_retries=0, plugin_timeout_ms=50)
    assert node.do("PLUGIN.LOAD", "slow", plugin(f=[read("GET k"), read("GET k"), SPIN])) == OK
    caller = node.connect()

    def conflicts():
        with ThreadPoolExecutor(1) as pool:
            reply = pool.submit(caller.do, "PLUGIN.CALL", "slow", "f", 1, "k")
            while not reply.done():
                node.do("INCR", "k")
        return code(reply.result()) == "TRYAGAIN"

    assert node.do("CONFIG", "RESETSTAT") == OK
    wait_until(conflicts, "a conflict")
    assert b'raftkv_plugin_runs_total{outcome="conflict"} 1.0' in node.do("RAFT.METRICS")[1]


@check
def plugin_max_module_bytes(node):
    node.set(plugin_max_module_bytes="1kb")
    assert "plugin_max_module_bytes" in str(node.do("PLUGIN.LOAD", "large", HISTOGRAM))


@check
def plugin_compile_timeout_ms(node):
    node.set(plugin_compile_timeout_ms=1)
    assert "plugin_compile_timeout_ms" in str(node.do("PLUGIN.LOAD", "late", plugin(late=[])))


# ---------------------------------------------------------------- clusters
@check
def redirect(node):
    cluster = node.fixture("shared_cluster")
    follower = node.of(cluster, cluster.follower())
    assert follower.do("SET", "k", "v") == OK
    follower.set(redirect="moved")
    assert (code(follower.do("SET", "k", "v")), code(follower.do("GET", "k"))) == ("MOVED", "MOVED")


@check
def cluster_masters(node):
    member = node.of(node.fixture("shared_cluster"), 0)
    assert len(member.do("CLUSTER", "SLOTS")[1]) == 1
    member.set(cluster_masters="all")
    assert len(member.do("CLUSTER", "SLOTS")[1]) == 3


@check
def zone(node):
    node.set(zone="eu-1a")
    assert node.info("availability_zone") == "eu-1a"


@check
def leader_priority(node):
    """``tests/integration/consensus/test_placement.py`` waits for the transfer that follows."""
    node.set(leader_priority=7)
    assert node.do("RAFT.STATUS", "leader_priority")[1][1] == ("integer", 7)


@check
def script_time_limit_s(node):
    node.set(script_time_limit_s=1)
    slow_for_its_steps = "local digits = string.rep('1', 1e6) while true do tonumber(digits) end"
    assert "at the time limit" in node.do("EVAL_RO", slow_for_its_steps, 0)[1]


@check
def request_timeout_ms(node):
    """The nodes start with a one-hour timeout, so a component that keeps the old value hangs or reports
    another cause.
    """
    cluster = node.fixture("make_cluster")(request_timeout_ms=3_600_000)
    leader = node.of(cluster, cluster.leader())
    follower, third = (node.of(cluster, place) for place in range(3) if place != leader.place)
    assert follower.do("SET", "k", "v") == OK
    clients = [leader.connect() for _ in range(3)]
    for item in (leader, follower):
        item.set(request_timeout_ms=20)
    cluster.pause(follower.place)
    cluster.pause(third.place)
    for client, words in zip(clients, (("SET", "k", "v"), ("GET", "k"), ("BLPOP", "q", 0.01)), strict=True):
        client.send(resp(*words))
    assert all("within request_timeout_ms" in client.read()[1] for client in clients[:2])
    assert clients[2].read()[0] == "nil-array"
    cluster.pause(leader.place)
    cluster.resume(follower.place)
    assert code(follower.do("SET", "k", "v")) in {"UNKNOWN", "CLUSTERDOWN"}
    cluster.resume(leader.place)


# ---------------------------------------------------------------- connections
@check
def maxclients(node):
    node.set(maxclients=1)
    with Wire(node.cluster.ports[0]) as new:
        assert new.read() == ("error", "ERR max number of clients reached")


@check
def timeout(node):
    idle = node.connect()
    node.set(timeout=1)
    wait_until(lambda: node.do("PING") and idle.has_reply(), "the idle client is closed")
    assert idle.is_closed()


@check
def proto_max_bulk_len(node):
    client = node.connect()
    node.set(proto_max_bulk_len=MIB)
    client.send(b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % (MIB + 1))
    assert client.read() == ("error", "ERR Protocol error: invalid bulk length")


@check
def max_request_bytes(node):
    client = node.connect()
    node.set(max_request_bytes=MIB)
    assert "above max_request_bytes" in client.do("ECHO", bytes(2 * MIB))[1]


@check
def client_query_buffer_limit(node):
    client = node.connect()
    node.set(proto_max_bulk_len=MIB, client_query_buffer_limit=MIB)
    with suppress(ConnectionError):
        client.send(resp("MSET", *["x" * 100_000] * 40)[:-1])
    assert client.rest() in {b"", b"-ERR Protocol error: query buffer limit exceeded\r\n"}


def closed_as_slow_reader(node, client, cause):
    """Check that ``client`` is disconnected when ``cause`` sends it unread output far below the default limits."""
    identity = client.do("CLIENT", "ID")[1]
    cause()
    wait_until(lambda: not node.do("CLIENT", "LIST", "ID", identity)[1], "the client is disconnected", 10)


@check
def client_output_buffer_limit(node):
    client = node.connect()
    node.set(client_output_buffer_limit=MIB)
    closed_as_slow_reader(node, client, lambda: send_until_closed(client, resp("ECHO", "x" * 200_000) * 120))


@check
def maxmemory_clients(node):
    client = node.connect()
    node.set(maxmemory_clients=MIB)
    closed_as_slow_reader(node, client, lambda: send_until_closed(client, resp("ECHO", "x" * 2 * MIB)[:-1]))


def send_until_closed(client, data):
    with suppress(ConnectionError):
        client.send(data)


@check
def pubsub_output_buffer_limit(node):
    client = node.connect()
    client.do("HELLO", 3)
    client.do("SUBSCRIBE", "c")
    node.set(pubsub_output_buffer_limit=MIB)
    closed_as_slow_reader(node, client, lambda: [node.do("PUBLISH", "c", "x" * MIB) for _ in range(24)])


@check
def notify_keyspace_events(node):
    client = node.connect()
    client.do("SUBSCRIBE", "__keyevent@0__:set")
    node.do("SET", "before", "v")
    node.set(notify_keyspace_events="E$")
    node.do("SET", "after", "v")
    assert client.read()[1][2] == ("bulk", b"after")


# ---------------------------------------------------------------- observation
@check
def slowlog_log_slower_than(node):
    for threshold, logged in ((-1, False), (0, True)):
        node.set(slowlog_log_slower_than=threshold)
        node.do("SLOWLOG", "RESET")
        node.do("ECHO", "x")
        assert ("ECHO" in repr(node.do("SLOWLOG", "GET"))) is logged


@check
def slowlog_max_len(node):
    node.set(slowlog_log_slower_than=0, slowlog_max_len=2)
    for _ in range(3):
        node.do("ECHO", "x")
    assert node.do("SLOWLOG", "LEN") == ("integer", 2)


@check
def tracking_table_max_keys(node):
    cache = node.connect()
    cache.do("HELLO", 3)
    cache.do("CLIENT", "TRACKING", "ON")
    cache.do("MGET", "a", "b", "c")
    node.set(tracking_table_max_keys=2)
    assert cache.read() == ("push", [("bulk", b"invalidate"), ("array", [("bulk", b"a")])])
    node.set(tracking_table_max_keys=0)
    cache.do("MGET", "d", "e")
    assert node.info("tracking_total_keys") == "4"


@check
def analytics(node):
    assert code(node.do("HOTKEYS")) is None
    node.set(analytics="no")
    assert "CONFIG SET analytics yes" in node.do("HOTKEYS")[1]


@check
def loglevel(node):
    """Uses CONFIG SET's audit line, which is logged at level info."""
    node.set(loglevel="warning")
    node.set(slowlog_max_len=1001)
    node.set(loglevel="info")
    node.set(slowlog_max_len=1002)
    log = wait_until(lambda: "slowlog_max_len 1002" in (text := node.cluster.log(0)) and text, "an audit line")
    assert "slowlog_max_len 1001" not in log


# ---------------------------------------------------------------- the HTTP API
@check
def api_hosts(node):
    assert node.api("GET /health", host="kv.example").status == 421
    node.set(api_hosts="kv.example")
    assert node.api("GET /health", host="kv.example").status == 200


@check
def api_origins(node):
    assert node.api("GET /health", origin="https://app.example").status == 403
    node.set(api_origins="https://app.example")
    assert node.api("GET /health", origin="https://app.example").status == 200


@check
def console(node):
    assert node.api("GET /console").status == 200
    node.set(console="no")
    assert node.api("GET /console").status == 404


@check
def api_max_body_bytes(node):
    assert node.api("POST /kv/k", {"value": "x" * 2000}).status == 200
    node.set(api_max_body_bytes=1024)
    assert node.api("POST /kv/k", {"value": "x" * 2000}).status == 413


def write_once(node, name):
    return node.api("POST /kv/k", {"value": "v"}, idempotency_key=name).status


def jump(node, seconds):
    """Set the node's clock forward."""
    target = int(node.do("TIME")[1][0][1]) + seconds
    node.clock.set_offset(target + 1 - time.time())
    wait_until(lambda: int(node.do("TIME")[1][0][1]) >= target, "the clock has jumped")


@check
def idempotency_max_bytes(node):
    node.set(idempotency_max_bytes=1024)
    assert 503 in {write_once(node, f"room{number}") for number in range(20)}


@check
def idempotency_window_s(node):
    """Idempotency keys can be evicted for new ones once their window has passed."""
    jump(node, 601)
    node.set(idempotency_max_bytes=1024, idempotency_window_s=60)
    assert [write_once(node, f"window{number}") for number in range(20)][-1] == 503
    jump(node, 61)
    assert write_once(node, "later") == 200


# ---------------------------------------------------------------- memory
@check
def maxmemory(node):
    node.fill(500)
    node.set(maxmemory=node.used_memory() // 2)
    wait_until(lambda: code(node.do("SET", "k0", "v")) == "OOM", "writes are refused")


def evict_half(node, **settings):
    node.set(maxmemory=node.used_memory() // 2, **settings)
    wait_until(lambda: node.do("DBSIZE")[1] < 600, "keys are evicted")


@check
def maxmemory_policy(node):
    node.fill(1000)
    evict_half(node, maxmemory_policy="allkeys-random")


@check
def maxmemory_samples(node):
    """With one sample, eviction is random. With many, almost none of the keys that expire soonest survive."""
    left = {}
    for samples in (1, 64):
        node.set(maxmemory="1gb", maxmemory_policy="noeviction")
        node.fill(1000, ttl_s=100_000)
        evict_half(node, maxmemory_policy="volatile-ttl", maxmemory_samples=samples)
        left[samples] = node.do("EXISTS", *(f"k{number}" for number in range(200)))[1]
    assert left[64] < 10
    assert left[1] > 30


def frequency_after_reads(node, key):
    node.do("SET", key, "v")
    wait_until(lambda: node.do("OBJECT", "FREQ", key)[0] == "integer", "uses are counted")
    for _ in range(100):
        node.do("GET", key)
    return node.do("OBJECT", "FREQ", key)[1]


@check
def lfu_log_factor(node):
    node.set(maxmemory_policy="allkeys-lfu", lfu_decay_time=0)
    assert frequency_after_reads(node, "logarithmic") < 30
    node.set(lfu_log_factor=0)
    assert frequency_after_reads(node, "linear") > 90


@check
def lfu_decay_time(node):
    node.set(maxmemory_policy="allkeys-lfu", lfu_log_factor=0, lfu_decay_time=0)
    before = frequency_after_reads(node, "k")
    node.do("SET", "timer", "v", "PX", 5 * MINUTE_MS)
    wait_until(lambda: node.do("EXISTS", "timer")[1] == 0, "some of the node's minutes pass")
    assert node.do("OBJECT", "FREQ", "k")[1] == before
    node.set(lfu_decay_time=1)
    wait_until(lambda: node.do("OBJECT", "FREQ", "k")[1] < before, "the counter decays")


@check
def memory_warning_threshold(node):
    node.fill(500)
    node.set(maxmemory=node.used_memory() * 2)
    assert node.info("memory_warning") == "0"
    node.set(memory_warning_threshold=25)
    assert node.info("memory_warning") == "1"


# ---------------------------------------------------------------- disk
def wait_for_alarm(node, *, active):
    expected = "NOSPACE" if active else None
    wait_until(lambda: code(node.do("SET", "k", "v")) == expected, f"the reply to a write is {expected}")


@check
def disk_low_bytes(node):
    """The node starts with an unreachable disk_high_bytes, so the alarm clears only if that setting changes too."""
    node.set(disk_low_bytes="1024gb")
    wait_for_alarm(node, active=True)
    node.set(disk_low_bytes=0, disk_high_bytes=0)
    wait_for_alarm(node, active=False)


CHECKS["disk_high_bytes"] = disk_low_bytes


@check
def disk_slow_ms(node):
    """The injected fsync delay is a fifth of the default threshold."""
    node.set(disk_slow_ms=10)
    before = int(node.info("disk_slow_syncs"))
    node.disk.inject("slow-sync 0.02")
    try:
        for _ in range(5):
            assert node.do("SET", "k", "v") == OK
    finally:
        node.disk.heal()
    wait_until(lambda: int(node.info("disk_slow_syncs")) >= before + 5, "slow syncs are counted", 10)


@pytest.mark.parametrize("effect", dict.fromkeys(CHECKS.values()), ids=lambda effect: effect.__name__)
def test_config_set_takes_effect(effect, alone, request):
    cluster, parts = alone
    with ExitStack() as stack:
        node = Node(cluster, 0, stack)
        vars(node).update(vars(parts), fixture=request.getfixturevalue, of=lambda *where: Node(*where, stack))
        assert node.do("FLUSHALL") == OK
        effect(node)
